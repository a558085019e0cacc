"""Indexes follow committed changes, know the writes of a command under way, and forget those that
are never committed.

`tests/trace` and the simulator compare the indexes with all rows while clusters live random lives.
"""

from __future__ import annotations

import asyncio
import itertools
from typing import cast

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Object
from skep.manager.reconciler import index as module
from skep.manager.reconciler.index import LiveIndex
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction
from skep.manager.store.core.window import ChangeWindow
from skep.manager.store.store import Store
from tests.trace.support.instant import InstantClock, InstantStore
from tests.unit.manager.build import node


class Names:
    """The nodes' names, each of one node. `changes` counts how many it has learned of."""

    kinds: tuple[type[Object], ...] = (Node,)

    def __init__(self) -> None:
        self.names: dict[str, str] = {}
        self.changes = 0

    def change(self, view: View, old: Object | None, new: Object | None) -> None:
        self.changes += 1
        if old is not None:
            assert self.names.pop(old.id) == cast("Node", old).name
        if new is not None:
            name = cast("Node", new).name
            assert name not in self.names.values()
            self.names[new.id] = name

    def settle(self, view: View, at_once: int | None = None) -> bool:
        self.check(view)
        return True

    def check(self, view: View) -> None:
        assert self.names == {row.id: row.name for row in view.all(Node)}


def followed(*rows: Node) -> tuple[InstantStore, LiveIndex[Names]]:
    store = InstantStore(InstantClock())
    for row in rows:
        store.commit(lambda tx, row=row: tx.create(row))  # type: ignore[misc]
    return store, LiveIndex(cast("Store", store), Names)


def test_an_index_learns_of_each_change_once() -> None:
    store, index = followed(*(node(f"n{number}") for number in range(100)))
    assert index.now().changes == 100
    store.commit(lambda tx: tx.create(node("n100")))
    store.commit(lambda tx: tx.remove(Node, "n7"))
    assert index.now().changes == 102
    assert index.now().changes == 102


def test_writes_of_a_command_under_way_are_known_and_taken_back() -> None:
    store, index = followed(node("n1"))
    earlier = Transaction(store.tables, 1)
    earlier.create(node("n2"))
    earlier.remove(Node, "n1")
    assert index.at(Transaction(earlier, 1)).names.keys() == {"n2"}
    # That command was never committed.
    assert index.now().names.keys() == {"n1"}


def test_what_passes_from_one_row_to_another_is_taken_back_in_order() -> None:
    store, index = followed(replace(node("n1"), name="a"))
    earlier = Transaction(store.tables, 1)
    earlier.create(replace(node("n2"), name="b"))
    earlier.update(replace(node("n1"), name="c"))
    tx = Transaction(earlier, 1)
    index.at(tx)
    index.write(tx, replace(node("n2"), name="a"))
    assert index.now().names == {"n1": "a"}


def test_an_index_that_nobody_asks_for_keeps_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """To build it again would hold up everything else."""
    monkeypatch.setattr(module, "UNREAD_LIMIT", 20)
    store, index = followed(node("n1"))
    store.window = ChangeWindow(limit=30)
    before = index.now()
    for number in range(100):
        name = f"m{number}"
        store.commit(lambda tx, name=name: tx.create(node(name)))  # type: ignore[misc]
        index.on_commit(1)
    assert index.now() is before


def test_its_owners_writes_count_at_once_and_are_not_learned_again() -> None:
    store, index = followed(node("n1"))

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


@pytest.mark.parametrize("is_error", [False, True], ids=("changes that are gone", "an error"))
def test_an_index_is_built_again_after(is_error: bool) -> None:
    store, index = followed(node("n1"))
    first = index.now()
    if is_error:
        with pytest.raises(ValueError, match="no"), index.invalidate_on_error():
            raise ValueError("no")
    else:
        store.commit(lambda tx: tx.create(node(NodeId("n2"))))
        store.window.reset(store.version)
    assert index.now() is not first


@pytest.mark.parametrize("per_pause", [3, 9], ids=("more than it keeps in all", "or in one pause"))
def test_an_index_is_built_in_parts_while_the_store_forgets_changes(
    per_pause: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "ROW_BATCH_SIZE", 10)
    store, _ = followed(*(node(f"n{number}") for number in range(100)))
    store.window = ChangeWindow(limit=5)
    made: list[Names] = []
    index = LiveIndex(cast("Store", store), lambda: made.append(Names()) or made[-1])  # type: ignore[func-returns-value]
    learned, removed = [0], iter(range(40))

    async def pause() -> None:
        learned.append(sum(each.changes for each in made))
        for number in itertools.islice(removed, per_pause):
            store.commit(lambda tx, number=number: tx.remove(Node, f"n{number}"))  # type: ignore[misc]

    asyncio.run(index.build(pause))
    assert index.now() is made[-1]
    learned.append(sum(each.changes for each in made))
    assert max(later - earlier for earlier, later in itertools.pairwise(learned)) <= 10 + per_pause
    assert len(made) == (1 if per_pause == 3 else 5)
