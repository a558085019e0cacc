"""Frees the disk space used by the logs of process tasks.

Logs are the only data that a finished process task leaves behind. A reclaimed task keeps its record
and exit status, so that it is never started again.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Mapping
from dataclasses import dataclass
from pathlib import Path

from skep.domain.base import TaskId
from skep.errors import Retryable
from skep.worker.engine.adapters.sizes import directory_bytes
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.process.adapters.log_rotator import LogRotator
from skep.worker.engine.process.adapters.logs import STREAMS
from skep.worker.engine.process.adapters.task import TrackedTask
from skep.worker.engine.protocol import SaveLogs, discard_logs

log = logging.getLogger(__name__)


@dataclass
class ProcessLeftovers:
    """`TaskLeftovers` for process tasks."""

    data_paths: tuple[str, ...]
    tasks: Mapping[TaskId, TrackedTask]
    logs: LogRotator
    work: BackgroundWork
    save_logs: SaveLogs = discard_logs

    async def reclaim(
        self, task_id: TaskId, min_bytes: int = 0, scratch_volumes: tuple[str, ...] = ()
    ) -> bool:
        task = self.tasks.get(task_id)
        if task is None:
            return False
        async with task.lock:
            if task.is_running:
                raise Retryable(f"task {task_id} is still running")
            if min_bytes and await self.work.in_thread(directory_bytes, task.directory) < min_bytes:
                return False
            await self.save_logs((task_id,))
            await self.logs.forget(task_id)
            return await self.work.in_thread(_remove_logs, task.directory)

    async def remove_rotated_logs(self) -> AsyncGenerator[TaskId]:
        for task_id in tuple(self.tasks):
            if await self.logs.remove_rotated(task_id):
                log.info("task=%s rotated_logs=removed why=disk pressure", task_id)
                yield task_id


def has_logs(directory: Path) -> bool:
    """Return whether a task's log files still exist."""
    return any((directory / stream).exists() for stream in STREAMS)


def _remove_logs(directory: Path) -> bool:
    paths = [path for stream in STREAMS for path in directory.glob(f"{stream}*")]
    for path in paths:
        path.unlink(missing_ok=True)
    return bool(paths)
