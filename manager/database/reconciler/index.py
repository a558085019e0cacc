"""Incrementally maintained indexes, which make the cost of a pass proportional to what changed.

An index is derived from rows, for example the node resources that tasks use or the allocated
addresses. Its owner requests it at the start of a transaction. The index then applies the changes
committed since the last request, and the writes that earlier functions added to the same command.
The owner's own writes are applied immediately. If they are never committed, the next pass rolls
them back.

An index is rebuilt from all rows when a leader starts, after an error, or if the store no longer
retains the changes.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import ClassVar, Generic, Protocol, TypeVar

from skep.domain.messages.control import WatchAction
from skep.domain.rows.objects import Object
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.core.window import MIN_CHANGES
from skep.manager.database.store.store import Store


class Index(Protocol):
    """A data structure derived from rows of `kinds`."""

    @property
    def kinds(self) -> tuple[type[Object], ...]:
        """The row types that the index is derived from, in build order."""

    def change(self, view: View, old: Object | None, new: Object | None) -> None:
        """Apply a write, or a removal if `new` is None. `view` already reflects all changes."""

    def settle(self, view: View, at_once: int | None = None) -> bool:
        """Finish any deferred work that needs the complete state. Return whether it is done.

        If `at_once` is set, perform at most that many steps.
        """

    def check(self, view: View) -> None:
        """Compare the index with one rebuilt from all rows. Used by tests and the simulator."""


# Each batch takes a few milliseconds.
ROW_BATCH_SIZE = 500
SETTLE_BATCH_SIZE = 20
# Maximum number of changes left unapplied until the next pass. That many never expire from the
# store, however long the next pass takes to come.
UNREAD_LIMIT = MIN_CHANGES

log = logging.getLogger(__name__)

I = TypeVar("I", bound=Index)  # noqa: E741
Key = tuple[type[Object], str]
Step = tuple[Object | None, Object | None]
"""A row before and after a change, with None where it does not exist."""


class LiveIndex(Generic[I]):
    """An index that is kept in sync with the store.

    Only the reconciler that owns the index may use it, and it must not await while doing so. With
    `starts_empty`, the index acts as a cache: it starts empty and only receives changes.
    """

    # Tests and the simulator verify each index against all rows at this interval.
    passes_per_check: ClassVar[int | None] = None

    def __init__(self, store: Store, make: Callable[[], I], *, starts_empty: bool = False) -> None:
        self._store = store
        self._make = make
        self._starts_empty = starts_empty
        self._index: I | None = None
        self._version = 0
        self._unread = 0
        self._passes = 0
        # Writes that are applied to the index but not yet to the tables.
        self._uncommitted: dict[Key, Object | None] = {}

    @property
    def is_built(self) -> bool:
        """Whether the index is built, so that the next use only has to apply changes."""
        return self._index is not None

    async def build(self, pause: Callable[[], Awaitable[None]]) -> None:
        """Build the index in batches, unless it is already built.

        A leader that blocked for half a second would lose leadership.
        """
        while self._index is None:
            await self._try_to_build(pause)

    async def _try_to_build(self, pause: Callable[[], Awaitable[None]]) -> None:
        """Try to build the index while commits continue.

        Changes are fetched after each pause, because the store may not retain them until the end.
        If some are lost anyway, the index is left unbuilt.
        """
        index, version, tables = self._make(), self._store.version, self._store.tables
        backlog = deque[Step]((None, row) for kind in index.kinds for row in tables.all(kind))
        batch_size = ROW_BATCH_SIZE
        while True:
            for _ in range(min(len(backlog), batch_size)):
                index.change(tables, *backlog.popleft())
            if not backlog and index.settle(tables, SETTLE_BATCH_SIZE):
                break
            await pause()
            changes = self._store.window.since(version)
            if changes is None:
                return
            version = self._store.version
            backlog.extend(_step(change) for change in changes if type(change.row) in index.kinds)
            batch_size = ROW_BATCH_SIZE + len(changes)
        self._uncommitted.clear()
        self._index, self._version, self._unread = index, version, 0

    def on_commit(self, change_count: int) -> None:
        """Count committed changes, and apply them to the index before the store discards them.

        Otherwise, the index would have to be rebuilt, which would block the event loop.
        """
        self._unread += change_count
        if self._unread >= UNREAD_LIMIT:
            try:
                self.now()
            except Exception:
                # The next pass rebuilds the index. The commit itself must not fail.
                log.exception("failed to update an index")

    def now(self) -> I:
        """Return the index for the committed state."""
        return self._at(self._store.tables, {})

    def at(self, tx: Transaction) -> I:
        """Return the index for the state at the start of a transaction."""
        return self._at(tx, tx.base_writes)

    def record_write(self, row: Object) -> None:
        """Record a write in the owner's transaction that has already been applied to the index."""
        # Keep rows ordered by last write, which determines the rollback order.
        self._uncommitted.pop((type(row), row.id), None)
        self._uncommitted[(type(row), row.id)] = row

    def write(self, tx: Transaction, row: Object) -> None:
        """Write a row in the owner's transaction, and apply it to the index."""
        assert self._index is not None
        old = tx.get(type(row), row.id)
        self._index.change(tx, old, row)
        if old is None:
            tx.create(row)
        else:
            tx.update(row)
        self.record_write(row)

    @contextmanager
    def invalidate_on_error(self) -> Iterator[None]:
        """Invalidate the index if the block fails, because it may be partially updated."""
        try:
            yield
        except BaseException:
            self._index = None
            raise

    def _at(self, view: View, writes: Mapping[Key, Object | None]) -> I:
        # If anything fails, the next pass rebuilds the index.
        index, self._index = self._index, None
        index = self._catch_up(index, view)
        tables = self._store.tables
        # Roll back the last write first, because it may have claimed what an earlier write
        # released.
        for key in [key for key in reversed(self._uncommitted) if key not in writes]:
            uncommitted, row = self._uncommitted.pop(key), tables.get(*key)
            if uncommitted is not row:
                index.change(view, uncommitted, row)
        for key, row in writes.items():
            if key[0] in index.kinds:
                indexed = (
                    self._uncommitted.pop(key) if key in self._uncommitted else tables.get(*key)
                )
                self._uncommitted[key] = row
                if indexed is not row:
                    index.change(view, indexed, row)
        index.settle(view)
        self._passes += 1
        if self.passes_per_check is not None and self._passes % self.passes_per_check == 0:
            index.check(view)
        self._index = index
        return index

    def _catch_up(self, index: I | None, view: View) -> I:
        """Apply committed changes to the index, rebuilding it if necessary."""
        changes = None if index is None else self._store.window.since(self._version)
        self._version, self._unread = self._store.version, 0
        if index is None or changes is None:
            self._uncommitted.clear()
            index = self._make()
            for kind in () if self._starts_empty else index.kinds:
                for row in self._store.tables.all(kind):
                    index.change(view, None, row)
            return index
        last = {_write_of(change): change for change in changes} if self._uncommitted else {}
        for change in changes:
            kind = type(change.row)
            if kind in index.kinds:
                old, new = _step(change)
                if (kind, change.row.id) in self._uncommitted and last[
                    _write_of(change)
                ] is not change:
                    # The index has already applied a later write from the same command. Applying
                    # the earlier write now would reclaim resources that were released, and that
                    # another row may have taken.
                    continue
                if self._uncommitted:
                    old = self._uncommitted.pop((kind, change.row.id), old)
                if old is not new:  # Both are None if the removal is already applied.
                    index.change(view, old, new)
        return index


def _write_of(change: Change) -> tuple[type[Object], str, int]:
    """Return a key that groups all changes made to one row by one command."""
    return type(change.row), change.row.id, change.version


def _step(change: Change) -> Step:
    old = None if change.action is WatchAction.CREATE else change.old
    return old, None if change.action is WatchAction.REMOVE else change.row
