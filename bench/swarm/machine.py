"""An in-memory disk and a process-free task engine for simulated workers."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from skep.domain.base import TaskId
from skep.domain.messages.execution import ExecSpec
from skep.domain.messages.session import Assignment
from skep.domain.spec.service import HealthCheck
from skep.domain.spec.stopping import StopPolicy
from skep.errors import Rejected
from skep.runtime.env import Env, Reader
from skep.worker.engine.protocol import (
    Execution,
    ExistingTask,
    Exit,
    HookRun,
    LogQuery,
    LogReader,
    LogsNotStored,
    NodeFacts,
    PortState,
    PortWatch,
    Report,
    Started,
    ignore_report,
)


class MemoryFile:
    """See `skep.runtime.env.File`."""

    def __init__(self, files: dict[str, bytearray], path: str) -> None:
        self._data = files.setdefault(path, bytearray())

    def append(self, data: bytes) -> None:
        """Append bytes to the file."""
        self._data += data

    async def sync(self) -> None:
        """Do nothing, because the file exists only in memory."""

    async def write(self, parts: Iterable[bytes], *, low_latency: bool = False) -> None:
        """Append the parts."""
        self._data += b"".join(parts)

    def truncate(self, size: int) -> None:
        """Truncate the file to `size` bytes."""
        del self._data[size:]

    def size(self) -> int:
        """Return the size in bytes."""
        return len(self._data)

    def close(self) -> None:
        """Do nothing, because there are no resources to release."""


class MemoryDisk:
    """The subset of `skep.runtime.env.Disk` that an agent uses."""

    directory = "memory"

    def __init__(self) -> None:
        self._files: dict[str, bytearray] = {}

    def open(self, path: str) -> MemoryFile:
        """Open a file for appending."""
        return MemoryFile(self._files, path)

    def read(self, path: str) -> bytes | None:
        """Return a file's contents, or None if it does not exist."""
        data = self._files.get(path)
        return None if data is None else bytes(data)

    def reader(self, path: str) -> Reader | None:
        """Not implemented, because agents do not read large files."""
        raise NotImplementedError

    async def replace(self, path: str, data: bytes) -> None:
        """Replace a file's contents."""
        self._files[path] = bytearray(data)

    async def write(self, path: str, parts: Iterable[bytes]) -> None:
        """Replace a large file's contents."""
        self._files[path] = bytearray(b"".join(parts))

    def remove(self, path: str) -> None:
        """Remove a file."""
        self._files.pop(path, None)

    def quarantine_file(self, path: str, reason: str) -> None:
        """Remove an unreadable file."""
        self.remove(path)

    async def discard(self, path: str) -> None:
        """Remove a large file."""
        self.remove(path)

    def list(self, path: str) -> tuple[str, ...]:
        """Return the paths of all files."""
        return tuple(sorted(self._files))

    async def free_bytes(self) -> int:
        """Report 1 TiB of free space."""
        return 1 << 40


@dataclass
class _Task:
    started: Started | None = None
    exit: Exit | None = None
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class SimulatedEngine:
    """An `Engine` in which every call succeeds immediately."""

    name = "process"

    def __init__(self, env: Env) -> None:
        self._env = env
        self._tasks: dict[TaskId, _Task] = {}

    async def prepare(
        self, assignment: Assignment, node: NodeFacts, report: Report = ignore_report
    ) -> None:
        """Prepare a task."""
        self._tasks.setdefault(assignment.task.id, _Task())

    async def start(self, task_id: TaskId) -> Started:
        """Start a task."""
        task = self._tasks[task_id]
        if task.started is None:
            task.started = Started(pid=4000 + len(self._tasks), started_at_ns=self._env.wall())
        return task.started

    async def wait(self, task_id: TaskId) -> Exit:
        """Wait until a task is stopped. Simulated tasks never exit on their own."""
        task = self._tasks[task_id]
        await task.ended.wait()
        assert task.exit is not None
        return task.exit

    async def stop(self, task_id: TaskId, policy: StopPolicy | None = None) -> None:
        """Stop a task."""
        task = self._tasks.get(task_id)
        if task is not None and task.exit is None:
            task.exit = Exit(exit_code=143, finished_at_ns=self._env.wall())
            task.ended.set()

    async def remove(self, task_id: TaskId, *retained_volumes: str) -> None:
        """Remove a task."""
        self._tasks.pop(task_id, None)

    async def run_hook(self, task_id: TaskId, run: HookRun) -> str:
        return ""

    async def watch_ports(self, task_id: TaskId, watch: PortWatch) -> PortState:
        """Report that the task listens, which never changes."""
        if watch.open_ports is not None:
            await asyncio.Future()
        return PortState(ports=watch.ports, open_ports=watch.ports or (80,))

    async def probe(self, task_id: TaskId, health: HealthCheck) -> str | None:
        """Report the task as healthy."""
        return None

    async def existing(self) -> Sequence[ExistingTask]:
        """Return all tasks that the engine knows."""
        return [
            ExistingTask(task_id=task_id, engine=self.name, started=task.started, exit=task.exit)
            for task_id, task in self._tasks.items()
        ]

    async def logs(self, task_id: TaskId, query: LogQuery) -> LogReader:
        """Reject the request, because simulated tasks have no logs."""
        raise LogsNotStored("simulated tasks have no logs")

    async def exec(self, task_id: TaskId, spec: ExecSpec) -> Execution:
        """Reject the request, because simulated tasks have no processes."""
        raise Rejected("cannot execute commands in simulated tasks")

    async def close(self) -> None:
        """Do nothing, because there are no resources to release."""
