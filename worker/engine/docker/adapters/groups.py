"""Keeps containers out of the network namespace of an owner that is not running.

The agent's core orders starts and stops (`skep.worker.core.groups`), but it learns of an exit only
after the engine has described it. This module acts on the kernel's word instead, and holds back an
owner's exit, and thereby the release of its namespace, until the namespace is empty.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import subprocess
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.signals import parse_signal
from skep.errors import Rejected, Retryable
from skep.worker.engine import supervision
from skep.worker.engine.docker.adapters import processes
from skep.worker.engine.docker.adapters.container import EngineClient, EngineContainer, TrackedTask
from skep.worker.engine.docker.adapters.group_watchdog import MainProcess, replace_watchdog
from skep.worker.engine.docker.core.errors import ApiError
from skep.worker.engine.docker.core.records import ContainerRecord
from skep.worker.engine.protocol import Exit

log = logging.getLogger(__name__)

# How often a dependent is killed again, in case that needs an engine that is unavailable.
KILL_RETRY_S = 1.0


class ContainerGroups:
    """The bindings between containers.

    `tasks` is a live view of the engine's tasks, and `directory` lasts until the next reboot.
    """

    def __init__(
        self, engine: EngineClient, tasks: Mapping[TaskId, TrackedTask], directory: Path
    ) -> None:
        self._engine = engine
        self._tasks = tasks
        self._directory = directory
        self._watchdog_lock = asyncio.Lock()

    async def update_watchdog(self) -> None:
        """Have the watchdog cover all running dependents. Only root can signal containers."""
        async with self._watchdog_lock:
            if os.geteuid() != 0 or not (pairs := list(self._list_pairs())):
                return
            try:
                await self._engine.work.in_thread(replace_watchdog, self._directory, pairs)
            except (OSError, subprocess.SubprocessError) as error:
                log.warning("group watchdog not started why=%s", type(error).__name__)

    def _list_pairs(self) -> Iterator[tuple[MainProcess, MainProcess]]:
        for task in self._tasks.values():
            record, owner = task.record, self._tasks.get(task.record.network_owner_id or TaskId(""))
            if owner is None or owner.record.started is None or record.exit is not None:
                continue
            main = MainProcess(owner.record.container_id, owner.record.started.pid)
            if record.started is not None:
                yield main, MainProcess(record.container_id, record.started.pid)
            elif task.step_pid:
                yield main, MainProcess(record.step_id, task.step_pid)

    def has_joined_network(self, pid: int) -> bool:
        """Return whether a main process is a dependent's in a shared network. Thread-safe."""
        records = (task.record for task in tuple(self._tasks.values()) if task.is_running)
        return any(r.network_owner_id and r.started and r.started.pid == pid for r in records)

    def list_dependents(self, owner_id: TaskId) -> list[TrackedTask]:
        """Return the tasks whose containers were created with a reference to an owner's."""
        return [task for task in self._tasks.values() if owner_id in task.record.owner_task_ids]

    def require_owners(self, owner_ids: Iterable[TaskId]) -> list[ContainerRecord]:
        """Return the records of owners. Raises Retryable unless all of them can be joined."""
        records = []
        for owner_id in owner_ids:
            owner = self._tasks.get(owner_id)
            if owner is None or owner.is_stop_requested or self._is_lost(owner_id):
                raise Retryable(f"its owner, task {owner_id[:12]}, is not running")
            records.append(owner.record)
        return records

    @contextlib.contextmanager
    def joining(self, task: TrackedTask) -> Iterator[None]:
        """Guard the start of a task's container. An owner's exit makes any failure Retryable."""
        if task.record.is_isolated:
            raise Rejected("the container was not created in the namespaces of its owners")
        self.require_owners(task.record.owner_task_ids)
        try:
            yield
        except Rejected:
            self.require_owners(task.record.owner_task_ids)
            raise

    def note_signal(self, task: TrackedTask, number: str) -> None:
        """Kill the dependents of an owner that is being stopped from outside Skep.

        `docker stop` and a shutdown of the engine signal the owner while they are still running.
        """
        if task.is_evicting or not (task.is_running and self._list_occupants(task)):
            return
        if number == str(parse_signal(task.record.stop_signal, "stop_signal")):
            self._start_eviction(task)
            self._engine.work.spawn(f"docker-finish-{task.record.task_id}", self._finish(task))

    async def _finish(self, owner: TrackedTask) -> None:
        """Kill an owner that survives its stop signal, because it may have removed its rules."""
        with contextlib.suppress(TimeoutError):
            grace_s = owner.record.stop_grace_ns / SECOND_NS
            await self._engine.env.clock.within(grace_s, owner.ended.wait())
        if owner.is_running:
            await self._send_kill(owner)

    async def wait_for_exit(self, task: TrackedTask) -> Exit:
        """Wait until a task, and every dependent in its network namespace, has exited."""
        has_lost_owner: bool | None = None

        def on_exit() -> None:
            nonlocal has_lost_owner
            has_lost_owner = any(map(self._is_lost, task.record.owner_task_ids))
            self._start_eviction(task)

        if task.processes is not None:
            task.processes.on_exit = on_exit
        container = EngineContainer(self._engine, task)
        exit_ = await supervision.wait_for_exit(self._engine.env.clock, task.processes, container)
        if has_lost_owner is None:
            on_exit()
        if task.eviction is not None:
            await asyncio.shield(task.eviction)
        return replace(exit_, has_lost_owner=bool(has_lost_owner))

    def _is_lost(self, owner_id: TaskId) -> bool:
        owner = self._tasks.get(owner_id)
        if owner is None or not owner.is_running or owner.is_evicting:
            return True
        has_exited = owner.has_died if owner.processes is None else owner.processes.is_exiting
        return has_exited or any(map(self._is_lost, owner.record.owner_task_ids))

    def _list_occupants(self, owner: TrackedTask) -> list[TrackedTask]:
        """Return the tasks that may have processes in an owner's network namespace."""
        direct = [
            task
            for task in self._tasks.values()
            if task.record.network_owner_id == owner.record.task_id and task.record.exit is None
        ]
        return [member for task in direct for member in (task, *self._list_occupants(task))]

    def _start_eviction(self, owner: TrackedTask) -> None:
        owner.is_evicting = True
        if owner.eviction is None and (occupants := self._list_occupants(owner)):
            log.info("task=%s why=owner is gone, killing its dependents", owner.record.task_id)
            for task in occupants:
                with contextlib.suppress(PermissionError):
                    if task.processes is not None:
                        task.processes.signal(signal.SIGKILL)
            name, work = f"docker-evict-{owner.record.task_id}", self._engine.work
            owner.eviction = work.spawn(name, work.run_all(name, [*map(self._kill, occupants)]))

    async def _kill(self, task: TrackedTask) -> None:
        """Kill a dependent and its pre-start step, and wait until they have exited."""
        clock = self._engine.env.clock
        async with task.lock:  # A start may be in progress.
            record = task.record
        if record.started is None and not (task.may_run or record.step_id):
            return
        while True:
            with contextlib.suppress(TimeoutError):
                return await clock.within(KILL_RETRY_S, self._kill_once(task))

    async def _kill_once(self, task: TrackedTask) -> None:
        record, work = task.record, self._engine.work
        if task.is_running:
            await self._send_kill(task)
            await task.ended.wait()
            return
        for container_id in filter(None, (record.container_id, record.step_id)):
            killing = work.spawn("docker-evict-api", self._kill_with_engine(container_id))
            try:
                await processes.kill_container(work, container_id)
            finally:
                killing.cancel()

    async def _send_kill(self, task: TrackedTask) -> None:
        container, clock = EngineContainer(self._engine, task), self._engine.env.clock
        with contextlib.suppress(Rejected, Retryable):
            await supervision.send_signal(clock, task.processes, container, signal.SIGKILL.value)

    async def _kill_with_engine(self, container_id: str) -> None:
        """Kill a container for an agent without root, which can only wait for its processes."""
        with contextlib.suppress(ApiError, Retryable):
            await self._engine.api.kill(container_id, str(signal.SIGKILL.value))
