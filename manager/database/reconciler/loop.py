"""The control loop of the leader's reconcilers, which turns queued keys into transactions.

A key, such as a service ID, identifies something that may need to change. The reconciler compares
its actual and desired state and writes one transaction. A failed write is retried by requeuing the
key, since it does not matter which run does the work.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Hashable, Iterable
from typing import Any, ClassVar

from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Object
from skep.errors import Fatal, Retryable
from skep.manager.database.reconciler.index import LiveIndex
from skep.manager.database.store.core.command import COMMAND_CHANGES_LIMIT, Change
from skep.manager.database.store.core.system import check_system_writes
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import OutcomeUnknown, Store
from skep.runtime.actor import Actor, Mailbox, Overflow, run_concurrently
from skep.runtime.backoff import backoff_delay
from skep.runtime.env import Env, Timer

log = logging.getLogger(__name__)

# There is at most one key per service, and clusters with more services are not supported.
KEYS_LIMIT = 100_000
RETRY_S = 0.1
INITIAL_BACKOFF_S = 1.0
MAX_BACKOFF_S = 60.0
# Rows that one pass may write; see `task_weight`. The rest of the command is reserved for the few
# other rows that a pass writes along with its tasks.
CHANGES_LIMIT = COMMAND_CHANGES_LIMIT - 100
# How long to reconcile keys before yielding to the event loop.
MAX_BUSY_S = 0.01
# Maximum number of decisions that are logged individually per pass.
LOGGED_LIMIT = 50


def key_queue(name: str) -> Mailbox[Hashable]:
    """Return a mailbox that deduplicates queued keys."""
    return Mailbox(name, KEYS_LIMIT, Overflow.COALESCE, key=lambda key: key)


def log_first(logger: logging.Logger, lines: Iterable[str], count: int) -> None:
    """Log only the first few of `count` decisions, to limit the cost of logging."""
    for line in itertools.islice(lines, LOGGED_LIMIT):
        logger.info("%s", line)
    if count > LOGGED_LIMIT:
        logger.info("and %d more similar decisions", count - LOGGED_LIMIT)


class Reconciler(Actor[Hashable]):
    """An actor whose messages are keys to reconcile.

    Subclasses implement `all_keys`, `keys_for`, and `reconcile`.
    """

    # Row types whose changes are passed to `keys_for`.
    kinds: ClassVar[frozenset[type[Object]]]
    has_trigger: ClassVar[bool] = False
    # Maximum number of queued keys that are reconciled concurrently. Their writes share a command.
    max_concurrent_keys: ClassVar[int] = 1

    def __init__(self, env: Env, mailbox: Mailbox[Hashable], store: Store, term: int) -> None:
        super().__init__(env, mailbox)
        self.store = store
        self.term = term
        self._busy_s = 0.0
        self._failures: dict[Hashable, int] = {}
        self._timers: dict[Hashable, tuple[float, Timer]] = {}
        self.indexes: tuple[LiveIndex[Any], ...] = ()
        self._unsubscribe: tuple[Callable[[], object], ...] = ()
        self._remove_trigger: Callable[[], object] = lambda: None

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the keys that a change to a row of `kinds` may affect."""
        raise AssertionError("keys_for must be defined")

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return all keys, which are reconciled when the actor starts."""
        raise AssertionError("all_keys must be defined")

    async def reconcile(self, key: Hashable) -> None:
        """Move one key's actual state toward its desired state."""
        raise AssertionError("reconcile must be defined")

    def trigger(self, tx: Transaction) -> None:
        """Add follow-up writes to a pending command; see `Store.add_trigger`.

        If the writes cannot be added, a later pass makes them instead.
        """

    async def started(self) -> None:
        """Queue all keys, and subscribe to changes to queue the keys that they affect."""
        await self._build_indexes()
        self._unsubscribe = (self.store.subscribe(self._changed, self.kinds),)
        if self.indexes:
            self._unsubscribe += (self.store.subscribe(self._committed),)
        if self.has_trigger:
            self._remove_trigger = self.store.add_trigger(self._trigger, self.kinds, term=self.term)
        for key in self.all_keys():
            self.mailbox.send(key)

    async def stopped(self) -> None:
        """Unsubscribe from changes, and cancel all timers."""
        for unsubscribe in self._unsubscribe:
            unsubscribe()
        self._remove_trigger()
        for _, timer in self._timers.values():
            timer.cancel()

    async def handle(self, message: Hashable) -> None:
        """Reconcile a key, along with other queued keys up to the concurrency limit."""
        await self._build_indexes()
        more_keys = self.mailbox.take_waiting(self.max_concurrent_keys - 1)
        if more_keys:
            runs = [self._handle(key) for key in (message, *more_keys)]
            await run_concurrently(self.env, f"{self.mailbox.name}/key", runs)
        else:
            await self._handle(message)

    async def _handle(self, message: Hashable) -> None:
        """Reconcile a key, and requeue it if the write fails.

        A key that fails with an unexpected exception is retried with exponential backoff, so that
        one broken service cannot block the others.
        """
        started_at = self.env.now()
        try:
            await self.reconcile(message)
        except (Retryable, OutcomeUnknown) as error:
            log.info("actor=%s key=%s retry why=%s", self.mailbox.name, message, error)
            self.requeue_after(message, RETRY_S)
        except Fatal:
            raise
        except Exception:
            if not self.store.is_in_term(self.term):
                # The next leader's writes may contradict this one's uncommitted writes in an index.
                log.info("actor=%s key=%s abandoned why=term ended", self.mailbox.name, message)
                return
            self._failures[message] = self._failures.get(message, 0) + 1
            backoff_s = backoff_delay(self._failures[message] - 1, INITIAL_BACKOFF_S, MAX_BACKOFF_S)
            log.exception(
                "actor=%s key=%s failed, retrying in %g s", self.mailbox.name, message, backoff_s
            )
            self.requeue_after(message, backoff_s)
        else:
            self._failures.pop(message, None)
        # A new leader has thousands of keys that need no work, and must keep sending heartbeats.
        self._busy_s += self.env.now() - started_at
        if self._busy_s > MAX_BUSY_S:
            self._busy_s = 0.0
            await self.env.clock.sleep(0.0)

    async def update_if_due(self, write: Callable[[Transaction], object]) -> None:
        """Run a transaction, unless it would write nothing.

        Raises:
            Retryable: The store's clock moved backward, so the write is no longer due. This can
                happen if this machine's clock is behind, and nothing else would trigger a retry.
        """
        probe = Transaction(self.store.tables, self.store.wall_ns)
        write(probe)

        def is_early(tx: Transaction) -> bool:
            write(tx)
            return tx.is_empty and tx.now_ns < probe.now_ns

        if not probe.is_empty and await self.store.update(is_early, term=self.term):
            raise Retryable("the clock moved backward after the write became due")

    def requeue_after(self, key: Hashable, delay_s: float) -> None:
        """Queue a key after a delay, unless it is already scheduled for an earlier time."""
        due_at = self.env.now() + max(delay_s, 0.0)
        if key in self._timers:
            scheduled_at, timer = self._timers[key]
            if scheduled_at <= due_at:
                return
            timer.cancel()
        self._timers[key] = (due_at, self.env.clock.call_at(due_at, lambda: self._on_timer(key)))

    def _on_timer(self, key: Hashable) -> None:
        self._timers.pop(key, None)
        self.mailbox.send(key)

    async def _build_indexes(self) -> None:
        """Build any unbuilt indexes in batches, to avoid blocking the event loop later."""
        for index in self.indexes:
            await index.build(lambda: self.env.clock.sleep(0.0))

    def _trigger(self, tx: Transaction) -> None:
        if all(index.is_built for index in self.indexes):
            self.trigger(tx)
            check_system_writes(tx)

    def _committed(self, changes: list[Change]) -> None:
        for index in self.indexes:
            if index.is_built:
                index.on_commit(len(changes))

    def _changed(self, changes: list[Change]) -> None:
        # Keys affected by a node change go first, to replace a lost node's tasks quickly.
        keys: dict[Hashable, bool] = {}
        for change in changes:
            kind = type(change.row)
            if kind in self.kinds:
                for key in self.keys_for(change):
                    keys[key] = kind is Node or keys.get(key, False)
        for key, is_urgent in keys.items():
            self.mailbox.send(key, urgent=is_urgent)
