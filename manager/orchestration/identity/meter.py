"""Accounting of the event loop time that limited users consume on a manager.

Every entry point (gRPC, the Docker API, and the web UI) runs its handlers through `charge`, which
times each step of the coroutine. Handlers therefore need no accounting code.

A user who is over budget ("in debt") is throttled before a request starts and wherever a handler
calls `Meter.wait`. The meter never pauses a handler elsewhere, because the handler might hold a
lock that other users need. Workers are charged in the same way for unary calls, but not for
streams, because a session must never be delayed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import types
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator
from typing import Any, TypeVar

from skep.domain.identity import Caller, Role, current_caller
from skep.domain.messages.calls import METHOD as CALLS
from skep.errors import BudgetExceeded, CallError, Code
from skep.manager.orchestration.identity.permissions import check_request
from skep.runtime.env import CONCURRENT_RESPONSES, CallHandler, Env, Meter, Stream, StreamHandler

log = logging.getLogger(__name__)

T = TypeVar("T")

# A user gets one fifth of the time and can accumulate its share of BURST_S. It can spend all of
# that in one event loop iteration, so the burst must stay well below Raft's election timeout.
TIME_FACTOR = 5
BURST_S = 0.5
# Half of Raft's shortest election timeout.
TIME_LIMIT_S = 0.25
# After a long step, all limited users pause, so that heartbeats are sent before the next one.
LONG_STEP_S = 0.05
PAUSE_S = 0.05
# Receiving and decrypting a request happens before any handler runs, so it is charged by size.
RECEIVE_S_PER_MIB = 0.005
# Total size of one user's pending requests. Small requests count as REQUEST_MINIMUM_BYTES.
PENDING_LIMIT_BYTES = 32 * 1024**2
REQUEST_MINIMUM_BYTES = 32 * 1024
# Total size of one user's unread responses. Responses below the minimum are always sent.
UNSENT_LIMIT_BYTES = 32 * 1024**2
# By this time the client has given up, and the request must not take effect much later.
WAIT_LIMIT_S = 8.0


def limited_name(caller: Caller | None) -> str:
    """Return the name of a deployer or viewer, or "" for any other caller."""
    return caller.identity.name if caller is not None and caller.identity.role.is_limited else ""


class UserMeter(Meter):
    """The per-user time and memory accounts of one manager."""

    def __init__(self, env: Env) -> None:
        self._env = env
        self._debt_ends_at: dict[str, float] = {}
        self._pause_ends_at = 0.0
        self._pending_bytes: Counter[str] = Counter()
        self._unsent_bytes: Counter[str] = Counter()
        self._queues: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._children: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._builders: dict[tuple[str, str], asyncio.Semaphore] = {}
        self._is_timing = False

    def meter_call(self, handler: CallHandler) -> CallHandler:
        """Wrap a handler so that its run time is charged to the caller."""
        return lambda request: self.charge(handler(request), len(request))

    def meter_stream(self, method: str, handler: StreamHandler) -> StreamHandler:
        """Wrap a stream handler to meter its run time and enforce message size limits."""

        async def serve(stream: Stream) -> None:
            if limited_name(current_caller.get()):
                stream = _MeteredStream(stream, method, self)
            await self.charge(handler(stream))

        return serve

    async def charge(self, work: Awaitable[T], size: int | None = None) -> T:
        """Await `work` and charge the current caller for its time. Implements `Meter.charge`."""
        caller = current_caller.get()
        is_worker_call = size is not None and caller and caller.identity.role is Role.WORKER
        # Usernames cannot contain spaces, so this cannot collide with one.
        user = f"node {caller.identity.name}" if caller and is_worker_call else limited_name(caller)
        # A call that a handler makes within its own step is already being timed.
        if not user or self._is_timing:
            return await work
        with contextlib.closing(work.__await__()) as steps, self._hold_request(user, size):
            if is_worker_call:
                await self._wait_for_debt(user)
            else:
                await (self.wait_indefinitely() if size is None else self.wait())
            return await self._time_steps(user, steps)

    async def _wait_for_debt(self, account: str) -> None:
        """Wait until an account is back within its budget.

        Pauses caused by other accounts are ignored, so that users cannot delay workers.
        """
        while (delay_s := self._debt_ends_at.get(account, -math.inf) - self._env.now()) > 0:
            await self._env.clock.sleep(delay_s)

    async def wait(self) -> None:
        """Wait until the current caller is back within budget. Implements `Meter.wait`."""
        user = limited_name(current_caller.get())
        if self._delay_s(user) > 0:
            try:
                await self._env.clock.within(WAIT_LIMIT_S, self.wait_indefinitely())
            except TimeoutError:
                raise _exhausted(f"{user} is using more than 20% of this manager's time") from None

    async def wait_indefinitely(self) -> None:
        """Like `wait`, but without a timeout. Used for streams."""
        user = limited_name(current_caller.get())
        if self._delay_s(user) > 0:
            # Only the first waiter has a timer, regardless of how many requests are queued.
            async with self._queues[user]:
                while (delay_s := self._delay_s(user)) > 0:
                    await self._env.clock.sleep(delay_s)

    @contextlib.asynccontextmanager
    async def build_response(
        self, queue: str, limit: int = CONCURRENT_RESPONSES
    ) -> AsyncIterator[None]:
        """Limit the large responses in progress. Implements `Meter.build_response`."""
        user = limited_name(current_caller.get())
        if not user:
            yield
            return
        builders = self._builders.setdefault((user, queue), asyncio.Semaphore(limit))
        try:
            await self._env.clock.within(WAIT_LIMIT_S, builders.acquire())
        except TimeoutError:
            raise _exhausted(f"{user} has too many {queue} in progress on this manager") from None
        try:
            await self.wait()
            if self._unsent_bytes[user] >= UNSENT_LIMIT_BYTES:
                raise _exhausted(f"{user} has too many unread responses on this manager")
            yield
        finally:
            builders.release()

    def hold_response(self, size: int) -> Callable[[], None] | None:
        """Account for an unread response. Implements `Meter.hold_response`."""
        user = limited_name(current_caller.get())
        if not user or size < REQUEST_MINIMUM_BYTES:
            return None
        if self._unsent_bytes[user] >= UNSENT_LIMIT_BYTES:
            raise CallError(Code.UNKNOWN, f"{user} has too many unread responses on this manager")
        self._unsent_bytes[user] += size
        return lambda: self._unsent_bytes.subtract({user: size})

    def run_limited(self, function: Callable[[], T]) -> T:
        """Call `function` under the current caller's time limit. Implements `Meter.run_limited`."""
        return self.run_limited_for(current_caller.get(), function)

    def run_limited_for(self, caller: Caller | None, function: Callable[[], T]) -> T:
        """Call `function` under `caller`'s time limit, from outside the caller's task."""
        if not limited_name(caller):
            return function()
        try:
            return self._env.sandbox.run_limited(TIME_LIMIT_S, function)
        except BudgetExceeded as error:
            raise BudgetExceeded(
                f"the request {error}, which is the limit for deployers and viewers; nothing was "
                "changed. Split it into smaller stacks or services, or ask an admin to send it"
            ) from None

    async def run_isolated(self, function: Callable[..., T], *arguments: object) -> T:
        """Call `function` in the sandbox. Implements `Meter.run_isolated`."""
        # Each user has at most one job in the sandbox's queue, so that users take turns.
        async with self._children[limited_name(current_caller.get())]:
            return await self._env.sandbox.run_isolated(function, *arguments)

    def must_wait(self, caller: Caller | None) -> bool:
        """Return whether a caller has gone over budget since its last `wait`.

        Requests that are queued elsewhere, such as transactions, check this when they are dequeued.
        """
        user = limited_name(caller)
        is_paused = bool(user) and self._env.now() < self._pause_ends_at
        return is_paused or self._delay_s(user) > TIME_FACTOR * LONG_STEP_S

    def time(self, caller: Caller | None) -> contextlib.AbstractContextManager[None]:
        """Charge a caller for a block that runs in another task, such as a transaction."""
        user = limited_name(caller)
        return self._time(user) if user else contextlib.nullcontext()

    def charge_time(self, caller: Caller | None, work_s: float) -> None:
        """Charge a caller for work that another thread has done."""
        if user := limited_name(caller):
            self._add_debt(user, work_s)

    def _delay_s(self, user: str) -> float:
        if not user:
            return 0.0
        return max(self._debt_ends_at.get(user, 0.0), self._pause_ends_at) - self._env.now()

    @contextlib.contextmanager
    def _hold_request(self, user: str, size: int | None) -> Iterator[None]:
        weight = 0 if size is None else max(size, REQUEST_MINIMUM_BYTES)
        if self._pending_bytes[user] + weight > PENDING_LIMIT_BYTES:
            raise _exhausted(f"{user} has too many pending requests on this manager")
        self._pending_bytes[user] += weight
        self._add_debt(user, RECEIVE_S_PER_MIB * (size or 0) / 1024**2)
        try:
            yield
        finally:
            self._pending_bytes[user] -= weight

    @contextlib.contextmanager
    def _time(self, user: str) -> Iterator[None]:
        started_at, self._is_timing = self._env.now(), True
        try:
            yield
        finally:
            now, self._is_timing = self._env.now(), False
            self._add_debt(user, now - started_at)
            if now - started_at > LONG_STEP_S:
                self._pause_ends_at = now + PAUSE_S
            if now - started_at > TIME_LIMIT_S:
                log.warning("user=%s blocked the event loop for %.2f s", user, now - started_at)

    def _add_debt(self, user: str, work_s: float) -> None:
        debt_ends_at = max(self._debt_ends_at.get(user, 0.0), self._env.now() - BURST_S)
        self._debt_ends_at[user] = debt_ends_at + TIME_FACTOR * work_s

    @types.coroutine
    def _time_steps(self, user: str, work: Generator[Any, Any, T]) -> Generator[Any, Any, T]:
        """Delegate to `work` like `yield from` (PEP 380), timing each step."""
        resume: Callable[[Any], Any] = work.send
        value: Any = None
        while True:
            try:
                with self._time(user):
                    awaited = resume(value)
            except StopIteration as finished:
                return finished.value  # type: ignore[no-any-return]
            try:
                resume, value = work.send, (yield awaited)
            except GeneratorExit:
                raise
            except BaseException as error:
                resume, value = work.throw, error


def _exhausted(problem: str) -> CallError:
    details = {"retry-after-ms": "1000"}
    return CallError(Code.RESOURCE_EXHAUSTED, f"{problem}; try again later", details)


class _MeteredStream:
    """A limited user's stream, which is throttled while the user is over budget."""

    def __init__(self, stream: Stream, method: str, meter: UserMeter) -> None:
        self.peer, self.certificate = stream.peer, stream.certificate
        self._stream = stream
        self._method = method
        self._meter = meter

    async def send(self, frame: bytes) -> None:
        # The responses to pipelined calls are held from the time they are built.
        with self._meter.hold_frame(0 if self._method == CALLS else len(frame)):
            await self._stream.send(frame)
        await self._meter.wait_indefinitely()

    async def receive(self) -> bytes | None:
        frame = await self._stream.receive()
        if frame is not None:
            await self._meter.wait_indefinitely()
            check_request(self._method, frame)
        return frame

    async def close(self) -> None:
        await self._stream.close()
