"""A background event loop on which `skep.client.sync` runs the async client.

To avoid deadlocks, the loop's thread never runs user code. Callbacks run in the calling thread, so
they can use the client.
"""

from __future__ import annotations

import asyncio
import collections
import concurrent.futures
import contextlib
import enum
import functools
import os
import threading
import weakref
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Generator
from typing import Any, Generic, TypeVar

N = TypeVar("N")
R = TypeVar("R")
T = TypeVar("T")

# Number of items to prefetch. Beyond that, a slow reader applies backpressure to the stream.
PREFETCH_LIMIT = 64

# Canceled calls finish within milliseconds. A stuck call must not block process exit.
CLOSE_LIMIT_S = 5.0

# Maximum delay before a wait notices a Ctrl-C that did not interrupt it.
INTERRUPT_POLL_S = 1.0

CloseHook = Callable[[], Awaitable[None]]


class _Phase(enum.Enum):
    OPEN = "open"
    CLOSED = "closed"
    # During interpreter shutdown, daemon threads no longer receive results.
    EXITING = "exiting"


class _Shared:
    """State shared by the thread and its owner. It holds no reference to the owner."""

    def __init__(self, on_close: CloseHook) -> None:
        self.loop = asyncio.new_event_loop()
        self.loop.set_exception_handler(_handle_loop_error)
        self.on_close = on_close
        self.closing = asyncio.Event()
        self.phase = _Phase.OPEN
        self.pid = os.getpid()
        # Keeps the loop open between checking the phase and scheduling work. The lock is reentrant
        # because the garbage collector can close an iterator at any point, even in a thread that
        # holds it.
        self.lock = threading.RLock()
        self.thread = threading.Thread(target=_serve, args=(self,), name="skep-client", daemon=True)


class _Call(Generic[T]):
    """A coroutine that is created in one thread and runs in the loop's thread.

    It can be canceled even before it is scheduled, because Ctrl-C can arrive at any point.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self.future: concurrent.futures.Future[T] = concurrent.futures.Future()
        self._coroutine = coroutine
        self._task: asyncio.Task[T] | None = None

    def start(self) -> None:
        """Start the coroutine. Must be called in the loop's thread."""
        self._task = asyncio.get_running_loop().create_task(self._coroutine)
        self._task.add_done_callback(self._finish)

    def cancel(self) -> None:
        """Cancel the coroutine. Must be called in the loop's thread, or before it is scheduled."""
        if self._task is None:
            self._coroutine.close()
        else:
            self._task.cancel()

    def _finish(self, task: asyncio.Task[T]) -> None:
        if task.cancelled():
            self.future.cancel()
        elif (error := task.exception()) is not None:
            self.future.set_exception(error)
        else:
            self.future.set_result(task.result())


