"""Indexes that follow the database, so that a pass costs as much as what has changed.

An index is derived from rows: what tasks use of their nodes, which addresses are taken. Its owner
asks for it at the start of a transaction. The index then learns of the changes that were committed
since the last time, and of the writes that earlier functions add to the same command. What its
owner writes itself counts at once. If that is never committed, the next pass takes it back.

An index is built from all rows at first: when a leader starts, after an error, or if the store no
longer has the changes.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import ClassVar, Generic, Protocol, TypeVar

from skep.domain.messages.control import WatchAction
from skep.domain.rows.objects import Object
from skep.manager.store.core.command import Change
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction
from skep.manager.store.store import Store


class Index(Protocol):
    """Something derived from rows of `kinds`."""

    @property
    def kinds(self) -> tuple[type[Object], ...]:
        """The rows that it is derived from, in the order in which it is built."""

    def change(self, view: View, old: Object | None, new: Object | None) -> None:
        """A row is written, or removed if there is no new one. `view` already has all changes."""

    def settle(self, view: View, at_once: int | None = None) -> bool:
        """Finish the work that needs the complete state, or `at_once` steps of it. Returns whether
        nothing is left."""

    def check(self, view: View) -> None:
        """Compare the index with one that is built from all rows. For tests and the simulator."""


# These take a few milliseconds.
ROWS_AT_ONCE = 500
SETTLED_AT_ONCE = 20
# Changes that may wait until the next pass. The store keeps some times as many.
UNREAD_LIMIT = 2000

log = logging.getLogger(__name__)

I = TypeVar("I", bound=Index)  # noqa: E741
Key = tuple[type[Object], str]
Step = tuple[Object | None, Object | None]
"""A row before and after a change; None where there is none."""


class Followed(Generic[I]):
    """An index that is kept up to date. Only its owner may use it, without waiting meanwhile. One
    that `starts_empty` is a cache, which needs to learn only of changes."""

    # Tests and the simulator compare each index with all rows, once in so many passes.
    passes_per_check: ClassVar[int | None] = None

    def __init__(self, store: Store, make: Callable[[], I], *, starts_empty: bool = False) -> None:
        self._store = store
        self._make = make
        self._starts_empty = starts_empty
        self._index: I | None = None
        self._version = 0
        self._unread = 0
        self._passes = 0
        # Rows that the index knows and the tables don't.
        self._ahead: dict[Key, Object | None] = {}

    @property
    def is_built(self) -> bool:
        """Whether the next use costs only as much as what has changed."""
        return self._index is not None

    async def build(self, pause: Callable[[], Awaitable[None]]) -> None:
        """Build the index a little at a time, unless it is built: a leader that did nothing else
        for half a second would lose the lead."""
        while self._index is None:
            await self._try_to_build(pause)

    async def _try_to_build(self, pause: Callable[[], Awaitable[None]]) -> None:
        """Commits go on meanwhile. They are taken from the store after each pause, since it may
        keep fewer than come until the end; if it has lost some even so, nothing is built."""
        index, version, tables = self._make(), self._store.version, self._store.tables
        backlog = deque[Step]((None, row) for kind in index.kinds for row in tables.all(kind))
        at_once = ROWS_AT_ONCE
        while True:
            for _ in range(min(len(backlog), at_once)):
                index.change(tables, *backlog.popleft())
            if not backlog and index.settle(tables, SETTLED_AT_ONCE):
                break
            await pause()
            changes = self._store.window.since(version)
            if changes is None:
                return
            version = self._store.version
            backlog.extend(_step(each) for each in changes if type(each.row) in index.kinds)
            at_once = ROWS_AT_ONCE + len(changes)
        self._ahead.clear()
        self._index, self._version, self._unread = index, version, 0

    def committed(self, changes: int) -> None:
        """So many changes were committed. Learn of them before the store forgets them: to build the
        index again would hold up everything."""
        self._unread += changes
        if self._unread >= UNREAD_LIMIT:
            try:
                self.now()
            except Exception:
                # The next pass builds the index again. The commit itself must not fail.
                log.exception("an index can't follow")

    def now(self) -> I:
        """The index of the committed state."""
        return self._at(self._store.tables, {})

    def at(self, tx: Transaction) -> I:
        """The index of the state that a transaction begins with."""
        return self._at(tx, tx.base_writes)

    def written(self, row: Object) -> None:
        """Its owner's transaction writes a row that the index has counted already."""
        # In the order of the last writes, in which they are taken back.
        self._ahead.pop((type(row), row.id), None)
        self._ahead[(type(row), row.id)] = row

    def write(self, tx: Transaction, row: Object) -> None:
        """Write a row in its owner's transaction, and count it."""
        assert self._index is not None
        old = tx.get(type(row), row.id)
        self._index.change(tx, old, row)
        if old is None:
            tx.create(row)
        else:
            tx.update(row)
        self.written(row)

    @contextmanager
    def forgotten_on_error(self) -> Iterator[None]:
        """Build the index again if a write fails: it may have got no further than half of it."""
        try:
            yield
        except BaseException:
            self._index = None
            raise

    def _at(self, view: View, writes: Mapping[Key, Object | None]) -> I:
        # If anything fails, the next pass builds the index again.
        index, self._index = self._index, None
        index = self._follow(index, view)
        tables = self._store.tables
        # The last write first: it may have taken what an earlier one gave back.
        for key in [key for key in reversed(self._ahead) if key not in writes]:
            ahead, row = self._ahead.pop(key), tables.get(*key)
            if ahead is not row:
                index.change(view, ahead, row)
        for key, row in writes.items():
            if key[0] in index.kinds:
                known = self._ahead.pop(key) if key in self._ahead else tables.get(*key)
                self._ahead[key] = row
                if known is not row:
                    index.change(view, known, row)
        index.settle(view)
        self._passes += 1
        if self.passes_per_check is not None and self._passes % self.passes_per_check == 0:
            index.check(view)
        self._index = index
        return index

    def _follow(self, index: I | None, view: View) -> I:
        """Learn of what was committed."""
        changes = None if index is None else self._store.window.since(self._version)
        self._version, self._unread = self._store.version, 0
        if index is None or changes is None:
            self._ahead.clear()
            index = self._make()
            for kind in () if self._starts_empty else index.kinds:
                for row in self._store.tables.all(kind):
                    index.change(view, None, row)
            return index
        last = {_write_of(change): change for change in changes} if self._ahead else {}
        for change in changes:
            kind = type(change.row)
            if kind in index.kinds:
                old, new = _step(change)
                if (kind, change.row.id) in self._ahead and last[_write_of(change)] is not change:
                    # The index already knows a later write of the same command. Going back would
                    # claim again what that write has released, and another row may have taken.
                    continue
                if self._ahead:
                    old = self._ahead.pop((kind, change.row.id), old)
                if old is not new:  # Both are None if the index knows of the removal.
                    index.change(view, old, new)
        return index


def _write_of(change: Change) -> tuple[type[Object], str, int]:
    """Equal for the changes that one command makes to one row."""
    return type(change.row), change.row.id, change.version


def _step(change: Change) -> Step:
    old = None if change.action is WatchAction.CREATE else change.old
    return old, None if change.action is WatchAction.REMOVE else change.row
