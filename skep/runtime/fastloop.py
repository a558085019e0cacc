"""A uvloop runner, and a precise clock to use with it."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import Any, cast

import uvloop

from skep.runtime.env import Clock, Monotonic, Timer

_TICKS_PER_S = 1000


def runner() -> asyncio.Runner:
    """Return an `asyncio.Runner` that uses uvloop.

    uvloop's transports do not subclass asyncio's. They raise RuntimeError on a write after closing,
    which can happen before `connection_lost` is called, so check `is_closing` first.
    """
    return asyncio.Runner(loop_factory=_new_loop)


def _new_loop() -> asyncio.AbstractEventLoop:
    loop = uvloop.new_event_loop()
    loop.set_exception_handler(_handle_loop_exception)
    return loop


def _handle_loop_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Report a loop exception, unless it is a write to a closed transport.

    uvloop's TLS layer hits that error when a peer resets a busy connection. The stream then breaks
    normally, so there is nothing to report.
    """
    transport, error = context.get("transport"), context.get("exception")
    if not (transport and transport.is_closing() and "the handler is closed" in str(error)):
        loop.default_exception_handler(context)


class PreciseClock(Clock):
    """The system's monotonic clock, with timers that never fire early.

    uvloop rounds time to whole milliseconds, so a sync would appear to take no time, and a timer
    could fire more than a millisecond before its deadline.
    """

    now = staticmethod(cast(Callable[[], Monotonic], time.monotonic))

    def call_at(self, when: float, callback: Callable[[], None]) -> Timer:
        return asyncio.get_running_loop().call_at(_next_tick(when), callback)

    async def sleep(self, delay_s: float) -> None:
        if 0 < delay_s < math.inf:
            delay_s = _next_tick(self.now() + delay_s) - asyncio.get_running_loop().time()
        await asyncio.sleep(delay_s)


def _next_tick(when: float) -> float:
    return math.ceil(when * _TICKS_PER_S) / _TICKS_PER_S if math.isfinite(when) else when
