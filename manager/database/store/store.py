"""A manager's database, with one writer and many readers.

`update(fn)` runs `fn` in a transaction on the current state and commits its writes. Functions that
are queued at the same time run sequentially, each on top of the previous ones' writes, and are
combined into one Raft command. Many callers thus share one fsync, and each sees the latest state.

The leader's components may register triggers, which add follow-up writes to the same command. A new
task therefore has its addresses and node when it is first written, rather than two commands later.

Readers access `tables` directly, since nothing changes between two awaits. Subscribers receive the
changes of each commit, in order, as it is applied.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from skep.domain.base import SECOND_NS
from skep.domain.compatibility import FEATURE_LEVEL
from skep.domain.rows.objects import Object, Task
from skep.domain.rows.positions import StatePosition
from skep.errors import CallError, Code, Fatal, Rejected, Retryable
from skep.manager.database.raft.core.model import NotLeader, ProposalUnknown
from skep.manager.database.raft.node import RaftNode
from skep.manager.database.store.core.command import (
    Change,
    Database,
    WireChange,
    encode_command,
    is_too_big,
    wire_size,
)
from skep.manager.database.store.core.features import check_compatible, get_level
from skep.manager.database.store.core.history import CommitHistory
from skep.manager.database.store.core.snapshot import Loader, snapshot_chunks
from skep.manager.database.store.core.system import check_system_writes
from skep.manager.database.store.core.tables import KINDS, Tables
from skep.manager.database.store.core.timeline import record_jump
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.core.window import EXPIRY_PERIOD_S, ChangeWindow
from skep.runtime.env import Env

log = logging.getLogger(__name__)

T = TypeVar("T")

Trigger = Callable[[Transaction], object]
"""Adds follow-up writes for the earlier writes of a command (`Transaction.base_writes`)."""

_Subscriber = tuple[Callable[[list[Change]], None], frozenset[type[Object]] | None]

_TASK = KINDS[Task]

# Maximum number of queued urgent writes. A longer queue would only add latency.
WRITERS_LIMIT = 1024
COMMIT_DEADLINE_S = 5.0
# A commit costs as much CPU time as several calls, so the store waits briefly to batch them. This
# raises throughput by 25% with both 16 and 256 clients. A call takes a few event loop iterations to
# arrive.
GATHER_S = 0.005
QUIET_TURNS = 3
# Transaction functions block everything else, including heartbeats. After this long, the remaining
# functions wait for the next command.
RUN_LIMIT_S = 0.1
# If a command had this many deferrable writes and only deferrable writes remain, the next command
# is delayed by a multiple of the last one's duration. The busier the manager, the larger the
# batches.
LARGE_BATCH = 8
WAIT_FACTOR = 4
WAIT_LIMIT_S = 0.5


class NotLeading(Retryable):
    """This manager is not the leader, or no longer in the caller's term."""


class WriterQueueFull(Retryable):
    """Too many writes are queued. The caller should retry shortly."""


class Unsettled(Retryable):
    """The outcome of an earlier write is not known yet. The request had no effect."""


class OutcomeUnknown(CallError):
    """The write may or may not have been committed. A retry must use the same request ID."""

    def __init__(self, message: str) -> None:
        super().__init__(Code.UNKNOWN, message)


@dataclass(slots=True)
class _Write(Generic[T]):
    """A queued transaction function, and the result to return to its caller after the commit."""

    fn: Callable[[Transaction], T]
    term: int | None
    can_wait: bool
    done: asyncio.Future[T]
    result: Any = None
    error: Exception | None = None

    def fail(self, error: Exception) -> None:
        if not self.done.done():
            self.done.set_exception(error)


