"""Node selection for volume operations."""

from __future__ import annotations

import pytest

from skep.domain.base import VolumeId
from skep.domain.messages.execution import VolumeAction, VolumeRequest
from skep.domain.rows.objects import Volume
from skep.errors import CallError
from skep.manager.database.store.core.tables import Tables
from skep.manager.workloads.resources.core.volume_access import candidate_nodes
from tests.support.ledger import build_ledger, copy_on, lost_with
from tests.unit.manager.build import node, service

RESTORE = VolumeRequest(volume="data", action=VolumeAction.IMPORT)


def test_a_lost_volume_is_not_restored_over_the_files_of_other_slots() -> None:
    volume = Volume(
        id=VolumeId("v"),
        name="data",
        ledger=build_ledger(copy_on("n1", "web", 2), lost_with("n9", "web", 1)),
    )
    tables = Tables()
    for row in (node("n1"), service("web"), volume):
        tables.put(row)
    with pytest.raises(CallError, match=r"other tasks' data in volume.*add a node"):
        candidate_nodes(tables, volume, RESTORE)
    tables.put(node("n2"))
    assert [candidate.id for candidate in candidate_nodes(tables, volume, RESTORE)] == ["n2"]
