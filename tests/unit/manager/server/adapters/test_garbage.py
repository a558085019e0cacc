"""Garbage is collected even if there are too few allocations to trigger a collection."""

from __future__ import annotations

import gc
import weakref

import pytest

from skep.manager.server.adapters import garbage
from skep.runtime.env import Env
from tests.support.simulated import in_simulation


class Cycle:
    def __init__(self) -> None:
        self.itself = self


@pytest.mark.parametrize(("generation", "intervals"), [(0, 1), (1, 12)])
def test_young_garbage_is_collected_in_time(generation: int, intervals: int) -> None:
    async def body(env: Env) -> None:
        collector = env.spawn("garbage", garbage.collect_periodically(env))
        gc.collect()
        cycle = Cycle()
        reference = weakref.ref(cycle)
        if generation:
            gc.collect(0)
        del cycle
        assert reference() is not None
        await env.clock.sleep((intervals + 0.5) * garbage.INTERVAL_S)
        assert reference() is None
        collector.cancel()

    was_enabled = gc.isenabled()
    gc.disable()
    try:
        in_simulation(body)
    finally:
        if was_enabled:
            gc.enable()
