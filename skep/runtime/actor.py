"""Actors: components that handle one message at a time from a bounded mailbox.

A `Mailbox` outlives its `Actor`, so a restart neither loses queued messages nor repeats earlier
ones. `skep.runtime.supervisor` restarts actors.

A message counts as handled even if its handler raised an exception. It is not redelivered, because
it may have been partly processed. The restarted actor resumes from the state in the store.
"""

from __future__ import annotations

import asyncio
import enum
from collections import OrderedDict, deque
from collections.abc import Callable, Coroutine, Hashable, Iterable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from skep.errors import Retryable
from skep.runtime.env import Env

M = TypeVar("M")
T = TypeVar("T")

# Enough for a burst from 1,000 nodes. A higher limit would only hide a slow actor.
DEFAULT_INBOX_LIMIT = 4096


class InboxFull(Retryable):
    """The mailbox is full; try again later."""


class Overflow(enum.Enum):
    """The overflow policy of a full mailbox."""

    REFUSE = "refuse"  # `send` raises InboxFull
    WAIT = "wait"  # `put` waits for space; `send` raises InboxFull
    COALESCE = "coalesce"  # replaces a queued message with the same key, so repeats cannot
    # overflow the mailbox; new keys beyond the limit are rejected


class Mailbox(Generic[M]):
    """A bounded message queue.

    With COALESCE, a new message replaces the queued message with the same `key` and keeps its
    position. Urgent messages are delivered first.
    """

    def __init__(
        self,
        name: str,
        limit: int = DEFAULT_INBOX_LIMIT,
        overflow: Overflow = Overflow.REFUSE,
        key: Callable[[M], Hashable] | None = None,
    ) -> None:
        assert limit > 0
        assert (key is not None) == (overflow is Overflow.COALESCE)
        self.name = name
        self.limit = limit
        self._overflow = overflow
        self._key = key
        self._queue: OrderedDict[Hashable, M] = OrderedDict()
        self._urgent: OrderedDict[Hashable, M] = OrderedDict()
        self._serial = 0
        self._getters: deque[asyncio.Future[None]] = deque()
        self._putters: deque[asyncio.Future[None]] = deque()
        self.max_depth = 0

    def __len__(self) -> int:
        return len(self._queue) + len(self._urgent)

    def send(self, message: M, *, urgent: bool = False) -> None:
        """Enqueue a message without waiting. Raise InboxFull if the mailbox is full."""
        key = self._key_of(message)
        is_queued = key in self._queue or key in self._urgent
        if not is_queued and len(self) >= self.limit:
            raise InboxFull(f"{self.name}: mailbox is full ({self.limit} messages)")
        if urgent or key in self._urgent:
            self._queue.pop(key, None)
            self._urgent[key] = message
        else:
            self._queue[key] = message
        self.max_depth = max(self.max_depth, len(self))
        _wake_one(self._getters)

    async def put(self, message: M) -> None:
        """Enqueue a message, waiting for space if necessary. Requires the WAIT policy."""
        assert self._overflow is Overflow.WAIT, self.name
        while len(self) >= self.limit:
            await self._wait_in(self._putters)
        self.send(message)

    async def take(self) -> M:
        """Wait for a message and dequeue it. Cancellation does not lose a message."""
        while not len(self):
            await self._wait_in(self._getters)
        return self._take_first()

    def take_waiting(self, limit: int) -> list[M]:
        """Dequeue up to `limit` messages without waiting, oldest first."""
        return [self._take_first() for _ in range(min(limit, len(self)))]

    def _take_first(self) -> M:
        _, message = (self._urgent or self._queue).popitem(last=False)
        _wake_one(self._putters)
        return message

    def _key_of(self, message: M) -> Hashable:
        if self._key is not None:
            return self._key(message)
        self._serial += 1
        return self._serial

    async def _wait_in(self, queue: deque[asyncio.Future[None]]) -> None:
        future: asyncio.Future[None] = asyncio.Future()
        queue.append(future)
        try:
            await future
        except asyncio.CancelledError:
            if future in queue:
                queue.remove(future)
            elif not future.cancelled():
                # This waiter was already woken, so pass the wakeup on to the next one.
                _wake_one(queue)
            raise


def _wake_one(queue: deque[asyncio.Future[None]]) -> None:
    while queue:
        future = queue.popleft()
        if not future.done():
            future.set_result(None)
            return


async def run_concurrently(
    env: Env, name: str, coroutines: Iterable[Coroutine[Any, Any, None]]
) -> None:
    """Run coroutines concurrently. If one fails, cancel the rest and raise its error."""
    tasks = [env.spawn(name, coroutine) for coroutine in coroutines]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()


class Reply(Generic[T]):
    """The reply to a message. Only the first result or error is recorded."""

    def __init__(self) -> None:
        self._future: asyncio.Future[T] = asyncio.Future()

    def set(self, result: T) -> None:
        """Complete the reply with a result."""
        if not self._future.done():
            self._future.set_result(result)

    def fail(self, error: BaseException) -> None:
        """Complete the reply with an error."""
        if not self._future.done():
            self._future.set_exception(error)

    async def wait(self) -> T:
        """Wait for the reply and return its result or raise its error."""
        return await self._future


@dataclass
class ActorStats:
    """An actor's counters, for metrics."""

    handled: int = 0
    restarts: int = 0


class Actor(Generic[M]):
    """A component that handles one message at a time. Subclasses implement `handle`.

    An exception in `handle` stops the actor, and its supervisor restarts it.
    """

    def __init__(self, env: Env, mailbox: Mailbox[M]) -> None:
        self.env = env
        self.mailbox = mailbox
        self.stats = ActorStats()

    async def started(self) -> None:
        """Load state from the store. Called before the first message."""

    async def stopped(self) -> None:
        """Cancel timers and release resources. Called on exit, even after an error."""

    async def handle(self, message: M) -> None:
        """Handle one message."""
        raise AssertionError("subclasses must implement handle()")

    async def run(self) -> None:
        """Handle messages until canceled."""
        try:
            await self.started()
            while True:
                message = await self.mailbox.take()
                await self.env.turn()
                self.stats.handled += 1
                await self.handle(message)
        finally:
            await self.stopped()