class LoopThread:
    """An event loop thread that runs coroutines on behalf of other threads.

    `on_close` is awaited at shutdown, after all other tasks have finished.
    """

    def __init__(self, on_close: CloseHook) -> None:
        self._shared = _Shared(on_close)
        self._shared.thread.start()
        self._finalizer = weakref.finalize(self, _abandon, self._shared)

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine and return its result. KeyboardInterrupt cancels it.

        Raises:
            RuntimeError: The loop is closed, or the process has forked.
        """
        call = _Call(coroutine)
        done = threading.Event()
        call.future.add_done_callback(lambda _: done.set())
        try:
            self._schedule(call)
            _wait(done)
            return call.future.result()
        except concurrent.futures.CancelledError:
            raise self._closed_error() from None
        finally:
            self._release(call)

    def run_with_callback(
        self,
        start: Callable[[Callable[[N], Awaitable[R]]], Coroutine[Any, Any, T]],
        callback: Callable[[N], R],
    ) -> T:
        """Run the coroutine that `start` creates and return its result.

        `start` receives an async function that runs `callback` in the calling thread. An exception
        in `callback` cancels the coroutine.

        Raises:
            RuntimeError: The loop is closed, or the process has forked.
        """
        pending: collections.deque[tuple[N, asyncio.Future[R]]] = collections.deque()
        changed = threading.Event()

        async def invoke(item: N) -> R:
            future: asyncio.Future[R] = asyncio.get_running_loop().create_future()
            pending.append((item, future))
            changed.set()
            return await future

        with contextlib.closing(self._drain(_Call(start(invoke)), pending, changed)) as requests:
            while True:
                try:
                    item, reply = next(requests)
                except StopIteration as end:
                    result: T = end.value
                    return result
                self._call_soon(functools.partial(reply.set_result, callback(item)))

    def iterate(self, source: AsyncIterator[N]) -> Generator[N, None, None]:
        """Yield the items of `source`, prefetching a few after the first `next` call.

        Closing the generator, for example by leaving a `for` loop, closes the source.

        Raises:
            RuntimeError: The loop is closed, or the process has forked.
        """
        items: collections.deque[N] = collections.deque()
        changed = threading.Event()
        capacity = asyncio.Semaphore(PREFETCH_LIMIT)

        async def pump() -> None:
            try:
                async for item in source:
                    await capacity.acquire()
                    items.append(item)
                    changed.set()
            finally:
                if isinstance(source, AsyncGenerator):
                    await source.aclose()

        with contextlib.closing(self._drain(_Call(pump()), items, changed)) as received:
            for item in received:
                self._call_soon(capacity.release)
                yield item

    def close(self) -> None:
        """Cancel all calls and stop the thread. Safe to call repeatedly or after a fork."""
        self._finalizer.detach()
        _request_close(self._shared, _Phase.CLOSED)
        _join(self._shared)

    def _drain(
        self, call: _Call[T], items: collections.deque[N], changed: threading.Event
    ) -> Generator[N, None, T]:
        """Yield items as they arrive, and return the call's result."""
        call.future.add_done_callback(lambda _: changed.set())
        try:
            self._schedule(call)
            while True:
                _wait(changed)
                changed.clear()
                # Check this before draining, so that items that arrived just before completion are
                # not lost.
                is_done = call.future.done()
                while items:
                    yield items.popleft()
                    self._check_fork()
                if is_done:
                    return call.future.result()
        except concurrent.futures.CancelledError:
            raise self._closed_error() from None
        finally:
            self._release(call)

    def _schedule(self, call: _Call[T]) -> None:
        try:
            self._check_fork()
        except RuntimeError:
            call.cancel()
            raise
        if not self._call_soon(call.start):
            call.cancel()
            raise self._closed_error()

    def _release(self, call: _Call[T]) -> None:
        # After a fork, no thread runs the child's copy of the loop, and its file descriptors are
        # shared with the parent.
        if not call.future.done() and os.getpid() == self._shared.pid:
            self._call_soon(call.cancel)

    def _call_soon(self, action: Callable[[], None]) -> bool:
        """Schedule `action` in the loop's thread. Return False if the loop is closing."""
        with self._shared.lock:
            is_open = self._shared.phase is _Phase.OPEN
            if is_open:
                self._shared.loop.call_soon_threadsafe(action)
        return is_open

    def _check_fork(self) -> None:
        if os.getpid() != self._shared.pid:
            raise RuntimeError(
                "cannot use a connection inherited from the parent process; fork before "
                "connecting, or use the 'spawn' start method"
            )

    def _closed_error(self) -> BaseException:
        if self._shared.phase is _Phase.EXITING:
            # SystemExit stops a daemon thread without a traceback.
            return SystemExit()
        return RuntimeError("this connection is closed")


def _wait(event: threading.Event) -> None:
    """Wait for an event while staying responsive to Ctrl-C.

    Python misses a signal that arrives just before it blocks on a lock, or that is delivered to
    another thread.
    """
    while not event.wait(INTERRUPT_POLL_S):
        pass


def _serve(shared: _Shared) -> None:
    """Run the event loop until it is closed."""
    asyncio.set_event_loop(shared.loop)
    try:
        shared.loop.run_until_complete(_run_until_closed(shared))
    finally:
        shared.loop.close()


async def _run_until_closed(shared: _Shared) -> None:
    await shared.closing.wait()
    current = asyncio.current_task()
    while tasks := [task for task in asyncio.all_tasks() if task is not current]:
        for task in tasks:
            task.cancel()
        _, stuck = await asyncio.wait(tasks, timeout=CLOSE_LIMIT_S)
        if stuck:
            break
    await shared.on_close()
    await shared.loop.shutdown_asyncgens()


def _abandon(shared: _Shared) -> None:
    """Shut down the loop when the connection is garbage-collected or the interpreter exits."""
    # The interpreter marks the main thread as stopped before it runs finalizers.
    is_exit = not threading.main_thread().is_alive()
    _request_close(shared, _Phase.EXITING if is_exit else _Phase.CLOSED)
    if is_exit:
        # Block only at exit. During garbage collection, this can run in any thread at any point.
        _join(shared)


def _request_close(shared: _Shared, phase: _Phase) -> None:
    if os.getpid() != shared.pid:
        return
    with shared.lock:
        if shared.phase is not _Phase.OPEN:
            return
        shared.phase = phase
        shared.loop.call_soon_threadsafe(shared.closing.set)


def _join(shared: _Shared) -> None:
    if os.getpid() == shared.pid and threading.current_thread() is not shared.thread:
        shared.thread.join(2 * CLOSE_LIMIT_S)


def _handle_loop_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Report event loop errors, except for those that only concern gRPC's other loops.

    gRPC wakes every loop in the process for each event, and all but one have nothing to read. That
    one passes the event to the call's own loop, which fails if its client has been closed.
    """
    error = context.get("exception")
    is_from_poller = "PollerCompletionQueue" in context.get("message", "")
    is_late = is_from_poller and isinstance(error, RuntimeError)
    if not (is_late or isinstance(error, BlockingIOError)):
        loop.default_exception_handler(context)
