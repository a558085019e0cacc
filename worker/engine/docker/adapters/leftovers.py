"""Frees the disk space of exited containers, their scratch volumes, and rotated log files.

A reclaimed task keeps its record, so that a restarted agent still knows how it exited and never
starts it again.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from skep.domain.base import TaskId, replace
from skep.errors import Retryable
from skep.worker.engine.adapters.sizes import directory_bytes
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.adapters.files import ContainerFiles
from skep.worker.engine.docker.adapters.tasks import TaskTracker
from skep.worker.engine.docker.adapters.volumes import remove_scratch_volumes
from skep.worker.engine.docker.core.errors import NOT_FOUND, ApiError, translate_error
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.records import ContainerRecord

log = logging.getLogger(__name__)

# Matches the files of the json-file and local drivers, and the local cache of remote drivers.
_ROTATED_LOG = re.compile(r".+\.log\.[0-9]+(\.gz)?")


@dataclass
class ContainerLeftovers:
    """`TaskLeftovers` for containers. `remove_containers` removes all containers of one task."""

    api: DockerApi
    tasks: TaskTracker
    files: ContainerFiles
    work: BackgroundWork
    remove_containers: Callable[[TaskId], Awaitable[None]]
    data_paths: tuple[str, ...] = ()

    async def reclaim(
        self, task_id: TaskId, min_bytes: int = 0, scratch_volumes: tuple[str, ...] = ()
    ) -> bool:
        if not self.tasks.listed.is_set():
            # Containers that have lost their record are only known after a listing.
            raise Retryable("containers have not been listed yet")
        task = self.tasks.find(task_id)
        if task is None:
            return False
        async with task.lock:
            if self.tasks.find(task_id) is not task:
                return False
            if task.is_running:
                raise Retryable(f"task {task_id} is still running")
            try:
                scratch = await self._find_volumes(scratch_volumes)
                if task.record.is_reclaimed and not scratch:
                    return False
                if min_bytes and await self._total_bytes(task.record, scratch) < min_bytes:
                    return False
                await self.remove_containers(task_id)
                retained = [name for _, name in task.record.volumes if name not in scratch]
                await remove_scratch_volumes(self.api, task.record, retained)
            except ApiError as error:
                raise translate_error(
                    error, f"failed to remove the container of task {task_id}"
                ) from error
            await self.work.in_thread(self.files.remove_hook_log, task_id)
            task.record = replace(task.record, is_reclaimed=True)
            # This also persists an exit status that could not be written while the disk was full.
            with contextlib.suppress(Retryable):
                await self.work.in_thread(self.files.write, task.record)
        return True

    async def remove_rotated_logs(self) -> AsyncGenerator[TaskId]:
        for task in self.tasks:
            container_id = task.record.container_id
            if not (task.is_running and container_id):
                continue
            if await self.work.in_thread(_remove_rotated_logs, self._directory(container_id)):
                log.info("task=%s rotated_logs=removed why=disk pressure", task.record.task_id)
                yield task.record.task_id

    async def _find_volumes(self, names: tuple[str, ...]) -> dict[str, str]:
        """Return the mount points of the named volumes that still exist, by name."""
        mount_points = {}
        for name in names:
            try:
                volume = await self.api.get(ApiPath("volumes", name))
                mount_points[name] = str(volume.get("Mountpoint") or "")
            except ApiError as error:
                if error.status != NOT_FOUND:
                    raise
        return mount_points

    async def _total_bytes(self, record: ContainerRecord, mount_points: dict[str, str]) -> int:
        total = await self._size_bytes(record.container_id)
        with contextlib.suppress(OSError):
            total += self.files.locate_hook_log(record.task_id).stat().st_size
        for path in filter(None, mount_points.values()):
            total += await self.work.in_thread(directory_bytes, Path(path))
        return total

    async def _size_bytes(self, container_id: str) -> int:
        """Return the size of a container's writable layer and logs."""
        try:
            container = await self.api.get(ApiPath("containers", container_id, "json"), size=1)
        except ApiError as error:
            if error.status == NOT_FOUND:
                return 0
            raise
        logs_bytes = await self.work.in_thread(directory_bytes, self._directory(container_id))
        return int(container.get("SizeRw") or 0) + logs_bytes

    def _directory(self, container_id: str) -> Path:
        """Return the directory of a Docker container's logs. Podman does not rotate logs."""
        return Path(self.data_paths[0], "containers", container_id)


def _remove_rotated_logs(directory: Path) -> bool:
    """Remove a container's rotated log files and return whether there were any.

    Docker skips missing files when it reads or rotates logs.
    """
    is_removed = False
    for parent in (directory, directory / "local-logs"):
        with contextlib.suppress(FileNotFoundError):
            for name in filter(_ROTATED_LOG.fullmatch, os.listdir(parent)):
                (parent / name).unlink(missing_ok=True)
                is_removed = True
    return is_removed
