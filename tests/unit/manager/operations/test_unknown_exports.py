"""Who may export the files that a node has under a volume's name, and that are not its data."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import NodeId
from skep.domain.messages.execution import VolumeAction, VolumeRequest
from skep.domain.rows.operations import Operation
from skep.domain.rows.users import User, UserRole
from skep.errors import CallError
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.archives.core import exports
from skep.manager.workloads.resources.core.find import find
from tests.support.ledger import unknown_on, with_copies
from tests.unit.manager.build import node
from tests.unit.manager.operations.recovery.lost_cluster import VOLUME, WEB, save

UNKNOWN = unknown_on("n2", engine="process", id="c2")
SELECTIONS = [{"node": "n2"}, {"retained": "n2"}]


def export(**selection: Any) -> NodeId | None:
    view = save(node(), node("n2"), WEB, with_copies(VOLUME, UNKNOWN)).tables
    tx = Transaction(view, 1)
    request = VolumeRequest(volume="data", action=VolumeAction.EXPORT, **selection)
    exports.start_export(tx, request, "export", str)
    run = find(tx, Operation, "export").backup
    assert run is not None
    return run.node_id


@pytest.mark.parametrize("selection", SELECTIONS)
def test_an_admin_exports_an_unknown_copy_only_on_request(selection: dict[str, str]) -> None:
    assert (export(**selection), export()) == ("n2", "n1")


@pytest.mark.parametrize("selection", SELECTIONS)
def test_a_deployer_cannot_export_an_unknown_copy(
    selection: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    deployer = User(id="dep", role=UserRole.DEPLOYER)
    monkeypatch.setattr(exports, "limited_user", lambda *_: deployer)
    with pytest.raises(CallError, match="only admins can export an unknown copy"):
        export(**selection)
