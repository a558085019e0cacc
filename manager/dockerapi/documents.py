"""A cache of Docker objects encoded as JSON."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Hashable, Iterable
from typing import Any, NamedTuple, TypeVar

import msgspec

from skep.domain.digest import mentions_digest, strip_digests
from skep.domain.identity import current_caller
from skep.domain.messages.control import WatchAction
from skep.domain.rows.objects import Object, Task
from skep.manager.authorization.core.redaction import Redactor
from skep.manager.control.pauses import with_pauses
from skep.manager.dockerapi.core.objects import Kind
from skep.manager.store.core.command import Change
from skep.manager.store.store import Store
from skep.runtime.env import Env

# Listing thousands of objects takes tens of milliseconds, or hundreds with a cold cache. Yield to
# the event loop after each batch of this size.
PART = 50

Item = TypeVar("Item")
R = TypeVar("R", bound=Object)

_Pieces = tuple[bytes | msgspec.Raw, ...]


class _Known(NamedTuple):
    """An encoded object, with the row it came from and the generation it was last validated at.

    The encoding is split into `pieces` so that thousands of tasks can share one encoded spec.
    """

    row: Object
    age: int
    key: Hashable
    pieces: _Pieces


async def in_parts(env: Env, rows: Iterable[Item]) -> AsyncIterator[Item]:
    """Yield the items, periodically letting other tasks on the event loop run."""
    count = 0
    async for row in with_pauses(env, rows):
        yield row
        count += 1
        if count % PART == 0:
            await env.clock.sleep(0)


class Documents:
    """A cache of the encoded Docker objects of one kind."""

    def __init__(self, env: Env, store: Store, rows: type[Object], kind: Kind) -> None:
        self._env = env
        self._store = store
        self._rows = rows
        self._kind = kind
        self._known: dict[str, _Known] = {}
        self._age = 0
        store.subscribe(self._changed)

    def _changed(self, changes: list[Change]) -> None:
        for change in changes:
            if type(change.row) is self._rows:
                if change.action is WatchAction.REMOVE:
                    self._known.pop(change.row.id, None)
            elif type(change.row) is not Task:
                # Objects can depend on rows of any other kind except tasks, which change most
                # often.
                self._age += 1

    def of(self, row: Object) -> bytes:
        """Return the encoded object for a row."""
        return b"".join(self._pieces(row, Redactor(self._store.tables, current_caller.get())))

    async def list(self, rows: Iterable[R], more: Callable[[R], bytes] | None = None) -> bytes:
        """Return the objects for `rows` as a JSON array.

        `extra_field` returns an additional `"name":value` member to append to each object.
        """
        parts: list[bytes | msgspec.Raw] = []
        redactor = Redactor(self._store.tables, current_caller.get())
        async for row in in_parts(self._env, rows):
            parts += self._pieces(row, redactor)
            if more is not None:
                parts[-1:] = b",", more(row), b"}"
            parts.append(b",")
        return b"".join((b"[", *parts[:-1], b"]"))

    def _pieces(self, row: Object, redactor: Redactor) -> _Pieces:
        pieces = self._pieces_with_digests(row, redactor)
        # A task's object includes its service's spec, which is not part of the task row.
        if redactor.may_see_digests(row) or not mentions_digest(data := b"".join(pieces[:-1])):
            return pieces
        return strip_digests(data.decode()).encode(), pieces[-1]

    def _pieces_with_digests(self, row: Object, redactor: Redactor) -> _Pieces:
        entry, view = self._known.get(row.id), self._store.tables
        if (redacted := redactor.hide_errors(row)) is not row:
            # The cache is shared by all callers.
            return _encoded(self._kind.object_of(view, redacted))
        is_current = entry is not None and entry.row is row and entry.age == self._age
        if entry is not None and is_current and not self._kind.has_facts:
            return entry.pieces
        key = self._kind.key(view, row)
        if entry is None or entry.key != key:
            pieces = _encoded(self._kind.object_of(view, row))
        else:
            pieces = entry.pieces
        self._known[row.id] = _Known(row, self._age, key, pieces)
        return pieces


def _encoded(found: dict[str, Any]) -> _Pieces:
    """Encode an object in pieces, without copying the parts that are already JSON."""
    shared = {name: value for name, value in found.items() if isinstance(value, msgspec.Raw)}
    unshared = {name: value for name, value in found.items() if name not in shared}
    pieces: list[bytes | msgspec.Raw] = [msgspec.json.encode(unshared)[:-1]]
    for name, value in shared.items():
        pieces += (f',"{name}":'.encode(), value)
    return (*pieces, b"}")
