"""Samples the resource usage of the node and its tasks for the time-series store."""

from __future__ import annotations

import os
import shutil
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path

from skep.domain.messages.attach import TrafficCount
from skep.domain.messages.execution import TaskUsage
from skep.domain.messages.history import Sample
from skep.runtime.env import Env
from skep.worker.core.machine import machine_counts, used_memory
from skep.worker.core.readings import NodeCounts, TaskCounts, compute_samples
from skep.worker.core.task import TaskMachine
from skep.worker.engine.adapters import kernelfiles
from skep.worker.engine.adapters.work import BackgroundWork


class Meter:
    """Samples the resource usage of a node and its tasks.

    Args:
        tasks: Returns the node's tasks.
        usages: Builds, for each engine, a function that reads a task's usage given its main PID.
        directory: A path on the disk that holds task data.
        traffic: Returns the connection and request counters of services.
    """

    def __init__(
        self,
        env: Env,
        tasks: Callable[[], Iterable[TaskMachine]],
        usages: Callable[[kernelfiles.Read], Mapping[str, Callable[[int], TaskUsage | None]]],
        directory: Path,
        traffic: Callable[[], Awaitable[Sequence[TrafficCount]]],
    ) -> None:
        self._env = env
        self._tasks = tasks
        self._files = kernelfiles.OpenFileCache()
        self._usages = usages(self._files.read)
        self._directory = directory
        self._traffic = traffic
        self._work = BackgroundWork(env, "history", 1)
        self._previous: NodeCounts | None = None

    async def read(self) -> tuple[Sample, ...]:
        """Return the usage since the previous call, or () on the first call.

        Raises OSError or ValueError if a kernel file cannot be read or parsed.
        """
        traffic = await self._traffic()
        return await self._work.in_thread(
            self._read, self._env.now(), self._running_tasks(), traffic
        )

    def _running_tasks(self) -> list[tuple[str, str, str, str, int]]:
        return [
            (task.id, task.service_name, task.slot_name, spec.task.engine, machine.status.pid)
            for machine in self._tasks()
            for task, spec in ((machine.assignment.task, machine.assignment.spec),)
            if machine.status.pid and machine.status.is_up
        ]

    def _read(
        self,
        at_s: float,
        running: list[tuple[str, str, str, str, int]],
        traffic: Sequence[TrafficCount],
    ) -> tuple[Sample, ...]:
        tasks = {}
        for id_, service, slot, engine, pid in running:
            usage = self._usages[engine](pid) if engine in self._usages else None
            if usage is not None:
                tasks[id_] = TaskCounts(service, slot, usage)
        self._files.close_unread()
        counts = machine_counts(
            _read_text("/proc/stat"),
            _read_text("/proc/net/dev"),
            _read_text("/proc/vmstat"),
            _physical_interfaces(),
            os.sysconf("SC_CLK_TCK"),
        )
        current = NodeCounts(
            at_s,
            counts,
            used_memory(_read_text("/proc/meminfo")),
            shutil.disk_usage(self._directory).used,
            tasks,
            {(count.subject, count.service, count.name): count.values for count in traffic},
            frozenset(
                (count.subject, count.service, count.name) for count in traffic if count.is_new
            ),
        )
        previous, self._previous = self._previous, current
        return () if previous is None else tuple(compute_samples(previous, current))


class CpuMeter:
    """Reads the resource usage of tasks on demand. Its thread starts on first use.

    `usages` has, for each engine, a function that reads a task's usage given its main PID.
    """

    def __init__(self, env: Env, usages: Mapping[str, Callable[[int], TaskUsage | None]]) -> None:
        self._usages = usages
        self._work = BackgroundWork(env, "metrics", 1)

    async def read(self, machines: Sequence[TaskMachine]) -> list[TaskUsage | None]:
        """Return each task's cumulative usage, or None if it is unknown."""
        tasks = [(machine.assignment.spec.task.engine, machine.status.pid) for machine in machines]
        return await self._work.in_thread(lambda: [self._read(*task) for task in tasks])

    def _read(self, engine: str, pid: int | None) -> TaskUsage | None:
        return self._usages[engine](pid) if pid and engine in self._usages else None


def _read_text(path: str) -> str:
    if (text := kernelfiles.read(path)) is None:
        raise OSError(f"cannot read {path}")
    return text


def _physical_interfaces() -> list[str]:
    """Return the host's physical network interfaces.

    Virtual interfaces only forward the same traffic. In a namespace without physical interfaces,
    return all interfaces except loopback.
    """
    names = [name for name in os.listdir("/sys/class/net") if name != "lo"]
    physical = [name for name in names if os.path.exists(f"/sys/class/net/{name}/device")]
    return physical or names
