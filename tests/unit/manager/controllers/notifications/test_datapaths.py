"""Every front end names a failed data path, and its likely cause."""

from __future__ import annotations

import pytest

from skep.domain.base import NodeId
from skep.domain.rows.datapaths import PathDirection, PathFault
from skep.manager.orchestration.dispatcher.core.datapaths import FaultDebouncer, Faults
from skep.ui.core import viewmodels
from tests.support.inbox import Inbox
from tests.support.inprocess.shell import Shell
from tests.unit.manager.controllers.notifications.expectations import expect

FAULT = PathFault(
    peers=("w2",), peer_count=1, port=4789, direction=PathDirection.INBOUND, is_isolated=True
)
TEXT = (
    "no traffic passes between w1 and w2 over VXLAN: UDP port 4789 is probably blocked for packets "
    "to w1"
)


@pytest.fixture(autouse=True)
def _keep_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the leader from clearing faults, which no netproxy reports in this cluster."""

    def select_nothing(*arguments: object) -> dict[NodeId, Faults]:
        return {}

    monkeypatch.setattr(FaultDebouncer, "select_due", select_nothing)


def set_faults(shell: Shell, *faults: PathFault) -> None:
    shell.cluster.put(shell.cluster.node("w1"), path_faults=faults)


def test_commands_name_the_path(shell: Shell) -> None:
    shell.skep("service create --name private -- serve")
    set_faults(shell, FAULT)
    assert shell.skep("service create --name web --publish 8080:80 --replicas 2 -- serve") == 0
    assert f"warning: some nodes cannot reach every task of web: {TEXT}" in shell.err
    for line in ("node ls", "node inspect w1 --pretty", "why service/web", "service ls"):
        shell.skep(line)
        assert TEXT in shell.out + shell.err, line
    assert viewmodels.build_node(shell.cluster.node("w1"), None).path_problems == (TEXT,)
    assert shell.skep("why service/private") == 0
    set_faults(shell)
    assert shell.skep("why service/web") == 0


def test_notification_and_recovery(shell: Shell, inbox: Inbox) -> None:
    set_faults(shell, FAULT)
    assert TEXT in expect(shell, inbox, 30, "Node w1 is isolated from other nodes")
    set_faults(shell)
    expect(shell, inbox, 30, "Node w1 has no failed or lossy data paths anymore")


def test_lost_node_is_one_message(shell: Shell, inbox: Inbox) -> None:
    set_faults(shell, FAULT)
    shell.cluster.kill_node("w1")
    expect(shell, inbox, 60, "Node w1 is down")
