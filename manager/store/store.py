"""The database of a manager: one writer, many readers.

`update(fn)` runs `fn` in a transaction over the current state and commits what it wrote. Functions
that wait at the same time run one after the other, each over what the previous ones wrote, and
become one Raft command. So many callers share one disk sync, and each sees the newest state.

The leader's components may add triggers, which continue in the same command what it begins. A new
task therefore has its addresses and its node when it is first written, not two commands later.

Readers use `tables` directly: nothing changes between two awaits. Subscribers are called with the
changes of each commit when it is applied, in order.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from skep.domain.base import SECOND_NS
from skep.domain.rows.objects import Object, Task
from skep.errors import CallError, Code, Fatal, Rejected, Retryable
from skep.manager.raft.core.model import NotLeader, ProposalUnknown
from skep.manager.raft.node import RaftNode
from skep.manager.store.core.command import (
    Change,
    Database,
    WireChange,
    encode_command,
    is_too_big,
    wire_size,
)
from skep.manager.store.core.snapshot import Loader, pieces
from skep.manager.store.core.system import check_system_writes
from skep.manager.store.core.tables import KINDS, Tables
from skep.manager.store.core.transaction import Transaction
from skep.manager.store.core.window import ChangeWindow
from skep.runtime.env import Env

log = logging.getLogger(__name__)

T = TypeVar("T")

Trigger = Callable[[Transaction], object]
"""Writes what follows from the earlier writes of a command (`Transaction.base_writes`)."""

_Subscriber = tuple[Callable[[list[Change]], None], frozenset[type[Object]] | None]

_TASK = KINDS[Task]

# Urgent writes that may queue; more would only take longer.
WRITERS_LIMIT = 1024
COMMIT_DEADLINE_S = 5.0
# A commit takes as much processor time as several calls, so many should share it: that gives a
# quarter more calls a second, with 16 clients as with 256. A call takes a few turns of the loop to
# arrive.
GATHER_S = 0.005
QUIET_TURNS = 3
# Nothing else happens while functions run, heartbeats included. Further ones wait for the next
# command.
RUN_LIMIT_S = 0.1
# If a command had so many writes that can wait, and only such are left, the next one waits for some
# times as long as it took: the busier the manager, the more of them share one.
MANY = 8
WAIT_FACTOR = 4
WAIT_LIMIT_S = 0.5


class NotLeading(Retryable):
    """This manager doesn't lead, or no longer in the caller's term."""


class WriterQueueFull(Retryable):
    """Too many writers wait; try again in a moment."""


class Unsettled(Retryable):
    """Nothing was done: the outcome of an earlier write isn't known yet."""


class OutcomeUnknown(CallError):
    """The write may or may not have been committed; a retry needs the same request id."""

    def __init__(self, message: str) -> None:
        super().__init__(Code.UNKNOWN, message)


