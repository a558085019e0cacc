"""The watch stream: changes in commit order, from any manager, resumable by version.

Nothing is queued for a slow watcher: its position is a version, and the store's window holds the
changes. A watcher whose position has left the window must resync.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from heapq import nsmallest
from typing import Any

from skep.api import codec
from skep.domain.base import replace
from skep.domain.identity import current_caller
from skep.domain.messages.control import WatchEvent, WatchRequest
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Config, Object, Secret, Task
from skep.errors import Rejected
from skep.manager.authorization.core.redaction import Redactor
from skep.manager.control.pauses import with_pauses
from skep.manager.resources.core.files import shown, without_data
from skep.manager.store.core.command import Change
from skep.manager.store.core.tables import TABLES
from skep.manager.store.store import Store
from skep.runtime.env import Env, Stream

METHOD = "skep.v1.Control/Watch"
KINDS = {
    name: TABLES[name]
    for name in ("node", "service", "task", "stack", "network", "config", "secret")
}
SIGN_OF_LIFE_S = 5.0
# The most events in a message: encoding them holds up everything else.
EVENTS_AT_ONCE = 200
# gRPC takes some 0.3 ms to send to a watcher. Writes would have to wait for all, so these are
# woken a few at a time. On a busy machine that takes longer, and so do the pauses: watchers never
# take much of a manager's time.
WOKEN_AT_ONCE = 5
WAKE_PAUSE_S = 0.02
LATENESS_FACTOR = 4
LONGEST_WAKE_PAUSE_S = 0.5
# The last frames are kept encoded. Most watchers take the same ones, one after the other.
FRAMES_KEPT = 32


@dataclass(eq=False, slots=True)
class _Watcher:
    """The kinds of rows that one watcher wants, and the version of which it has everything. `place`
    counts the watchers that its user had before it."""

    kinds: frozenset[type[Object]]
    is_batched: bool
    position: int
    wake: asyncio.Event
    user: str
    place: int


class Watches:
    """Serves the watch stream."""

    def __init__(self, env: Env, store: Store) -> None:
        self._env = env
        self._store = store
        self._watchers: set[_Watcher] = set()
        # Those that a commit concerns, and that are still to be woken.
        self._due: dict[_Watcher, None] = {}
        self._frames: dict[Hashable, tuple[Change, bytes]] = {}
        store.subscribe(self._changed)

    async def serve(self, stream: Stream) -> None:
        """Serve one watcher until it goes away."""
        frame = await stream.receive()
        if frame is None:
            return
        request = codec.decode(WatchRequest, frame)
        unknown = [kind for kind in request.kinds if kind not in KINDS]
        if unknown:
            raise Rejected(
                f"kinds: {unknown[0]!r} can't be watched; known are {', '.join(KINDS)}",
                field="kinds",
            )
        if request.from_version is not None and request.from_version < 0:
            raise Rejected("from_version: can't be negative", field="from_version")
        kinds = frozenset(KINDS[kind] for kind in request.kinds or KINDS)
        position = self._store.version if request.from_version is None else request.from_version
        user = _limited_user()
        place = sum(each.user == user for each in self._watchers) if user else 0
        wake = asyncio.Event()
        watcher = _Watcher(kinds, request.is_batched, position, wake, user, place)
        # It may lack changes from before.
        watcher.wake.set()
        self._watchers.add(watcher)
        try:
            await self._follow(stream, watcher)
        finally:
            self._watchers.discard(watcher)
            self._due.pop(watcher, None)

    def _changed(self, changes: list[Change]) -> None:
        """Wake those whom a commit concerns, soon. The others have seen it."""
        are_waking = bool(self._due)
        kinds = {type(change.row) for change in changes}
        for watcher in self._watchers:
            is_waiting = not watcher.wake.is_set() and watcher not in self._due
            is_next = is_waiting and self._store.window.reaches(watcher.position)
            if is_next and watcher.kinds.isdisjoint(kinds):
                watcher.position = max(watcher.position, self._store.version)
            else:
                self._due[watcher] = None
        if not are_waking:
            self._wake_some(self._env.now())

    def _wake_some(self, due_at: float) -> None:
        """Wake the next ones, and those of users with few watchers first. The others look by
        themselves when they send their next sign of life."""
        for watcher in nsmallest(WOKEN_AT_ONCE, self._due, key=lambda each: each.place):
            del self._due[watcher]
            watcher.wake.set()
        if self._due:
            now = self._env.now()
            next_at = now + pause_s(now - due_at)
            self._env.clock.call_at(next_at, partial(self._wake_some, next_at))

    async def _follow(self, stream: Stream, watcher: _Watcher) -> None:
        await stream.send(codec.encode(WatchEvent(version=watcher.position)))
        while True:
            watcher.wake.clear()
            if self._store.version > watcher.position:
                changes = self._store.window.since(watcher.position)
                version = watcher.position = self._store.version
                if changes is None:
                    await stream.send(codec.encode(WatchEvent(version=version, is_resync=True)))
                    continue
                wanted = (change for change in changes if type(change.row) in watcher.kinds)
                batches = _batches(wanted, EVENTS_AT_ONCE if watcher.is_batched else 1)
                async for batch in with_pauses(self._env, batches):
                    await stream.send(self._frame(watcher, batch))
                continue
            try:
                await self._env.clock.within(SIGN_OF_LIFE_S, watcher.wake.wait())
            except TimeoutError:
                await stream.send(codec.encode(WatchEvent(version=watcher.position)))

    def _frame(self, watcher: _Watcher, batch: Sequence[Change]) -> bytes:
        redactor = Redactor(self._store.tables, current_caller.get())
        # A command may change a row twice.
        key = id(batch[0]), len(batch), watcher.kinds, redactor.scope
        known, frame = self._frames.get(key, (None, b""))
        if known is not batch[0]:
            event, *more = map(_event, batch)
            frame = codec.encode(redactor.apply(replace(event, more=tuple(more))))
            self._frames[key] = batch[0], frame
            if len(self._frames) > FRAMES_KEPT:
                del self._frames[next(iter(self._frames))]
        return frame


def _limited_user() -> str:
    """The caller's name; "" for one without a quota."""
    caller = current_caller.get()
    is_limited = caller is not None and caller.identity.role.is_limited
    return caller.identity.name if caller is not None and is_limited else ""


def pause_s(late_s: float) -> float:
    """The pause before the next watchers are woken, if a manager came to the last ones so late."""
    return min(WAKE_PAUSE_S + LATENESS_FACTOR * late_s, LONGEST_WAKE_PAUSE_S)


def _batches(changes: Iterable[Change], size: int) -> Iterator[tuple[Change, ...]]:
    """Put changes together: those of a commit, since what fits into a command fits into a message,
    and small ones of several commits."""
    batch: list[Change] = []
    has_large = False
    for change in changes:
        is_large = not _is_small(change.row)
        is_apart = has_large or is_large
        if len(batch) == size or (batch and is_apart and batch[-1].version != change.version):
            yield tuple(batch)
            batch, has_large = [], False
        batch.append(change)
        has_large |= is_large
    if batch:
        yield tuple(batch)


def _is_small(row: Object) -> bool:
    return isinstance(row, Task | Node) or (isinstance(row, Config) and not row.spec.labels)


def _event(change: Change) -> WatchEvent:
    row: Any = change.row
    if isinstance(row, Config):
        row = without_data(row)
    elif isinstance(row, Secret):
        row = shown(row)
    field = next(name for name, kind in KINDS.items() if isinstance(change.row, kind))
    return WatchEvent(version=change.version, action=change.action, **{field: row})
