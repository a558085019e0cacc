"""The clock of a process on uvloop."""

from __future__ import annotations

import asyncio
import math

from skep.runtime import fastloop

# Between ticks of the loop's own clock, and below one.
DELAYS_S = [0.0001 * tenths for tenths in range(1, 30, 2)]


def test_no_timer_is_early() -> None:
    clock = fastloop.PreciseClock()

    async def body() -> None:
        fired = asyncio.Queue[float]()
        for delay_s in DELAYS_S:
            due = clock.now() + delay_s
            clock.call_at(due, lambda: fired.put_nowait(clock.now()))
            assert await fired.get() >= due
            due = clock.now() + delay_s
            await clock.sleep(delay_s)
            assert clock.now() >= due
        clock.call_at(math.inf, lambda: None).cancel()

    with fastloop.runner() as runner:
        runner.run(body())
