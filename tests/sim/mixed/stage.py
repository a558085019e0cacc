"""The cluster that the workloads of a mixed run share, and the phases that they go through."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from random import Random

import pytest

from skep.client import ClientError, Cluster
from tests.sim.cluster.cluster import SimCluster
from tests.sim.operations.scene import STACK, Scene


class Stage:
    """A cluster that has not booted, and the barrier between its phases.

    Each workload is a coroutine that equips the machines, awaits `boot`, deploys its services,
    awaits `storm`, acts, awaits `repair`, and checks its services. The scenario waits in the same
    places with `pause`, and does the cluster-wide work in between.

    Attributes:
        scene: The model of operations. Every workload needs it, because any volume may be moved.
        patch: Patches that last until the end of the run.
        until: The virtual time at which the storm ends.
        requests: Requests that run in the background, and must return before the repair.
    """

    client: Cluster

    def __init__(self, cluster: SimCluster, patch: pytest.MonkeyPatch, workloads: int) -> None:
        self.cluster, self.world, self.patch = cluster, cluster.world, patch
        self.scene = Scene(cluster, is_calm=False)
        self.scene.machines.is_foreign = lambda name: not name.startswith(f"{STACK}_")
        self.until = 0.0
        self.requests: list[asyncio.Task[None]] = []
        self._barrier = asyncio.Barrier(workloads + 1)

    async def pause(self) -> None:
        """Wait until all workloads have finished a phase, or let them start the next one."""
        await self._barrier.wait()

    async def boot(self) -> Cluster:
        """Wait until the cluster is running, and return an admin's client."""
        await self._next_phase()
        return self.client

    async def storm(self) -> float:
        """Wait until all workloads are deployed, and return the time at which the storm ends."""
        await self._next_phase()
        return self.until

    async def repair(self) -> None:
        """Wait until all faults are healed, all operations have ended and all nodes are active."""
        await self._next_phase()

    async def repeat(
        self, act: Callable[[], Awaitable[object]], rng: Random, pause_s: float
    ) -> None:
        """Act throughout the storm, with a mean pause, and then await `repair`.

        Requests may fail.
        """
        until = await self.storm()
        while True:
            await asyncio.sleep(min(rng.expovariate(1.0 / pause_s), until - self.world.now()))
            if self.world.now() >= until:
                break
            with contextlib.suppress(ClientError):
                await act()
        await self.repair()

    async def _next_phase(self) -> None:
        await self.pause()
        await self.pause()
