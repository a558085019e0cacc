"""A cache of Docker objects encoded as JSON."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Hashable, Iterable
from functools import partial
from typing import Any, NamedTuple, TypeVar

import msgspec

from skep.domain.identity import current_caller
from skep.domain.messages.control import WatchAction
from skep.domain.rows.objects import Object, Task
from skep.manager.api.dockerapi.core.objects import Converter
from skep.manager.database.rpc.pauses import with_pauses
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.store import Store
from skep.manager.workloads.authorization.core.redaction import (
    Access,
    RedactedView,
    Redactor,
    RowCache,
)
from skep.runtime.env import Env

# Listing thousands of objects takes tens of milliseconds, or hundreds with a cold cache. Yield to
# the event loop after each batch of this size.
BATCH_SIZE = 50

Item = TypeVar("Item")
R = TypeVar("R", bound=Object)

_Pieces = tuple[bytes | msgspec.Raw, ...]


class _CacheEntry(NamedTuple):
    """An encoded object, its source row, and the generation at which it was last validated.

    The encoding is split into `pieces` so that thousands of tasks can share one encoded spec.
    """

    row: Object
    generation: int
    key: Hashable
    pieces: _Pieces


async def in_batches(env: Env, rows: Iterable[Item]) -> AsyncIterator[Item]:
    """Yield the items, periodically letting other tasks on the event loop run."""
    count = 0
    async for row in with_pauses(env, rows):
        yield row
        count += 1
        if count % BATCH_SIZE == 0:
            await env.clock.sleep(0)


class ObjectCache:
    """A cache of the encoded Docker objects of one kind, for each level of access."""

    def __init__(
        self, env: Env, store: Store, row_type: type[Object], converter: Converter, rows: RowCache
    ) -> None:
        self._env = env
        self._store = store
        self._rows = rows
        self._row_type = row_type
        self._converter = converter
        self._entries: dict[Access, dict[str, _CacheEntry]] = {access: {} for access in Access}
        self._generation = 0
        store.subscribe(self._on_changes)

    def _on_changes(self, changes: list[Change]) -> None:
        for change in changes:
            if type(change.row) is self._row_type:
                if change.action is WatchAction.REMOVE:
                    for entries in self._entries.values():
                        entries.pop(change.row.id, None)
            elif type(change.row) is not Task:
                # Objects can depend on rows of any other kind except tasks, which change most
                # often.
                self._generation += 1

    def encode(self, row: Object) -> bytes:
        """Return the encoded object for a row."""
        return b"".join(self._pieces(row, Redactor(self._store.tables, current_caller.get())))

    async def encode_list(
        self, rows: Iterable[R], extra_field: Callable[[R], bytes] | None = None
    ) -> AsyncIterator[bytes]:
        """Yield the encoded object for each row.

        `extra_field` returns an additional `"name":value` member to append to each object.
        """
        redactor = Redactor(self._store.tables, current_caller.get())
        async for row in in_batches(self._env, rows):
            pieces = self._pieces(row, redactor)
            if extra_field is not None:
                pieces = (*pieces[:-1], b",", extra_field(row), b"}")
            yield b"".join(pieces)

    def _pieces(self, row: Object, redactor: Redactor) -> _Pieces:
        access, view = redactor.get_access(row), self._store.tables
        entry = self._entries[access].get(row.id)
        is_current = entry is not None and entry.row is row and entry.generation == self._generation
        if entry is not None and is_current and not self._converter.uses_facts:
            return entry.pieces
        key = self._converter.key(view, row)
        pieces = self._convert(row, access) if entry is None or entry.key != key else entry.pieces
        # A client may read a list slowly, so the row may have been replaced or removed.
        if view.get(self._row_type, row.id) is row:
            self._entries[access][row.id] = _CacheEntry(row, self._generation, key, pieces)
        return pieces

    def _convert(self, row: Object, access: Access) -> _Pieces:
        tables = self._store.tables
        # An object includes parts of other rows, such as a task's spec. They get the same level of
        # access, so that the result is the same for all callers that have this level.
        redact = partial(self._rows.redact, tables, access=access)
        view = tables if access is Access.FULL else RedactedView(tables, redact)
        return _encode_pieces(self._converter.to_object(view, redact(row)))


def _encode_pieces(obj: dict[str, Any]) -> _Pieces:
    """Encode an object in pieces, without copying the parts that are already JSON."""
    shared = {name: value for name, value in obj.items() if isinstance(value, msgspec.Raw)}
    unshared = {name: value for name, value in obj.items() if name not in shared}
    pieces: list[bytes | msgspec.Raw] = [msgspec.json.encode(unshared)[:-1]]
    for name, value in shared.items():
        pieces += (f',"{name}":'.encode(), value)
    return (*pieces, b"}")
