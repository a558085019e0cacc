"""Serves the watch stream, which delivers changes in commit order from any manager.

Watches can be resumed from a version. There is no per-watcher queue: each watcher tracks a version
and reads from the store's change window. A watcher that falls behind the window must resync.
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
from skep.domain.fairness import current_account
from skep.domain.identity import current_caller
from skep.domain.messages.control import WatchEvent, WatchRequest
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Config, Object, Secret, Task
from skep.errors import Rejected
from skep.manager.database.rpc.pauses import with_pauses
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import TABLES
from skep.manager.database.store.store import Store
from skep.manager.workloads.authorization.core.redaction import Redactor
from skep.manager.workloads.resources.core.files import to_secret_view, without_data
from skep.runtime.env import Env, Stream

METHOD = "skep.v1.Control/Watch"
KINDS = {
    name: TABLES[name]
    for name in ("node", "service", "task", "stack", "network", "config", "secret")
}
HEARTBEAT_INTERVAL_S = 5.0
# Limits the size of a message, because encoding it blocks the event loop.
MAX_EVENTS_PER_FRAME = 200
# Sending to a watcher over gRPC takes about 0.3 ms. Watchers are woken in small batches so that
# writes do not have to wait for all of them. The pauses grow when the machine is busy, so watchers
# never use much of a manager's time.
WAKE_BATCH_SIZE = 5
WAKE_PAUSE_S = 0.02
LATENESS_FACTOR = 4
MAX_WAKE_PAUSE_S = 0.5
# Recent frames are cached in encoded form, because most watchers send the same frames in turn.
FRAME_CACHE_SIZE = 32


@dataclass(eq=False, slots=True)
class _Watcher:
    """The state of one watch stream."""

    kinds: frozenset[type[Object]]
    """The row types being watched."""
    batch_events: bool
    position: int
    """The version up to which all changes have been sent."""
    wake: asyncio.Event
    user: str
    rank: int
    """Number of watchers that the user already had open when this one started."""


class Watches:
    """Serves the watch stream."""

    def __init__(self, env: Env, store: Store) -> None:
        self._env = env
        self._store = store
        self._watchers: set[_Watcher] = set()
        # Watchers that are affected by a commit and have not been woken yet.
        self._due: dict[_Watcher, None] = {}
        self._frames: dict[Hashable, tuple[Change, bytes]] = {}
        store.subscribe(self._on_commit)

    async def serve(self, stream: Stream) -> None:
        """Serve one watcher until it disconnects."""
        frame = await stream.receive()
        if frame is None:
            return
        request = codec.decode(WatchRequest, frame)
        unknown = [kind for kind in request.kinds if kind not in KINDS]
        if unknown:
            raise Rejected(
                f"kinds: cannot watch {unknown[0]!r}: must be one of {', '.join(KINDS)}",
                field="kinds",
            )
        if request.from_version is not None and request.from_version < 0:
            raise Rejected("from_version: must not be negative", field="from_version")
        kinds = frozenset(KINDS[kind] for kind in request.kinds or KINDS)
        position = self._store.version if request.from_version is None else request.from_version
        user = current_account()
        rank = sum(existing.user == user for existing in self._watchers) if user else 0
        wake = asyncio.Event()
        watcher = _Watcher(kinds, request.batch_events, position, wake, user, rank)
        # The watcher may need to catch up on earlier changes.
        watcher.wake.set()
        self._watchers.add(watcher)
        try:
            await self._follow(stream, watcher)
        finally:
            self._watchers.discard(watcher)
            self._due.pop(watcher, None)

    def _on_commit(self, changes: list[Change]) -> None:
        """Schedule the watchers affected by a commit, and advance the position of the rest."""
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
            self._wake_batch(self._env.now())

    def _wake_batch(self, due_at: float) -> None:
        """Wake the next batch of watchers, starting with users that have few watchers.

        The remaining watchers also check for changes whenever they send a heartbeat.
        """
        for watcher in nsmallest(WAKE_BATCH_SIZE, self._due, key=lambda candidate: candidate.rank):
            del self._due[watcher]
            watcher.wake.set()
        if self._due:
            now = self._env.now()
            next_at = now + pause_s(now - due_at)
            self._env.clock.call_at(next_at, partial(self._wake_batch, next_at))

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
                matching = (change for change in changes if type(change.row) in watcher.kinds)
                batches = _batches(matching, MAX_EVENTS_PER_FRAME if watcher.batch_events else 1)
                async for batch in with_pauses(self._env, batches):
                    await stream.send(self._frame(watcher, batch))
                continue
            try:
                await self._env.clock.within(HEARTBEAT_INTERVAL_S, watcher.wake.wait())
            except TimeoutError:
                await stream.send(codec.encode(WatchEvent(version=watcher.position)))

    def _frame(self, watcher: _Watcher, batch: Sequence[Change]) -> bytes:
        redactor = Redactor(self._store.tables, current_caller.get())
        # One command may change the same row twice.
        key = id(batch[0]), len(batch), watcher.kinds, redactor.scope
        first_change, frame = self._frames.get(key, (None, b""))
        if first_change is not batch[0]:
            event, *more = map(_event, batch)
            frame = codec.encode(redactor.apply(replace(event, batch=tuple(more))))
            self._frames[key] = batch[0], frame
            if len(self._frames) > FRAME_CACHE_SIZE:
                del self._frames[next(iter(self._frames))]
        return frame


def pause_s(late_s: float) -> float:
    """Return the pause before the next batch, given how late the previous batch was woken."""
    return min(WAKE_PAUSE_S + LATENESS_FACTOR * late_s, MAX_WAKE_PAUSE_S)


def _batches(changes: Iterable[Change], size: int) -> Iterator[tuple[Change, ...]]:
    """Group changes into batches of at most `size`.

    Changes from one commit can always share a batch, because a message can hold a whole Raft
    command. Changes from different commits share a batch only if they are small.
    """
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
        row = to_secret_view(row)
    field = next(name for name, kind in KINDS.items() if isinstance(change.row, kind))
    return WatchEvent(version=change.version, action=change.action, **{field: row})
