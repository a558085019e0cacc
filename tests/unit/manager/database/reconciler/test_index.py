"""Indexes track committed changes and in-flight writes, and undo writes that never commit.

`tests/trace` and the simulator also compare the indexes with the tables in randomized runs.
"""

from __future__ import annotations

import asyncio
import itertools
from typing import cast

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.rows.nodes import Node
from skep.manager.database.reconciler import index as module
from skep.manager.database.reconciler.index import LiveIndex
from skep.manager.database.store.core.command import encode_command
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.core.window import MIN_CHANGES, ChangeWindow
from skep.manager.database.store.store import Store
from tests.trace.support.instant import InstantClock, InstantStore
from tests.unit.manager.build import node
from tests.unit.manager.database.reconciler.name_index import NameIndex


def indexed_store(*rows: Node) -> tuple[InstantStore, LiveIndex[NameIndex]]:
    store = InstantStore(InstantClock())
    for row in rows:
        store.commit(lambda tx, row=row: tx.create(row))  # type: ignore[misc]
    return store, LiveIndex(cast("Store", store), NameIndex)


def test_each_change_is_applied_once() -> None:
    store, index = indexed_store(*(node(f"n{number}") for number in range(100)))
    assert index.now().changes == 100
    store.commit(lambda tx: tx.create(node("n100")))
    store.commit(lambda tx: tx.remove(Node, "n7"))
    assert index.now().changes == 102
    assert index.now().changes == 102


def test_in_flight_writes_are_visible_and_rolled_back() -> None:
    store, index = indexed_store(node("n1"))
    earlier = Transaction(store.tables, 1)
    earlier.create(node("n2"))
    earlier.remove(Node, "n1")
    assert index.at(Transaction(earlier, 1)).names.keys() == {"n2"}
    # That command was never committed.
    assert index.now().names.keys() == {"n1"}


def test_value_moved_between_rows_is_rolled_back_in_order() -> None:
    store, index = indexed_store(replace(node("n1"), name="a"))
    earlier = Transaction(store.tables, 1)
    earlier.create(replace(node("n2"), name="b"))
    earlier.update(replace(node("n1"), name="c"))
    tx = Transaction(earlier, 1)
    index.at(tx)
    index.write(tx, replace(node("n2"), name="a"))
    assert index.now().names == {"n1": "a"}


def test_value_is_reused_in_the_command_that_releases_it() -> None:
    """The command writes a row twice, and the index has already applied the second write."""
    store, index = indexed_store(replace(node("n1"), name="a"))
    first = Transaction(store.tables, store.wall_ns)
    first.update(replace(node("n1"), name="a"))
    second = Transaction(first, store.wall_ns)
    second.update(replace(node("n1"), name="b"))
    second.create(replace(node("n2"), name="a"))
    command = encode_command(store.wall_ns, [*first.changes(), *second.changes()])
    first.merge(second)
    before = index.at(Transaction(first, store.wall_ns))
    changes = store.database.apply(store.version + 1, command)
    store.window.add(store.version, changes)
    assert index.now() is before
    assert before.names == {"n1": "b", "n2": "a"}


def test_unread_index_keeps_up_with_commits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rebuilding the index would block everything else."""
    monkeypatch.setattr(module, "UNREAD_LIMIT", 20)
    store, index = indexed_store(node("n1"))
    store.window = ChangeWindow(limit=30)
    before = index.now()
    for number in range(100):
        name = f"m{number}"
        store.commit(lambda tx, name=name: tx.create(node(name)))  # type: ignore[misc]
        index.on_commit(1)
    assert index.now() is before


def test_unread_changes_do_not_expire() -> None:
    store, index = indexed_store(node("n1"))
    before = index.now()
    for number in range(MIN_CHANGES * 3 // 2):
        name = f"m{number}"
        store.commit(lambda tx, name=name: tx.create(node(name)))  # type: ignore[misc]
        index.on_commit(1)
        store.window.expire(store.version)
    assert index.now() is before


def test_writes_through_the_index_apply_immediately_and_only_once() -> None:
    store, index = indexed_store(node("n1"))

    def rename(tx: Transaction) -> None:
        names = index.at(tx)
        index.write(tx, replace(node("n1"), name="other"))
        index.write(tx, node("n2"))
        assert names.names == {"n1": "other", "n2": "n2"}

    store.commit(rename)
    assert index.now().names == {"n1": "other", "n2": "n2"}
    # Never committed:
    rename(Transaction(store.tables, 1))
    assert index.now().names == {"n1": "other", "n2": "n2"}


@pytest.mark.parametrize("is_error", [False, True], ids=("evicted changes", "an error"))
def test_index_is_rebuilt_after_error_or_evicted_changes(is_error: bool) -> None:
    store, index = indexed_store(node("n1"))
    first = index.now()
    if is_error:
        with pytest.raises(ValueError, match="no"), index.invalidate_on_error():
            raise ValueError("no")
    else:
        store.commit(lambda tx: tx.create(node(NodeId("n2"))))
        store.window.reset(store.version)
    assert index.now() is not first


@pytest.mark.parametrize(
    "per_pause", [3, 9], ids=("window overflows in total", "window overflows in one pause")
)
def test_index_is_built_in_batches_while_store_evicts_changes(
    per_pause: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "ROW_BATCH_SIZE", 10)
    store, _ = indexed_store(*(node(f"n{number}") for number in range(100)))
    store.window = ChangeWindow(limit=5)
    instances: list[NameIndex] = []
    index = LiveIndex(cast("Store", store), lambda: instances.append(NameIndex()) or instances[-1])  # type: ignore[func-returns-value]
    applied, removed = [0], iter(range(40))

    async def pause() -> None:
        applied.append(sum(instance.changes for instance in instances))
        for number in itertools.islice(removed, per_pause):
            store.commit(lambda tx, number=number: tx.remove(Node, f"n{number}"))  # type: ignore[misc]

    asyncio.run(index.build(pause))
    assert index.now() is instances[-1]
    applied.append(sum(instance.changes for instance in instances))
    assert max(later - earlier for earlier, later in itertools.pairwise(applied)) <= 10 + per_pause
    assert len(instances) == (1 if per_pause == 3 else 5)
