"""Reclaims disk space from Skep's unused data, and reports disk usage.

A file system is cleaned only while it is under pressure, in the order given by `Reclaimer._steps`.
Removing finished tasks and logs needs neither a manager nor a write to the agent's state, so a node
can recover from a completely full disk.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from skep.domain.spec.service import DOCKER
from skep.errors import Rejected, Retryable
from skep.runtime.env import Env
from skep.runtime.pressure import DiskUsage, Pressure, pressure_of
from skep.runtime.space import read_disk
from skep.worker.agent.log_capture import LogCapture
from skep.worker.agent.retained_logs import RetainedLogs
from skep.worker.core.agent import AgentCore
from skep.worker.core.diskspace import (
    DiskAlarms,
    DiskCondition,
    FinishedTask,
    finished_tasks,
    large_task_bytes,
)
from skep.worker.engine.protocol import ImageLeftovers, TaskLeftovers

log = logging.getLogger(__name__)

MEASURE_PERIOD_S = 2.0
# Tasks can be replaced more often than the disks are polled, so task state changes also trigger a
# measurement.
MIN_MEASURE_PERIOD_S = 0.25
# Disk pressure may last for months, and finding removable images requires queries to managers and
# registries.
IMAGE_RETRY_S = 60.0

Measure = Callable[[Sequence[str]], Awaitable[list[DiskUsage]]]
"""Returns the usage of the file systems that contain the given paths, skipping unreadable paths."""


def read_usage(paths: Sequence[str]) -> list[DiskUsage]:
    """Return the usage of the file systems that contain `paths`. Blocks; see `Measure`."""
    usages = []
    for path in paths:
        # The directory may not exist yet, or belong to an engine on another machine.
        with contextlib.suppress(OSError):
            usages.append(read_disk(path))
    return usages


@dataclass(frozen=True)
class Leftovers:
    """The data locations on a node that are subject to garbage collection.

    Attributes:
        state_paths: State directories of the agent and its engines.
        engines: Engines by name.
        images: Image stores, in cleanup order.
        core: Returns the agent's core, or None until the agent has started.
    """

    state_paths: tuple[str, ...]
    engines: Mapping[str, TaskLeftovers]
    core: Callable[[], AgentCore | None]
    images: Sequence[ImageLeftovers] = field(default_factory=tuple)


@dataclass(frozen=True)
class _Step:
    """A cleanup step that runs when disk pressure is at least `pressure`.

    `remove` frees space on the disks used by `holder`, and yields after each removal so that it can
    be stopped early.
    """

    kind: str
    pressure: Pressure
    holder: TaskLeftovers | ImageLeftovers | RetainedLogs
    remove: Callable[[], AsyncGenerator[None]]


class Reclaimer:
    """Monitors a node's disk usage and reclaims space.

    Attributes:
        usages: The latest measurement of each file system.
        reclaimed: The number of removals by kind: "task", "image" or "logs".
        log_capture: Has the logs of removed tasks, once the agent exists.
    """

    def __init__(self, env: Env, leftovers: Leftovers, measure: Measure, disk_percent: int) -> None:
        self._env = env
        self._leftovers = leftovers
        self._measure = measure
        self._disk_percent = disk_percent
        self._alarms = DiskAlarms(disk_percent)
        self._measure_now = asyncio.Event()
        self._reclaim_now = asyncio.Event()
        self._out_of_space: set[str] = set()
        self._images_due = 0.0
        self._removed: set[FinishedTask] = set()
        self._small: set[FinishedTask] = set()
        self._last_errors: dict[str, str] = {}
        self.condition = DiskCondition()
        self.usages: tuple[DiskUsage, ...] = ()
        self.reclaimed = Counter(task=0, image=0, logs=0)
        self.log_capture: LogCapture | None = None

    def start(self, on_change: Callable[[DiskCondition], None]) -> list[asyncio.Task[None]]:
        """Start monitoring and cleanup, which run until the returned tasks are canceled.

        `on_change` is called with each new condition, and is never delayed by a slow removal.
        """
        return [
            self._env.spawn("disk/monitor", self._monitor(on_change)),
            self._env.spawn("disk/reclaim", self._reclaim_on_demand()),
        ]

    def measure_soon(self) -> None:
        """Trigger an early measurement, for example after a task state change."""
        self._measure_now.set()

    def note_out_of_space(self, paths: Sequence[str]) -> None:
        """Schedule a cleanup of the disks that contain `paths`, after an out-of-space error.

        The cleanup runs even if the disks are not under pressure.
        """
        if self._disk_percent:
            self._out_of_space.update(paths)
            self._reclaim_now.set()

    def pressure(self, usage: DiskUsage) -> Pressure:
        """Return a file system's pressure level, using this node's thresholds."""
        return pressure_of(usage, self._disk_percent)

    async def _monitor(self, on_change: Callable[[DiskCondition], None]) -> None:
        while True:
            self._measure_now.clear()
            worst = max(map(self.pressure, self.usages), default=Pressure.NONE)
            condition = await self._measure_all()
            if any(self.pressure(usage) > worst for usage in self.usages):
                self._images_due = 0.0
            if condition != self.condition:
                self.condition = condition
                if text := ", ".join(filter(None, (condition.problem, condition.warning))):
                    log.warning("disk=low why=%s", text)
                else:
                    log.info("disk=ok")
                on_change(condition)
            if any(map(self.pressure, self.usages)):
                self._reclaim_now.set()
            with contextlib.suppress(TimeoutError):
                period_s = self._env.until_tick(MEASURE_PERIOD_S)
                await self._env.clock.within(period_s, self._measure_now.wait())
                await self._env.clock.sleep(MIN_MEASURE_PERIOD_S)

    async def _measure_all(self) -> DiskCondition:
        state_paths, engines = self._leftovers.state_paths, self._leftovers.engines
        engine_paths = engines[DOCKER].data_paths if DOCKER in engines else ()
        holders: list[TaskLeftovers | ImageLeftovers] = [*engines.values(), *self._leftovers.images]
        paths = (*state_paths, *(path for holder in holders for path in holder.data_paths))
        usages = await self._measure(tuple(dict.fromkeys(paths)))
        self.usages = tuple({usage.device: usage for usage in reversed(usages)}.values())
        return self._alarms.update(
            agent=[usage for usage in usages if usage.path in state_paths],
            engine=[usage for usage in usages if usage.path in engine_paths],
            others=usages,
        )

    async def _reclaim_on_demand(self) -> None:
        while True:
            await self._reclaim_now.wait()
            self._reclaim_now.clear()
            await self.reclaim()

    async def reclaim(self) -> None:
        """Remove unused data until no disk is under pressure or nothing else can be removed."""
        out_of_space, self._out_of_space = self._out_of_space, set()
        before = self.reclaimed.copy()
        are_images_due = bool(out_of_space) or self._env.now() >= self._images_due
        if are_images_due:
            self._images_due = self._env.now() + IMAGE_RETRY_S
        for step in self._steps():
            if step.kind == "image" and not (are_images_due or self.reclaimed != before):
                continue
            try:
                await self._run(step, out_of_space)
            except (Rejected, Retryable, OSError) as error:
                self._log_failure(step.kind, error)
        if self.reclaimed != before:
            self.measure_soon()

    def _steps(self) -> Iterator[_Step]:
        """Yield the cleanup steps, least valuable data first."""
        engines = self._leftovers.engines
        if self.log_capture is not None:
            yield _Step("logs", Pressure.MILD, self.log_capture.logs, self.log_capture.logs.reclaim)
        for name in engines:
            yield self._task_step(name, Pressure.MILD)
        yield from self._image_steps(include_needed=False)
        for name in engines:
            yield self._task_step(name, Pressure.HIGH)
        # Containers that were just removed may have been the last users of their images.
        yield from self._image_steps(include_needed=False)
        yield from self._image_steps(include_needed=True)
        for engine in engines.values():
            yield _Step("logs", Pressure.HIGH, engine, partial(self._remove_rotated_logs, engine))
        for name in engines:
            yield self._task_step(name, Pressure.CRITICAL)

    def _task_step(self, engine_name: str, pressure: Pressure) -> _Step:
        remove = partial(self._remove_tasks, engine_name, pressure)
        return _Step("task", pressure, self._leftovers.engines[engine_name], remove)

    def _image_steps(self, *, include_needed: bool) -> Iterator[_Step]:
        for holder in self._leftovers.images:
            remove = partial(holder.remove_images, include_needed=include_needed)
            yield _Step("image", Pressure.MILD, holder, remove)

    async def _run(self, step: _Step, out_of_space: set[str]) -> None:
        paths = step.holder.data_paths
        min_pressure = Pressure.NONE if out_of_space.isdisjoint(paths) else Pressure.HIGH

        async def is_due() -> bool:
            return (
                max((min_pressure, *map(self.pressure, await self._measure(paths))))
                >= step.pressure
            )

        if not await is_due():
            return
        async with contextlib.aclosing(step.remove()) as removals:
            async for _ in removals:
                self.reclaimed[step.kind] += 1
                if not await is_due():
                    return

    async def _remove_tasks(self, engine_name: str, pressure: Pressure) -> AsyncGenerator[None]:
        """Remove finished tasks according to the pressure level.

        Mild pressure removes large tasks. High pressure removes all tasks except each slot's latest
        failure or job run. Critical pressure removes all of them.
        """
        core, engine = self._leftovers.core(), self._leftovers.engines[engine_name]
        tasks = [] if core is None else finished_tasks(core.tasks, core.orphans)
        # Recheck a task when it changes, because its volumes may have become scratch volumes.
        self._removed &= set(tasks)
        self._small &= set(tasks)
        is_large_only = pressure is Pressure.MILD
        min_bytes = large_task_bytes(await self._measure(engine.data_paths)) if is_large_only else 0
        checked = self._small if is_large_only else self._removed
        for task in tasks:
            is_done = task in self._removed or task in checked
            should_keep = task.is_last_result and pressure is Pressure.HIGH
            if task.engine != engine_name or is_done or should_keep:
                continue
            try:
                is_removed = await engine.reclaim(task.task_id, min_bytes, task.scratch_volumes)
            except (Rejected, Retryable, OSError) as error:
                # A task that cannot be removed must not block the removal of other tasks.
                self._log_failure("task", error)
                continue
            (self._removed if is_removed else checked).add(task)
            if is_removed:
                log.info("task=%s reclaimed=yes why=disk pressure", task.task_id)
                yield

    async def _remove_rotated_logs(self, engine: TaskLeftovers) -> AsyncGenerator[None]:
        async with contextlib.aclosing(engine.remove_rotated_logs()) as removals:
            async for task_id in removals:
                if self.log_capture is not None:
                    with contextlib.suppress(OSError):
                        await self.log_capture.record_truncation(task_id)
                yield

    def _log_failure(self, kind: str, error: Exception) -> None:
        """Log a failure, suppressing repeats because cleanup runs every 2 s."""
        if self._last_errors.get(kind) != str(error):
            self._last_errors[kind] = str(error)
            log.warning("reclaim=%s failed why=%s", kind, error)
