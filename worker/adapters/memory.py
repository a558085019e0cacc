"""Detects task processes that the kernel has OOM-killed.

A task keeps running as long as its main process does, possibly without some of its workers, and its
engine reports nothing. The kernel counts OOM kills in a file in each cgroup. Polling costs one
small read per task every ten seconds, whereas notifications would need a watch per task.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from skep.domain.base import TaskId
from skep.runtime.env import Env
from skep.worker.agent.agent import Agent
from skep.worker.engine.adapters import kernelfiles
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.docker.core.stats import find_oom_kill_file, parse_oom_kills, read_mounts

PERIOD_S = 10.0


class OomMonitor:
    """Reports OOM kills in running tasks to the agent."""

    def __init__(self, env: Env, agent: Agent) -> None:
        self._env = env
        self._agent = agent
        self._work = BackgroundWork(env, "memory", 1)
        self._counter = KillCounter()

    async def run(self) -> None:
        """Poll the OOM kill counters until canceled."""
        while True:
            await self._env.clock.sleep(self._env.until_tick(PERIOD_S))
            core = self._agent.view.core
            tasks = core.tasks if core is not None else ()
            pids = {task.assignment.task.id: task.status.pid for task in tasks if task.status.pid}
            if pids:
                self._agent.record_oom_kills(await self._work.in_thread(self._counter.count, pids))


class KillCounter:
    """Reads the kernel's OOM kill counters. All methods block."""

    def __init__(self) -> None:
        self._mounts = read_mounts(Path("/proc/self/mountinfo").read_text())
        self._paths: dict[TaskId, str] = {}

    def count(self, pids: Mapping[TaskId, int]) -> dict[TaskId, int]:
        """Return the number of OOM kills for each task that has any.

        `pids` maps each task to its main process.
        """
        self._paths = {id_: self._paths.get(id_) or self._path(id_, pids[id_]) for id_ in pids}
        # The file is missing if the task has exited or the kernel does not count OOM kills.
        return {
            task_id: count
            for task_id, path in self._paths.items()
            if path and (count := parse_oom_kills(kernelfiles.read(path) or ""))
        }

    def _path(self, task_id: TaskId, pid: int) -> str:
        return find_oom_kill_file(
            kernelfiles.read(f"/proc/{pid}/cgroup") or "", self._mounts, task_id
        )
