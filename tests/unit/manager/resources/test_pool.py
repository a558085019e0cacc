"""Having the cluster store shared volumes, and what its nodes learn of that."""

from __future__ import annotations

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.messages.control import RemoveNodeRequest, WatchAction
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Object
from skep.domain.rows.pool import EnableStorageRequest, StoragePool, StorageReport, StorageView
from skep.errors import CallError
from skep.manager.control.core.nodes import remove_node
from skep.manager.dispatcher.core.nodes import changes_members, directive_for
from skep.manager.resources.core.storage import enable_storage, find_storage_blocker, view_of
from skep.manager.storage.actor import reconcile_pool
from skep.manager.store.core.command import Change
from tests.unit.manager.build import node, storing
from tests.unit.manager.control.memorystore import MemoryStore


def enable(store: MemoryStore, *nodes: str) -> StorageView:
    request = EnableStorageRequest(request_id="r", nodes=nodes)
    return store.do(lambda tx: enable_storage(tx, request))


def test_it_needs_a_node_that_can_store_and_not_two_alone() -> None:
    store = MemoryStore(node("n1"), storing("n2"), storing("n3"))
    with pytest.raises(CallError, match="enable it with: skep storage enable"):
        view_of(store.tables)
    with pytest.raises(CallError, match="is not installed on any node"):
        enable(store, "n1")
    with pytest.raises(CallError, match="two nodes risk split-brain"):
        enable(store, "n2", "n3")
    view = enable(store)
    assert [brick.node_id for brick in view.pool.bricks] == ["n2"]
    assert "there is only one copy, on n2" in view.problems[0]
    # Again, which changes nothing.
    assert enable(store).pool.serial == view.pool.serial


def test_nodes_learn_where_the_files_are_and_storing_ones_all_members() -> None:
    store = MemoryStore(storing("n1"), storing("n2"))
    assert directive_for(store.tables, NodeId("n1")) is None
    enable(store)
    store.do(reconcile_pool)
    first, second = (directive_for(store.tables, NodeId(name)) for name in ("n1", "n2"))
    assert first is not None
    assert second is not None
    assert first.storage is not None
    assert second.storage is not None
    assert first.storage.coordinator_id == "n1"
    assert [each.address for each in first.storage.members] == ["10.0.0.1", "10.0.0.2"]
    assert second.storage == replace(first.storage, members=())


def test_a_new_node_does_not_carry_out_changes() -> None:
    store = MemoryStore(storing("n1"), storing("n2"), storing("n3"), storing("n4"))
    pool = enable(store).pool
    store.do(lambda tx: tx.update(replace(pool, new=(NodeId("n1"),))))
    directive = directive_for(store.tables, NodeId("n2"))
    assert directive is not None
    assert directive.storage is not None
    # The new one knows none of the others.
    assert directive.storage.coordinator_id == "n2"


def test_a_node_with_the_only_copy_is_removed_by_force_alone() -> None:
    store = MemoryStore(storing("n1"), storing("n2"))
    enable(store)
    store.do(reconcile_pool)
    row = store.tables.get(Node, "n1")
    assert row is not None
    assert row.storage_role == "copy"
    store.do(lambda tx: tx.update(replace(row, state=NodeState.DOWN)))
    with pytest.raises(CallError, match="has the only copy of the shared volumes"):
        store.remove(remove_node, "n1", RemoveNodeRequest)


def test_a_node_with_one_of_two_copies_is_removed_by_force_alone() -> None:
    store = MemoryStore(*map(storing, ("n1", "n2", "n3", "n4")))
    enable(store)

    def why(ref: str, **changes: NodeState) -> str:
        nodes = {row.name: row for row in store.tables.all(Node)}
        for name, state in changes.items():
            store.do(lambda tx, row=nodes[name], state=state: tx.update(replace(row, state=state)))
        found = store.tables.get(Node, ref)
        assert found is not None
        return find_storage_blocker(store.tables, found)

    assert (
        "has one of the two copies of the shared volumes, and removing it leaves only the copy on "
        "n2" in why("n1")
    )
    assert "another node will replace it" in why("n1")
    assert "no other node can replace it" in why("n1", n4=NodeState.DOWN)
    # The arbiter has no files, and neither has a node beside the storage.
    assert why("n3") == why("n4") == ""
    assert "has the only complete copy of the shared volumes, because n2 is unavailable" in why(
        "n1", n2=NodeState.DOWN
    )
    # What it had is lost already, and its removal lets another one take its place.
    assert why("n2") == ""


def test_a_node_that_comes_or_moves_concerns_those_that_store() -> None:
    before, report = storing("n1"), storing("n1", StorageReport(applied=1))
    moved = replace(before, description=replace(before.description, address="10.0.0.9"))

    def concerns(row: Object, old: Object | None) -> bool:
        return changes_members([Change(1, WatchAction.UPDATE, row, old)])

    assert concerns(before, None)
    assert concerns(moved, before)
    assert not concerns(report, before)
    assert not concerns(StoragePool(id="storage"), None)
