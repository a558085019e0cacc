"""Tests for enabling shared storage and for the directives that nodes receive."""

from __future__ import annotations

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.messages.control import RemoveNodeRequest, WatchAction
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Object
from skep.domain.rows.pool import EnableStorageRequest, StoragePool, StorageReport, StorageView
from skep.errors import CallError
from skep.manager.database.store.core.command import Change
from skep.manager.orchestration.dispatcher.core.nodes import changes_members, directive_for
from skep.manager.orchestration.storage.actor import reconcile_pool
from skep.manager.workloads.nodes.core.nodes import remove_node
from skep.manager.workloads.resources.core.storage import (
    enable_storage,
    find_storage_blocker,
    view_of,
)
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import node, storage_node


def enable(store: MemoryStore, *nodes: str) -> StorageView:
    request = EnableStorageRequest(request_id="r", nodes=nodes)
    return store.transact(lambda tx: enable_storage(tx, request))


def test_enable_requires_storage_node_and_rejects_exactly_two() -> None:
    store = MemoryStore(node("n1"), storage_node("n2"), storage_node("n3"))
    with pytest.raises(CallError, match="enable it with: skep cluster update --storage"):
        view_of(store.tables)
    with pytest.raises(CallError, match="is not installed on any node"):
        enable(store, "n1")
    with pytest.raises(CallError, match="two nodes risk split-brain"):
        enable(store, "n2", "n3")
    view = enable(store)
    assert [brick.node_id for brick in view.pool.bricks] == ["n2"]
    assert "there is only one copy, on n2" in view.problems[0]
    # Enabling it again is a no-op.
    assert enable(store).pool.serial == view.pool.serial


def test_only_storage_nodes_receive_member_list() -> None:
    store = MemoryStore(storage_node("n1"), storage_node("n2"))
    assert directive_for(store.tables, NodeId("n1")) is None
    enable(store)
    store.transact(reconcile_pool)
    first, second = (directive_for(store.tables, NodeId(name)) for name in ("n1", "n2"))
    assert first is not None
    assert second is not None
    assert first.storage is not None
    assert second.storage is not None
    assert first.storage.coordinator_id == "n1"
    assert [member.address for member in first.storage.members] == ["10.0.0.1", "10.0.0.2"]
    assert second.storage == replace(first.storage, members=())


def test_new_node_is_not_coordinator() -> None:
    store = MemoryStore(
        storage_node("n1"), storage_node("n2"), storage_node("n3"), storage_node("n4")
    )
    pool = enable(store).pool
    store.transact(lambda tx: tx.update(replace(pool, new=(NodeId("n1"),))))
    directive = directive_for(store.tables, NodeId("n2"))
    assert directive is not None
    assert directive.storage is not None
    # The new node does not know the other members yet.
    assert directive.storage.coordinator_id == "n2"


def test_removing_node_with_only_copy_requires_force() -> None:
    store = MemoryStore(storage_node("n1"), storage_node("n2"))
    enable(store)
    store.transact(reconcile_pool)
    row = store.tables.get(Node, "n1")
    assert row is not None
    assert row.storage_role == "copy"
    store.transact(lambda tx: tx.update(replace(row, state=NodeState.DOWN)))
    with pytest.raises(CallError, match="has the only copy of the shared volumes"):
        store.remove(remove_node, "n1", RemoveNodeRequest)


def test_removing_node_with_one_of_two_copies_requires_force() -> None:
    store = MemoryStore(*map(storage_node, ("n1", "n2", "n3", "n4")))
    enable(store)

    def blocker(ref: str, **changes: NodeState) -> str:
        nodes = {row.name: row for row in store.tables.all(Node)}
        for name, state in changes.items():
            store.transact(
                lambda tx, row=nodes[name], state=state: tx.update(replace(row, state=state))
            )
        target = store.tables.get(Node, ref)
        assert target is not None
        return find_storage_blocker(store.tables, target)

    assert (
        "has one of the two copies of the shared volumes, and removing it leaves only the copy on "
        "n2" in blocker("n1")
    )
    assert "another node will replace it" in blocker("n1")
    assert "no other node can replace it" in blocker("n1", n4=NodeState.DOWN)
    # Neither the arbiter nor a node outside the pool has any files.
    assert blocker("n3") == blocker("n4") == ""
    assert "has the only complete copy of the shared volumes, because n2 is unavailable" in blocker(
        "n1", n2=NodeState.DOWN
    )
    # Its copy is already lost, and removing it lets another node take its place.
    assert blocker("n2") == ""


def test_new_or_moved_node_changes_members() -> None:
    before, report = storage_node("n1"), storage_node("n1", StorageReport(applied=1))
    moved = replace(before, description=replace(before.description, address="10.0.0.9"))

    def is_member_change(row: Object, old: Object | None) -> bool:
        return changes_members([Change(1, WatchAction.UPDATE, row, old)])

    assert is_member_change(before, None)
    assert is_member_change(moved, before)
    assert not is_member_change(report, before)
    assert not is_member_change(StoragePool(id="storage"), None)
