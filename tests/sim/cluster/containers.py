"""The kernel's and the daemon's views of a container, for `skep.worker.engine.supervision`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from skep.domain.base import TaskId
from skep.errors import Retryable
from skep.runtime.env import Env
from skep.worker.engine.protocol import Exit
from tests.sim.cluster.daemon import UNLISTED, DaemonState

if TYPE_CHECKING:
    from tests.sim.cluster.engine import EngineHost

POLL_PERIOD_S = 0.5


@dataclass
class SimProcesses:
    """A container's processes. As before Linux 6.15, the kernel does not keep their exit code."""

    host: EngineHost
    task_id: TaskId
    on_signal: Callable[[], None]

    async def wait(self) -> None:
        while self.task_id in self.host.running():
            await self.host.next_change(self.task_id)

    def signal(self, number: int) -> None:
        self.on_signal()


@dataclass
class SimContainer:
    """A container according to its daemon."""

    host: EngineHost
    env: Env
    task_id: TaskId
    on_signal: Callable[[], None]
    has_custom_runtime: bool = False

    async def is_responding(self, deadline_s: float) -> bool:
        try:
            await self.host.daemon.reach(self.env, deadline_s)
        except Retryable:
            return False
        return True

    async def wait(self) -> Exit:
        while True:
            task, daemon = self.host.find(self.task_id), self.host.daemon
            if daemon.state is DaemonState.RUNNING:
                if task is None or self.task_id not in daemon.containers:
                    return Exit(exit_code=None, finished_at_ns=self.env.wall(), reason=UNLISTED)
                if task.exit is not None:
                    return task.exit
            await self.env.clock.sleep(POLL_PERIOD_S)

    def describe_exit(self, exit_code: int | None) -> Exit:
        return Exit(exit_code=exit_code, finished_at_ns=self.env.wall(), is_provisional=True)

    async def signal(self, number: int) -> None:
        await self.host.daemon.reach(self.env)
        if self.task_id in self.host.daemon.containers:
            self.on_signal()
