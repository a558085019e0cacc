"""Schedules Python's cycle collector, by both the number of allocations and time."""

from __future__ import annotations

import gc

from skep.runtime.env import Env

# Allocations between garbage collections. With the default of 700, most objects of a large update
# are still live at each collection, which caused a full collection every ten seconds (0.1 s for
# 30,000 tasks).
THRESHOLD = 20_000
# Collections of one generation for each collection of the next. This is Python's default.
GENERATION_RATIO = 10
# grpcio leaves a reference cycle behind after each call. A small cluster takes hours to reach the
# threshold, and has 2 to 3 MB of garbage by then.
INTERVAL_S = 60.0


def configure() -> None:
    """Exempt everything that exists after startup from collection, and set the thresholds."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(THRESHOLD, GENERATION_RATIO, GENERATION_RATIO)


async def collect_periodically(env: Env) -> None:
    """Collect the oldest generation that is due, at every interval."""
    while True:
        await env.clock.sleep(INTERVAL_S)
        counts = gc.get_count()
        gc.collect(next((older for older in (2, 1) if counts[older] > GENERATION_RATIO), 0))
