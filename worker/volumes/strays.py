"""Finds the tasks that still use storage or devices although nobody is waiting for them to stop.

The managers and `skep.worker.core.start_blockers` order the tasks that they know. That leaves tasks
that the managers have deleted, tasks that the agent has lost from its state, and containers that a
user has started again. The agent stops all of these, but that takes time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from skep.domain.devices import are_in_conflict
from skep.domain.messages.session import Assignment
from skep.domain.storage import are_nested, forbids_overlap, writable_storage_of
from skep.worker.core.agent import AgentCore
from skep.worker.engine.protocol import RunningTask

ListRunning = Callable[[], Awaitable[Sequence[RunningTask]]]


@dataclass(frozen=True)
class StrayTasks:
    """The stray tasks of a node. Methods return what to wait for, or "" if there is nothing.

    `list_running` is None on a node without containers.
    """

    list_running: ListRunning | None = None
    core: Callable[[], AgentCore | None] = lambda: None

    async def find_before_start(self, assignment: Assignment) -> str:
        """Check the storage that a task writes to, unless it may overlap with its predecessor."""
        spec, task = assignment.spec, assignment.task
        writable, anonymous = writable_storage_of(spec), dict(task.volumes).values()
        if not (writable or anonymous) or not forbids_overlap(spec, (task,)):
            return ""
        return await self._find(
            lambda name: name in anonymous or any(storage.may_reach(name) for storage in writable)
        )

    async def find_device_holder(self, assignment: Assignment) -> str:
        """Check the devices that a task holds."""
        grants = assignment.task.devices
        for running in await self._list_strays() if grants else ():
            if are_in_conflict(grants, running.devices):
                return f"task {running.task_id[:12]} is still using the same device"
        return ""

    async def find_before_job(self, volume: str, device: str = "") -> str:
        """Check a volume that is about to be replaced, moved or deleted, and its host path."""
        return await self._find(
            lambda name: are_nested(name, device) if device and name[0] == "/" else name == volume
        )

    async def _find(self, is_needed: Callable[[str], bool]) -> str:
        for running in await self._list_strays():
            if running.storage is None or any(map(is_needed, running.storage)):
                return f"task {running.task_id[:12]} is still writing to the same storage"
        return ""

    async def _list_strays(self) -> list[RunningTask]:
        strays = []
        for running in await self.list_running() if self.list_running else ():
            core = self.core()
            machine = None if core is None else core.task(running.task_id)
            if machine is None or machine.is_finished or machine.is_dropped:
                strays.append(running)
        return strays
