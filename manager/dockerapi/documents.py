"""Objects as JSON, encoded once for as long as they stay the same."""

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

# A list of thousands of objects takes tens of milliseconds, or hundreds the first time. The manager
# does its own work between these parts of it.
PART = 50

Item = TypeVar("Item")
R = TypeVar("R", bound=Object)

_Pieces = tuple[bytes | msgspec.Raw, ...]


class _Known(NamedTuple):
    """An encoded object: made of this `row`, and looked at when the other rows were as `age` says.
    In `pieces`, thousands of tasks share the text of their spec."""

    row: Object
    age: int
    key: Hashable
    pieces: _Pieces


async def in_parts(env: Env, rows: Iterable[Item]) -> AsyncIterator[Item]:
    """Rows, or what is made of them, with pauses for other work of this process."""
    number = 0
    async for row in with_pauses(env, rows):
        yield row
        number += 1
        if number % PART == 0:
            await env.clock.sleep(0)


class Documents:
    """The encoded objects of one kind."""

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
                # Objects depend on rows of other kinds, but for tasks, which change most.
                self._age += 1

    def of(self, row: Object) -> bytes:
        """The object of a row."""
        return b"".join(self._pieces(row, Redactor(self._store.tables, current_caller.get())))

    async def list(self, rows: Iterable[R], more: Callable[[R], bytes] | None = None) -> bytes:
        """A list of the objects of these rows. `more` returns a further field of an object, with
        its name, as JSON."""
        found: list[bytes | msgspec.Raw] = []
        redactor = Redactor(self._store.tables, current_caller.get())
        async for row in in_parts(self._env, rows):
            found += self._pieces(row, redactor)
            if more is not None:
                found[-1:] = b",", more(row), b"}"
            found.append(b",")
        return b"".join((b"[", *found[:-1], b"]"))

    def _pieces(self, row: Object, redactor: Redactor) -> _Pieces:
        pieces = self._pieces_with_digests(row, redactor)
        # A task's object has its service's spec, which is not in its row.
        if redactor.may_see_digests(row) or not mentions_digest(data := b"".join(pieces[:-1])):
            return pieces
        return strip_digests(data.decode()).encode(), pieces[-1]

    def _pieces_with_digests(self, row: Object, redactor: Redactor) -> _Pieces:
        known, view = self._known.get(row.id), self._store.tables
        if (redacted := redactor.hide_errors(row)) is not row:
            # The cache is shared by all callers.
            return _encoded(self._kind.object_of(view, redacted))
        is_known = known is not None and known.row is row and known.age == self._age
        if known is not None and is_known and not self._kind.has_facts:
            return known.pieces
        key = self._kind.key(view, row)
        if known is None or known.key != key:
            pieces = _encoded(self._kind.object_of(view, row))
        else:
            pieces = known.pieces
        self._known[row.id] = _Known(row, self._age, key, pieces)
        return pieces


def _encoded(found: dict[str, Any]) -> _Pieces:
    """The object in pieces: what is JSON already isn't copied."""
    shared = {name: value for name, value in found.items() if isinstance(value, msgspec.Raw)}
    own = {name: value for name, value in found.items() if name not in shared}
    pieces: list[bytes | msgspec.Raw] = [msgspec.json.encode(own)[:-1]]
    for name, value in shared.items():
        pieces += (f',"{name}":'.encode(), value)
    return (*pieces, b"}")
