"""The loop of the leader's reconcilers: keys in, transactions out.

A key, such as a service's id, says where something may have to change. The reconciler compares the
state with what is wanted and writes one transaction. A write that failed is repeated by queueing
the key again: it doesn't matter which run does the work.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Hashable, Iterable
from typing import Any, ClassVar

from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Object
from skep.errors import Fatal, Retryable
from skep.manager.reconciler.index import Followed
from skep.manager.store.core.command import COMMAND_CHANGES_LIMIT, Change
from skep.manager.store.core.system import check_system_writes
from skep.manager.store.core.transaction import Transaction
from skep.manager.store.store import OutcomeUnknown, Store
from skep.runtime.actor import Actor, Mailbox, Overflow, all_done
from skep.runtime.backoff import backoff_delay
from skep.runtime.env import Env, Timer

log = logging.getLogger(__name__)

# One key per service at most; a cluster with more services than this is beyond what is promised.
KEYS_LIMIT = 100_000
RETRY_S = 0.1
FIRST_FAULT_S = 1.0
LONGEST_FAULT_S = 60.0
# Rows that one pass may write; see `task_weight`. The rest of a command is for the few other rows
# that a pass writes with its tasks.
CHANGES_LIMIT = COMMAND_CHANGES_LIMIT - 100
# How long keys are reconciled before everything else in the process has its turn.
LONGEST_BUSY_S = 0.01
# Decisions of one pass that are logged one by one.
LOGGED_LIMIT = 50


def key_queue(name: str) -> Mailbox[Hashable]:
    """A mailbox in which each key waits once."""
    return Mailbox(name, KEYS_LIMIT, Overflow.COALESCE, key=lambda hint: hint)


def log_first(logger: logging.Logger, lines: Iterable[str], count: int) -> None:
    """Log the first of `count` decisions. Thousands of lines would cost more than the decisions."""
    for line in itertools.islice(lines, LOGGED_LIMIT):
        logger.info("%s", line)
    if count > LOGGED_LIMIT:
        logger.info("and %d more like these", count - LOGGED_LIMIT)


class Reconciler(Actor[Hashable]):
    """An actor whose messages are keys. Subclasses define `all_keys`, `keys_for` and
    `reconcile`."""

    # The rows whose changes `keys_for` looks at.
    kinds: ClassVar[frozenset[type[Object]]]
    has_trigger: ClassVar[bool] = False
    # Keys that are reconciled at the same time, if so many wait. Their writes share a command.
    keys_at_once: ClassVar[int] = 1

    def __init__(self, env: Env, mailbox: Mailbox[Hashable], store: Store, term: int) -> None:
        super().__init__(env, mailbox)
        self.store = store
        self.term = term
        self._busy_s = 0.0
        self._faults: dict[Hashable, int] = {}
        self._timers: dict[Hashable, tuple[float, Timer]] = {}
        self.indexes: tuple[Followed[Any], ...] = ()
        self._unsubscribe: tuple[Callable[[], object], ...] = ()
        self._remove_trigger: Callable[[], object] = lambda: None

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """The keys that a change of a row of `kinds` may concern."""
        raise AssertionError("keys_for must be defined")

    def all_keys(self) -> tuple[Hashable, ...]:
        """Every key there is, to be reconciled when the actor starts."""
        raise AssertionError("all_keys must be defined")

    async def reconcile(self, key: Hashable) -> None:
        """Bring one key's state nearer to what is wanted."""
        raise AssertionError("reconcile must be defined")

    def trigger(self, tx: Transaction) -> None:
        """Continue what a command begins, in the same command. A pass does the same later, if this
        isn't possible. See `Store.add_trigger`."""

    async def started(self) -> None:
        """Queue every key, and from then on those that changes concern."""
        await self._build_indexes()
        self._unsubscribe = (self.store.subscribe(self._changed, self.kinds),)
        if self.indexes:
            self._unsubscribe += (self.store.subscribe(self._committed),)
        if self.has_trigger:
            self._remove_trigger = self.store.add_trigger(self._trigger, self.kinds, term=self.term)
        for key in self.all_keys():
            self.mailbox.send(key)

    async def stopped(self) -> None:
        """Stop following changes."""
        for unsubscribe in self._unsubscribe:
            unsubscribe()
        self._remove_trigger()
        for _, timer in self._timers.values():
            timer.cancel()

    async def handle(self, message: Hashable) -> None:
        """Reconcile a key, and others that wait."""
        await self._build_indexes()
        others = self.mailbox.take_waiting(self.keys_at_once - 1)
        if others:
            works = [self._handle(key) for key in (message, *others)]
            await all_done(self.env, f"{self.mailbox.name}/key", works)
        else:
            await self._handle(message)

    async def _handle(self, message: Hashable) -> None:
        """Reconcile a key, and again soon if the write failed.

        A key whose run fails by a fault of ours is put off, for longer each time: one service that
        can't be reconciled must not take the others down with it.
        """
        began = self.env.now()
        try:
            await self.reconcile(message)
        except (Retryable, OutcomeUnknown) as error:
            log.info("actor=%s key=%s retry why=%s", self.mailbox.name, message, error)
            self.requeue_after(message, RETRY_S)
        except Fatal:
            raise
        except Exception:
            self._faults[message] = self._faults.get(message, 0) + 1
            put_off_s = backoff_delay(self._faults[message] - 1, FIRST_FAULT_S, LONGEST_FAULT_S)
            log.exception(
                "actor=%s key=%s failed, again in %g s", self.mailbox.name, message, put_off_s
            )
            self.requeue_after(message, put_off_s)
        else:
            self._faults.pop(message, None)
        # A new leader has thousands of keys that need nothing, and must send heartbeats meanwhile.
        self._busy_s += self.env.now() - began
        if self._busy_s > LONGEST_BUSY_S:
            self._busy_s = 0.0
            await self.env.clock.sleep(0.0)

    async def update_if_due(self, write: Callable[[Transaction], object]) -> None:
        """Run a transaction, unless it would write nothing."""
        probe = Transaction(self.store.tables, self.store.wall_ns)
        write(probe)
        if not probe.is_empty:
            await self.store.update(write, term=self.term)

    def requeue_after(self, key: Hashable, delay_s: float) -> None:
        """Queue a key later. An earlier time that was set for it stands."""
        at = self.env.now() + max(delay_s, 0.0)
        if key in self._timers:
            known_at, timer = self._timers[key]
            if known_at <= at:
                return
            timer.cancel()
        self._timers[key] = (at, self.env.clock.call_at(at, lambda: self._due(key)))

    def _due(self, key: Hashable) -> None:
        self._timers.pop(key, None)
        self.mailbox.send(key)

    async def _build_indexes(self) -> None:
        """At first, and after a write has failed. Any other use would build them in one go."""
        for index in self.indexes:
            await index.build(lambda: self.env.clock.sleep(0.0))

    def _trigger(self, tx: Transaction) -> None:
        if all(index.is_built for index in self.indexes):
            self.trigger(tx)
            check_system_writes(tx)

    def _committed(self, changes: list[Change]) -> None:
        for index in self.indexes:
            if index.is_built:
                index.committed(len(changes))

    def _changed(self, changes: list[Change]) -> None:
        # Whatever a lost node ran comes first.
        keys: dict[Hashable, bool] = {}
        for change in changes:
            kind = type(change.row)
            if kind in self.kinds:
                for key in self.keys_for(change):
                    keys[key] = kind is Node or keys.get(key, False)
        for key, is_urgent in keys.items():
            self.mailbox.send(key, is_urgent=is_urgent)
