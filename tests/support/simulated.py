"""Runs one process in a simulated environment, for tests of single actors."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable

from skep.runtime.env import Env
from tests.sim.environment.world import World, simulate

# Enough seeds that a test that depends on callback order fails with at least one.
SEEDS = range(6)


def in_simulation(
    body: Callable[[Env], Coroutine[None, None, None]], seeds: Iterable[int] = SEEDS
) -> None:
    """Run `body` in a process, once per seed, in virtual time."""

    async def scenario(world: World) -> None:
        await body(world.node("node").boot())

    for seed in seeds:
        simulate("test", scenario, seed)
