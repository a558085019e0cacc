"""A machine's Docker daemon, which can be stopped, suspended, or forget its containers.

None of these faults affects the containers' processes, or the process engine.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum

from skep.domain.base import TaskId
from skep.errors import Retryable
from skep.runtime.env import Env
from tests.sim.environment.world import World

# The deadline of the real client's reads.
DEADLINE_S = 10.0
UNLISTED = "the Docker engine no longer lists the container"


class DaemonState(enum.Enum):
    """Whether the daemon responds, refuses connections, or accepts them and never responds."""

    RUNNING = "running"
    STOPPED = "stopped"
    HUNG = "hung"


class Daemon:
    """The daemon's state. `containers` are the tasks whose containers it lists."""

    def __init__(self, world: World, machine: str) -> None:
        self._world = world
        self._machine = machine
        self._waiters: list[asyncio.Future[None]] = []
        self.state = DaemonState.RUNNING
        self.containers: set[TaskId] = set()

    def stop(self) -> None:
        """Stop the daemon. It has live-restore."""
        self._world.trace.fault("engine_stopped", self._machine)
        self._enter(DaemonState.STOPPED)

    def hang(self) -> None:
        """Suspend the daemon."""
        self._world.trace.fault("engine_hung", self._machine)
        self._enter(DaemonState.HUNG)

    def resume(self) -> None:
        """Undo `stop` or `hang`."""
        self._world.trace.note("engine", f"{self._machine} responds")
        self._enter(DaemonState.RUNNING)

    def forget(self) -> None:
        """Lose all containers but no volumes, as after a switch to another image store."""
        self._world.trace.fault("engine_forgot", self._machine)
        self.containers.clear()

    async def reach(self, env: Env, deadline_s: float = DEADLINE_S) -> None:
        """Return once the daemon handles a request. Raises Retryable if it does not in time."""
        if self.state is DaemonState.HUNG:
            waiter: asyncio.Future[None] = asyncio.Future()
            self._waiters.append(waiter)
            with contextlib.suppress(TimeoutError):
                await env.clock.within(deadline_s, waiter)
        if self.state is not DaemonState.RUNNING:
            raise Retryable(f"cannot connect to the Docker engine: it is {self.state.value}")

    def _enter(self, state: DaemonState) -> None:
        self.state = state
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)
