"""A minimal epoll event loop with timers, used by the helper processes.

Relay workers are optimized for new connections per second, and asyncio costs as much per connection
as the kernel does. The DNS process would be just as fast on uvloop, but would use 9 MB more on
every node.

Sockets of relayed connections are edge-triggered and registered only once, so each connection costs
two epoll_ctl calls. Everything else is level-triggered.
"""

from __future__ import annotations

import heapq
import itertools
import logging
import select
import time
from collections.abc import Callable
from functools import partial

log = logging.getLogger(__name__)

READABLE = select.EPOLLIN
WRITABLE = select.EPOLLOUT
ENDED = select.EPOLLRDHUP | select.EPOLLHUP | select.EPOLLERR
FAILED = select.EPOLLERR
# One mask for all connections. RDHUP indicates that EOF follows the readable data.
WATCH_READING = select.EPOLLIN | select.EPOLLRDHUP | select.EPOLLET
WATCH_BOTH = WATCH_READING | select.EPOLLOUT
# Limited so that timers and deferred callbacks run on time.
EVENTS_PER_ITERATION = 512
# Canceled timers stay in the heap until they are due. They are purged once they exceed this limit
# and outnumber the active timers.
CANCELLED_LIMIT = 1024

Handler = Callable[[int], object]
"""A callback that receives the epoll events of a file descriptor."""


class Timer:
    """A scheduled callback."""

    __slots__ = ("_loop", "run")

    def __init__(self, loop: Loop, run: Callable[[], object]) -> None:
        self._loop = loop
        self.run: Callable[[], object] | None = run

    def cancel(self) -> None:
        """Cancel the callback. Idempotent."""
        if self.run is not None:
            self.run = None
            self._loop.timer_cancelled()


class Loop:
    """A single-threaded epoll event loop.

    An exception in a handler terminates the loop, unless `logs_errors` is set, in which case it is
    logged and the loop continues.
    """

    def __init__(self, *, logs_errors: bool = False) -> None:
        self._epoll = select.epoll()
        self._handlers: dict[int, Handler] = {}
        self._timers: list[tuple[float, int, Timer]] = []
        self._cancelled = 0
        self._order = itertools.count()
        self._soon: list[Callable[[], object]] = []
        self._is_stopped = False
        self._logs_errors = logs_errors

    def now(self) -> float:
        """Return the monotonic time in seconds."""
        return time.monotonic()

    def watch(self, fd: int, handler: Handler, mask: int = READABLE) -> None:
        """Register `handler` for events on `fd`.

        Handlers must tolerate spurious calls, because a late event may belong to an earlier
        descriptor with the same number.
        """
        self._epoll.register(fd, mask)
        self._handlers[fd] = partial(_run_guarded, handler) if self._logs_errors else handler

    def set_handler(self, fd: int, handler: Handler) -> None:
        """Replace the handler of a watched descriptor. Past events are not redelivered."""
        self._handlers[fd] = handler

    def modify(self, fd: int, mask: int) -> None:
        """Change the event mask. Pending events are reported again."""
        self._epoll.modify(fd, mask)

    def unwatch(self, fd: int) -> None:
        """Stop watching `fd`, which must still be open. Unknown descriptors are ignored."""
        if self._handlers.pop(fd, None) is not None:
            self._epoll.unregister(fd)

    def forget(self, fd: int) -> None:
        """Drop the handler for `fd` without calling epoll_ctl.

        Use this only if `fd` is closed immediately and is not shared with another process, so that
        the kernel removes it from the epoll set.
        """
        self._handlers.pop(fd, None)

    def call_later(self, delay_s: float, run: Callable[[], object]) -> Timer:
        """Schedule a callback to run once after `delay_s` seconds."""
        timer = Timer(self, partial(_run_guarded, run) if self._logs_errors else run)
        heapq.heappush(self._timers, (time.monotonic() + delay_s, next(self._order), timer))
        return timer

    def call_soon(self, run: Callable[[], object]) -> None:
        """Schedule a callback to run once after the current batch of events."""
        self._soon.append(run)

    def timer_cancelled(self) -> None:
        """Record a canceled timer, and purge canceled timers if there are too many."""
        self._cancelled += 1
        if self._cancelled > CANCELLED_LIMIT and self._cancelled > len(self._timers) // 2:
            self._timers = [entry for entry in self._timers if entry[2].run is not None]
            heapq.heapify(self._timers)
            self._cancelled = 0

    def stop(self) -> None:
        """Make `run` return after the current iteration."""
        self._is_stopped = True

    def run(self) -> None:
        """Handle events until `stop` is called."""
        poll, handler_of = self._epoll.poll, self._handlers.get
        while not self._is_stopped:
            for fd, events in poll(self._timeout_s(), EVENTS_PER_ITERATION):
                handler = handler_of(fd)
                if handler is not None:
                    handler(events)
            if self._soon:
                postponed, self._soon = self._soon, []
                for run in postponed:
                    run()
            if self._timers:
                self._run_due()

    def close(self) -> None:
        """Close the epoll descriptor."""
        self._epoll.close()

    def _timeout_s(self) -> float | None:
        if self._soon:
            return 0.0
        if not self._timers:
            return None
        return max(0.0, self._timers[0][0] - time.monotonic())

    def _run_due(self) -> None:
        now = time.monotonic()
        while self._timers and self._timers[0][0] <= now:
            _, _, timer = heapq.heappop(self._timers)
            run, timer.run = timer.run, None
            if run is None:
                self._cancelled -= 1
            else:
                run()


def _run_guarded(run: Callable[..., object], *arguments: int) -> None:
    try:
        run(*arguments)
    except Exception:
        log.exception("handler=%r state=failed", run)