class Store:
    """One manager's database, which is also its Raft state machine."""

    def __init__(self, env: Env) -> None:
        self._env = env
        self._database = Database()
        self._history = CommitHistory()
        self._raft: RaftNode | None = None
        # Deferrable writes run only after all urgent writes.
        self._urgent: deque[_Write[Any]] = deque()
        self._deferred: deque[_Write[Any]] = deque()
        self._is_writing = False
        # Whether the last command had several urgent writes, and whether it is worth waiting for
        # more.
        self._is_shared = self._should_wait = False
        # Deferred writes wait until this time, unless an urgent write arrives.
        self._wait_until: float = env.now()
        self._unsettled_term: int | None = None
        self._stamped_at = env.now()
        # The timestamp of this manager's latest command, and the monotonic time of that reading.
        self._proposed = 0, env.now()
        self._subscribers: dict[int, _Subscriber] = {}
        self._next_subscriber = 0
        self._triggers: dict[Trigger, tuple[int, frozenset[type[Object]]]] = {}
        self.window = ChangeWindow()
        self._is_expiry_scheduled = False
        self.on_restored: Callable[[], None] = lambda: None

    @property
    def tables(self) -> Tables:
        """The committed state, for reading."""
        return self._database.tables

    @property
    def version(self) -> int:
        """The index of the last commit in `tables`."""
        return self._database.version

    @property
    def position(self) -> StatePosition:
        """The position of the last commit in `tables`."""
        return self._history.get_position(self.tables)

    def contains(self, position: StatePosition) -> bool:
        """Return whether `tables` is, or follows from, the state at a position."""
        return self._history.contains(self.tables, position)

    @property
    def has_caught_up(self) -> bool:
        """Whether `tables` contains everything committed before the current leader's term."""
        return self._raft is not None and self._raft.has_caught_up

    @property
    def wall_ns(self) -> int:
        """The current wall time, but never earlier than the latest timestamp in the database.

        If this machine's clock is behind that timestamp, time advances from the timestamp instead.
        Otherwise, every delay would last until the clock caught up.
        """
        since_ns = int((self._env.now() - self._stamped_at) * SECOND_NS)
        return max(self._env.wall(), self._database.wall_ns + since_ns)

    def is_in_term(self, term: int) -> bool:
        """Return whether no later Raft term is known, so that no other leader has written."""
        return self._raft is None or self._raft.term == term

    def attach(self, raft: RaftNode) -> None:
        """Set the Raft node that replicates this store."""
        self._raft = raft

    # ------------------------------------------------------------------- state machine

    def apply(self, index: int, command: bytes) -> object:
        """Apply a committed command."""
        changes = self._database.apply(index, command)
        self._history.add(index, self._database.wall_ns)
        self._stamped_at = self._env.now()
        self.window.add(index, changes)
        self._schedule_expiry()
        kinds = {type(change.row) for change in changes}
        for callback, watched_kinds in tuple(self._subscribers.values()):
            if watched_kinds is None or not watched_kinds.isdisjoint(kinds):
                callback(changes)
        return index

    def _schedule_expiry(self) -> None:
        """Expire the window's current changes after a period, even if no commit follows."""
        if self._is_expiry_scheduled or not self.window.can_expire:
            return
        version = self.version

        def expire() -> None:
            self._is_expiry_scheduled = False
            self.window.expire(version)
            self._schedule_expiry()

        self._is_expiry_scheduled = True
        self._env.clock.call_at(self._env.now() + EXPIRY_PERIOD_S, expire)

    def snapshot(self) -> Iterator[bytes]:
        """Return the whole state in chunks; see `snapshot_chunks`."""
        return snapshot_chunks(self._database)

    def start_loading(self) -> Loader:
        """Start loading a snapshot, which replaces the state once it is fully loaded."""
        return Loader(self._replace)

    def _replace(self, database: Database) -> None:
        self._database = database
        self._history = CommitHistory(database.version, database.wall_ns)
        self._stamped_at = self._env.now()
        self.window.reset(database.version)
        self.on_restored()
        for callback, _ in tuple(self._subscribers.values()):
            callback([])

    # -------------------------------------------------------------------------- reads

    def subscribe(
        self, callback: Callable[[list[Change]], None], kinds: Iterable[type[Object]] | None = None
    ) -> Callable[[], None]:
        """Register a callback that receives the changes of each commit.

        Args:
            callback: Called after each commit. It is also called with no changes when a snapshot
                replaces all rows.
            kinds: If set, skip commits that change no row of these kinds.

        Returns:
            A function that unsubscribes the callback.
        """
        subscriber_id = self._next_subscriber
        self._next_subscriber += 1
        self._subscribers[subscriber_id] = callback, None if kinds is None else frozenset(kinds)
        return lambda: self._subscribers.pop(subscriber_id, None) and None

    async def read_barrier(self, deadline_s: float) -> None:
        """Wait until `tables` contains every write that was acknowledged before this call."""
        assert self._raft is not None
        await self._raft.read_index(deadline_s=deadline_s)

    # -------------------------------------------------------------------------- writes

    async def update(
        self, fn: Callable[[Transaction], T], *, term: int | None = None, can_wait: bool = False
    ) -> T:
        """Run `fn` in a transaction, commit its writes, and return its result.

        Args:
            fn: A pure function of the transaction. If it raises, nothing is written and the
                exception is propagated.
            term: If set, reject the write in any other term, so that a deposed leader's actors
                cannot write later.
            can_wait: Whether the write may be delayed briefly to share a command with others.

        Raises:
            NotLeading: This manager is not the leader, or not in `term`.
            WriterQueueFull: Too many writes are queued.
            OutcomeUnknown: The write may or may not have been committed.
        """
        if len(self._urgent) >= WRITERS_LIMIT and not can_wait:
            raise WriterQueueFull(
                f"too many pending writes (limit: {WRITERS_LIMIT}); try again shortly"
            )
        done: asyncio.Future[T] = asyncio.Future()
        (self._deferred if can_wait else self._urgent).append(_Write(fn, term, can_wait, done))
        if self._urgent or len(self._deferred) == 1:
            self._write_when_due()
        return await done

    def add_trigger(
        self, trigger: Trigger, kinds: Iterable[type[Object]], *, term: int
    ) -> Callable[[], None]:
        """Run `trigger` at the end of each command in `term` that writes a row of `kinds`.

        The trigger's writes are dropped if it fails or they do not fit into the command. Its owner
        must then make them later.

        Returns:
            A function that removes the trigger.
        """
        self._triggers[trigger] = term, frozenset(kinds)

        def remove() -> None:
            self._triggers.pop(trigger, None)

        return remove

    def _is_due(self) -> bool:
        return len(self._urgent) > 0 or self._env.now() >= self._wait_until

    @property
    def _waiting(self) -> int:
        return len(self._urgent) + len(self._deferred)

    def _write_when_due(self) -> None:
        if self._is_writing or not self._waiting:
            return
        if self._is_due():
            self._is_writing = True
            self._env.spawn("store/writer", self._write_all())
        else:
            self._env.clock.call_at(self._wait_until, self._write_when_due)

    async def _write_all(self) -> None:
        try:
            while self._waiting and self._is_due():
                await self._env.turn()
                await self._settle()
                await self._gather()
                started_at = self._env.now()
                await self._write_some()
                finished_at = self._env.now()
                wait_s = min(WAIT_FACTOR * (finished_at - started_at), WAIT_LIMIT_S)
                self._wait_until = finished_at + wait_s if self._should_wait else finished_at
        except asyncio.CancelledError:
            self._fail_waiting(Unsettled("this manager is stopping"))
            raise
        except Exception as error:
            self._fail_waiting(Fatal(f"the store's writer failed: {error}"))
            raise
        finally:
            self._is_writing = False
            self._write_when_due()

    async def _gather(self) -> None:
        """Wait briefly to batch incoming writes, if there are several concurrent writers."""
        if not self._is_shared:
            return
        until, quiet = self._env.now() + GATHER_S, 0
        while quiet < QUIET_TURNS and self._env.now() < until:
            waiting = self._waiting
            await self._env.clock.sleep(0)
            quiet = quiet + 1 if self._waiting == waiting else 0

    async def _settle(self) -> None:
        """Commit an empty command after a write with an unknown outcome.

        The next write must run on a state that either contains the earlier write or never will. A
        new term guarantees this, because its leader has applied all earlier entries.
        """
        assert self._raft is not None
        term = self._raft.term
        if self._unsettled_term != term or not self._raft.is_leader:
            self._unsettled_term = None
            return
        try:
            empty = encode_command(self._expected_stamp(), [], get_level(self.tables))
            await self._raft.propose(empty, term=term, deadline_s=COMMIT_DEADLINE_S)
        except Retryable as error:
            self._fail_waiting(Unsettled(f"an earlier write is still in progress: {error}"))
            return
        self._unsettled_term = None

    def _next_stamp(self) -> int:
        """Return a strictly increasing timestamp, so that creation times reflect commit order."""
        return max(self.wall_ns, self._database.wall_ns + 1)

    def _expected_stamp(self) -> int:
        """Return the latest timestamp in the database, plus the time that has elapsed since."""
        stamp_ns, proposed_at = self._proposed
        since = proposed_at if stamp_ns == self._database.wall_ns else self._stamped_at
        return self._database.wall_ns + max(int((self._env.now() - since) * SECOND_NS), 1)

    async def _write_some(self) -> None:
        """Run queued functions until the command is full, and commit it."""
        assert self._raft is not None
        term = self._raft.term
        batch: list[_Write[Any]] = []
        now_ns, started_at = self._next_stamp(), self._env.now()
        outer = Transaction(self._database.tables, now_ns)
        terms = (None, term) if self._raft.is_leader else ()
        until, level = started_at + RUN_LIMIT_S, get_level(self.tables)
        record_jump(outer, self._expected_stamp())
        changes = outer.changes(level)
        size, is_full = sum(map(wire_size, changes)), False
        while self._waiting and (self._env.now() < until or not batch):
            write = (self._urgent or self._deferred)[0]
            if write.term not in terms:
                self._take().fail(
                    NotLeading("this manager is not the leader, or has lost leadership")
                )
                continue
            inner = Transaction(outer, now_ns)
            try:
                write.result = write.fn(inner)
                if write.term is not None:
                    check_system_writes(inner)
                elif level < FEATURE_LEVEL:
                    check_compatible(inner)
                added = inner.changes(level)
                added_size = sum(map(wire_size, added))
                if is_too_big(len(added), added_size):
                    raise Rejected(
                        "the change is too large for one command; split it into smaller changes"
                    )
            except Exception as error:
                write.error = error
                batch.append(self._take())
                continue
            if is_too_big(len(changes) + len(added), size + added_size):
                is_full = True
                break
            outer.merge(inner)
            changes += added
            size += added_size
            batch.append(self._take())
        can_wait = sum([write.can_wait for write in batch])
        self._is_shared = len(batch) - can_wait > 1
        self._should_wait = not is_full and can_wait >= LARGE_BATCH
        if changes:
            changes = self._run_triggers(outer, changes, term)
            self._proposed = now_ns, started_at
        # A write that does not fit next to the record of a jump follows in the next command.
        if batch or is_full:
            command = encode_command(now_ns, changes, level) if changes else None
            await self._commit(batch, command, term)

    def _run_triggers(
        self, outer: Transaction, changes: list[WireChange], term: int
    ) -> list[WireChange]:
        """Return `changes` plus the writes of all triggers.

        If the triggered writes do not fit into the command, return `changes` unchanged.
        """
        triggered = Transaction(outer, outer.now_ns)
        for trigger, (trigger_term, kinds) in tuple(self._triggers.items()):
            if trigger_term == term and not (kinds.isdisjoint(outer.kinds) and triggered.is_empty):
                inner = Transaction(triggered, outer.now_ns)
                try:
                    trigger(inner)
                except Exception:
                    log.exception("trigger=%s failed", trigger)
                    continue
                triggered.merge(inner)
        if triggered.is_empty:
            return changes
        extended = _with_later(changes, triggered.changes(get_level(self.tables)))
        size = sum(map(wire_size, extended))
        return changes if is_too_big(len(extended), size) else extended

    async def _commit(self, batch: list[_Write[Any]], command: bytes | None, term: int) -> None:
        """Commit a batch and deliver each caller's result or exception.

        Exceptions are also delayed until the commit, because they may have been caused by a write
        in the same batch, or by state that another leader has since changed.
        """
        assert self._raft is not None
        try:
            if command is not None:
                await self._raft.propose(
                    command, term=term, deadline_s=COMMIT_DEADLINE_S, is_shared=len(batch) > 1
                )
            else:
                await self._raft.read_index(deadline_s=COMMIT_DEADLINE_S)
        except Exception as error:
            failure = _to_store_error(error)
            if isinstance(failure, OutcomeUnknown):
                self._unsettled_term = term
            for write in batch:
                write.fail(failure)
            if not isinstance(error, Retryable):
                raise
            return
        for write in batch:
            if write.error is not None:
                write.fail(write.error)
            elif not write.done.done():
                write.done.set_result(write.result)

    def _take(self) -> _Write[Any]:
        return (self._urgent or self._deferred).popleft()

    def _fail_waiting(self, error: Exception) -> None:
        while self._waiting:
            self._take().fail(error)


def _to_store_error(error: Exception) -> Exception:
    """Convert a Raft error into the corresponding store error."""
    match error:
        case ProposalUnknown():
            return OutcomeUnknown(f"the write may or may not have been committed: {error}")
        case NotLeader():
            return NotLeading(str(error))
    return error


def _with_later(changes: list[WireChange], triggered: list[WireChange]) -> list[WireChange]:
    """Concatenate two lists of changes, omitting task writes that the second list overwrites."""
    rewritten = {change.id for change in triggered if change.kind == _TASK}
    return [
        earlier for earlier in changes if earlier.kind != _TASK or earlier.id not in rewritten
    ] + triggered