@dataclass(slots=True)
class _Write(Generic[T]):
    """A function that writes, its caller, and what that gets once it is certain."""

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
    """The database of one manager, and its state machine for Raft."""

    def __init__(self, env: Env) -> None:
        self._env = env
        self._database = Database()
        self._raft: RaftNode | None = None
        # Those that can wait are deferred: all others come first.
        self._urgent: deque[_Write[Any]] = deque()
        self._deferred: deque[_Write[Any]] = deque()
        self._is_writing = False
        # Whether the last command had several urgent writes, and whether it pays to wait for more.
        self._is_shared = self._should_wait = False
        # Until when deferred writes wait if no other comes.
        self._wait_until: float = env.now()
        self._unsettled_term: int | None = None
        self._stamped_at = env.now()
        self._subscribers: dict[int, _Subscriber] = {}
        self._next_subscriber = 0
        self._triggers: dict[Trigger, tuple[int, frozenset[type[Object]]]] = {}
        self.window = ChangeWindow()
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
    def has_caught_up(self) -> bool:
        """Whether `tables` have all that was committed before the present leader's term."""
        return self._raft is not None and self._raft.has_caught_up

    @property
    def wall_ns(self) -> int:
        """The wall time, but never before the newest stamp in the database.

        If this machine's clock is behind that stamp, time goes on from there: otherwise all delays
        would last until the clock has caught up.
        """
        since_ns = int((self._env.now() - self._stamped_at) * SECOND_NS)
        return max(self._env.wall(), self._database.wall_ns + since_ns)

    def attach(self, raft: RaftNode) -> None:
        """Set the Raft node that replicates this store."""
        self._raft = raft

    # ------------------------------------------------------------------- the state machine

    def apply(self, index: int, command: bytes) -> object:
        """Apply a committed command."""
        changes = self._database.apply(index, command)
        self._stamped_at = self._env.now()
        self.window.add(index, changes)
        kinds = {type(change.row) for change in changes}
        for callback, wanted in tuple(self._subscribers.values()):
            if wanted is None or not wanted.isdisjoint(kinds):
                callback(changes)
        return index

    def snapshot(self) -> Iterator[bytes]:
        """The whole state in pieces; see `pieces`."""
        return pieces(self._database)

    def loading(self) -> Loader:
        """Begin to load a snapshot, which replaces the state when it is finished."""
        return Loader(self._replace)

    def _replace(self, database: Database) -> None:
        self._database = database
        self._stamped_at = self._env.now()
        self.window.reset(database.version)
        self.on_restored()
        for callback, _ in tuple(self._subscribers.values()):
            callback([])

    # -------------------------------------------------------------------------- for readers

    def subscribe(
        self, callback: Callable[[list[Change]], None], kinds: Iterable[type[Object]] | None = None
    ) -> Callable[[], None]:
        """Call `callback` with the changes of each commit, or only of those that change a row of
        `kinds`. It is also called, with no changes, when a snapshot has replaced all rows. Returns
        a function that ends that."""
        number = self._next_subscriber
        self._next_subscriber += 1
        self._subscribers[number] = callback, None if kinds is None else frozenset(kinds)
        return lambda: self._subscribers.pop(number, None) and None

    async def read_barrier(self, deadline_s: float) -> None:
        """Wait until `tables` have every write that was acknowledged before the call."""
        assert self._raft is not None
        await self._raft.read_index(deadline_s=deadline_s)

    # -------------------------------------------------------------------------- for writers

    async def update(
        self, fn: Callable[[Transaction], T], *, term: int | None = None, can_wait: bool = False
    ) -> T:
        """Run `fn` in a transaction, commit what it wrote, and return what it returned.

        `fn` must be a pure function of the transaction. What it raises is raised here, and nothing
        is written. With `term`, the write is refused in any other term, so that an actor of a
        deposed leader can't write later. With `can_wait`, it may be held back for a moment to share
        a command with others. Raises NotLeading, WriterQueueFull, OutcomeUnknown.
        """
        if len(self._urgent) >= WRITERS_LIMIT and not can_wait:
            raise WriterQueueFull(f"{WRITERS_LIMIT} writes are waiting; try again in a moment")
        done: asyncio.Future[T] = asyncio.Future()
        (self._deferred if can_wait else self._urgent).append(_Write(fn, term, can_wait, done))
        if self._urgent or len(self._deferred) == 1:
            self._write_when_due()
        return await done

    def add_trigger(
        self, trigger: Trigger, kinds: Iterable[type[Object]], *, term: int
    ) -> Callable[[], None]:
        """Run a function at the end of each command of this term that writes a row of `kinds`;
        returns a function that ends it.

        Its writes are left out if they don't fit, or if it fails. Its owner must then make them
        later.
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
                began = self._env.now()
                await self._write_some()
                ended = self._env.now()
                wait_s = min(WAIT_FACTOR * (ended - began), WAIT_LIMIT_S)
                self._wait_until = ended + wait_s if self._should_wait else ended
        except asyncio.CancelledError:
            self._fail_waiting(Unsettled("this manager is stopping"))
            raise
        except Exception as error:
            self._fail_waiting(Fatal(f"the store's writer died: {error}"))
            raise
        finally:
            self._is_writing = False
            self._write_when_due()

    async def _gather(self) -> None:
        """If there are several writers, wait for those whose calls are just arriving."""
        if not self._is_shared:
            return
        until, quiet = self._env.now() + GATHER_S, 0
        while quiet < QUIET_TURNS and self._env.now() < until:
            waiting = self._waiting
            await self._env.clock.sleep(0)
            quiet = quiet + 1 if self._waiting == waiting else 0

    async def _settle(self) -> None:
        """After a write with an unknown outcome, commit an empty command.

        The next write must run over a state that has the earlier one, or never will. In a new term
        that is certain: its leader has applied all that came before.
        """
        assert self._raft is not None
        term = self._raft.term
        if self._unsettled_term != term or not self._raft.is_leader:
            self._unsettled_term = None
            return
        try:
            empty = encode_command(self._next_stamp(), [])
            await self._raft.propose(empty, term=term, deadline_s=COMMIT_DEADLINE_S)
        except Retryable as error:
            self._fail_waiting(Unsettled(f"an earlier write is still under way: {error}"))
            return
        self._unsettled_term = None

    def _next_stamp(self) -> int:
        """Strictly growing, so that creation times show the order of commits."""
        return max(self.wall_ns, self._database.wall_ns + 1)

    async def _write_some(self) -> None:
        """Run waiting functions until the command is full, and commit it."""
        assert self._raft is not None
        term = self._raft.term
        batch: list[_Write[Any]] = []
        changes: list[WireChange] = []
        size, is_full = 0, False
        now_ns = self._next_stamp()
        outer = Transaction(self._database.tables, now_ns)
        terms = (None, term) if self._raft.is_leader else ()
        until = self._env.now() + RUN_LIMIT_S
        while self._waiting and (self._env.now() < until or not batch):
            write = (self._urgent or self._deferred)[0]
            if write.term not in terms:
                self._take().fail(NotLeading("this manager doesn't lead (any more)"))
                continue
            inner = Transaction(outer, now_ns)
            try:
                write.result = write.fn(inner)
                if write.term is not None:
                    check_system_writes(inner)
                added = inner.changes()
                added_size = sum(map(wire_size, added))
                if is_too_big(len(added), added_size):
                    raise Rejected("the change is too big for one command; split it")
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
        self._should_wait = not is_full and can_wait >= MANY
        if changes:
            changes = self._run_triggers(outer, changes, term)
        if batch:
            await self._commit(batch, encode_command(now_ns, changes) if changes else None, term)

    def _run_triggers(
        self, outer: Transaction, changes: list[WireChange], term: int
    ) -> list[WireChange]:
        """The changes with those of all triggers, if all fit."""
        later = Transaction(outer, outer.now_ns)
        for trigger, (its_term, kinds) in tuple(self._triggers.items()):
            if its_term == term and not (kinds.isdisjoint(outer.kinds) and later.is_empty):
                inner = Transaction(later, outer.now_ns)
                try:
                    trigger(inner)
                except Exception:
                    log.exception("trigger=%s failed", trigger)
                    continue
                later.merge(inner)
        if later.is_empty:
            return changes
        extended = _with_later(changes, later.changes())
        size = sum(map(wire_size, extended))
        return changes if is_too_big(len(extended), size) else extended

    async def _commit(self, batch: list[_Write[Any]], command: bytes | None, term: int) -> None:
        """Commit a batch, and answer its callers, also those whose functions raised an error.

        An error, too, is certain only then: its reason may be a write of the same batch, or a state
        that another leader has changed by now.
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
            failure = _outcome(error)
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


def _outcome(error: Exception) -> Exception:
    """The store's error for one of Raft's."""
    match error:
        case ProposalUnknown():
            return OutcomeUnknown(f"the write may or may not have happened: {error}")
        case NotLeader():
            return NotLeading(str(error))
    return error


def _with_later(changes: list[WireChange], later: list[WireChange]) -> list[WireChange]:
    """Both, without tasks that are written again."""
    again = {change.id for change in later if change.kind == _TASK}
    return [each for each in changes if each.kind != _TASK or each.id not in again] + later
