"""Which positions belong to a leader's history, and what follows if a node's does not."""

from __future__ import annotations

import pytest

from skep.domain.base import ClusterId, NodeId, TaskId, replace
from skep.domain.messages.endpoints import ENDPOINT_FORMAT, FollowRequest
from skep.domain.messages.session import SESSION_FORMAT, RegisterRequest
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole, NodeState
from skep.domain.rows.objects import Cluster
from skep.domain.rows.positions import Epoch, HeldTask, StatePosition
from skep.errors import CallError
from skep.manager.database.raft.core.model import RECOVERY_BUMP
from skep.manager.database.store.core.history import EPOCHS_LIMIT, CommitHistory
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core.ahead import is_ahead, record_position
from skep.manager.orchestration.endpoints.core.reverts import REGISTRATION_S, RevertGuard

LOST = StatePosition(epoch_id="lost", version=12, wall_ns=1)
NODE = Node(
    id=NodeId("w1"),
    name="w1",
    role=NodeRole.WORKER,
    description=NodeDescription(hostname="w1"),
    state=NodeState.READY,
)
REQUEST = RegisterRequest(
    format=SESSION_FORMAT,
    cluster_id=ClusterId("c"),
    node_id=NODE.id,
    name="w1",
    role=NodeRole.WORKER,
    description=NODE.description,
    highest_term=5,
    position=LOST,
)


def build_tables(*epochs: Epoch, node: Node = NODE) -> Tables:
    tables = Tables()
    tables.put(Cluster(id="c", epochs=epochs))
    tables.put(node)
    return tables


def test_a_leader_that_continues_its_epoch_from_a_memory_snapshot_is_behind() -> None:
    tables = build_tables(Epoch(id="a", after_version=0))
    original, reverted = CommitHistory(10, 100), CommitHistory(10, 100)
    common = original.get_position(tables)
    original.add(11, 110)
    lost = original.get_position(tables)
    assert not reverted.contains(tables, lost)
    reverted.add(11, 111)
    reverted.add(12, 120)
    assert not reverted.contains(tables, lost)
    assert reverted.contains(tables, common)


@pytest.mark.parametrize(
    ("epoch_id", "version", "expected"),
    [("a", 10, True), ("a", 11, False), ("b", 11, True), ("lost", 11, False), ("", 0, True)],
)
def test_old_positions_are_compared_with_epochs(
    epoch_id: str, version: int, expected: bool
) -> None:
    tables = build_tables(Epoch(id="a", after_version=0), Epoch(id="b", after_version=10))
    position = StatePosition(epoch_id=epoch_id, version=version)
    assert CommitHistory(50, 500).contains(tables, position) is expected


def test_a_position_before_the_retained_epochs_is_accepted() -> None:
    epochs = (Epoch(id=str(n), after_version=20 + n) for n in range(EPOCHS_LIMIT))
    assert CommitHistory(500, 5000).contains(build_tables(*epochs), LOST)


def test_an_admin_decides_by_recovering_the_quorum_or_discarding_the_state() -> None:
    assert is_ahead(NODE, REQUEST, 9, is_in_history=False)
    assert not is_ahead(NODE, REQUEST, 3 + RECOVERY_BUMP, is_in_history=False)
    decided = replace(NODE, discarded_position=LOST)
    assert not is_ahead(decided, REQUEST, 3, is_in_history=False)
    later = replace(REQUEST, position=replace(LOST, version=13))
    assert is_ahead(decided, later, 9, is_in_history=False)


def test_reported_tasks_are_sanitized() -> None:
    tasks = (HeldTask(id=TaskId("../x")), HeldTask(id=TaskId("t"), service_name="\x1b[2J" * 99))
    tx = Transaction(build_tables(), 0)
    record_position(tx, replace(REQUEST, tasks=tasks), 9, is_in_history=False)
    (node,) = tx.all(Node)
    assert node.newer_state is not None
    (stored,) = node.newer_state.tasks
    assert stored.id == "t"
    assert stored.service_name.isprintable()


def test_a_netproxy_keeps_unknown_endpoints_until_its_agent_is_verified() -> None:
    request = FollowRequest(
        format=ENDPOINT_FORMAT, cluster_id=ClusterId("c"), node_id=NODE.id, position=LOST
    )
    guard, down = RevertGuard(), build_tables(node=replace(NODE, state=NodeState.DOWN))
    for tables, now in ((build_tables(), 0.0), (down, REGISTRATION_S)):
        with pytest.raises(CallError, match="older state"):
            guard.check_foreign(tables, request, now)
    guard.check_foreign(build_tables(), request, REGISTRATION_S)
