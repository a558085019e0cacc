"""Finds the files of the volume that a backup job refers to."""

from __future__ import annotations

import dataclasses
import os
from typing import TYPE_CHECKING

from skep.domain.messages.backups import BackupJob
from skep.domain.spec.service import DOCKER, PROCESS
from skep.domain.spec.storage import LOCAL, SHARED
from skep.errors import Rejected
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.storage.adapters.directories import backup_state_directory
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.driver import MountSource, VolumeSpec
from skep.worker.volumes.adapters.backups.protocol import Location

if TYPE_CHECKING:
    from skep.worker.engine.docker.adapters.engine import DockerEngine


class VolumeLocator:
    """Locates volumes in Skep's storage and in the node's Docker engine, if it has one."""

    def __init__(self, env: Env, storage: Storage, docker: DockerEngine | None) -> None:
        self._storage = storage
        self._docker = docker
        self._work = BackgroundWork(env, "backup-volumes", 4)

    async def locate(self, job: BackupJob) -> Location | None:
        """Return the volume's location, or None if the Docker engine has no such volume.

        The directory may not exist. Raises Rejected or Retryable if the job cannot use the volume.
        """
        driver = self._storage.driver(job.driver, has_options=bool(job.driver_options))
        if driver is None:
            return await self._locate_in_engine(job)
        volume = VolumeSpec(name=job.volume, options=job.driver_options)
        is_local = job.driver in ("", LOCAL) and not job.driver_options
        is_external = not is_local and job.driver != SHARED
        if job.driver == SHARED and not self._storage.places.shared:
            raise Rejected(f"volume {job.volume}: {driver.ready()}")
        if is_external and job.action.is_staging:
            await self._work.in_thread(driver.create, volume)
        source = await self._work.in_thread(driver.mount, volume)
        if is_local and await self._find_engine(job, source) != PROCESS:
            return await self._locate_in_engine(job)
        return self._describe(job, source, is_external=is_external)

    async def _find_engine(self, job: BackupJob, source: MountSource) -> str:
        if job.engine:
            return job.engine
        if self._docker is None or await self._work.in_thread(os.path.isdir, source.device):
            return PROCESS
        return DOCKER if await self._docker.has_volume(job.volume) else PROCESS

    async def _locate_in_engine(self, job: BackupJob) -> Location | None:
        docker = self._docker
        if docker is None:
            raise Rejected(f"volume {job.volume}: the Docker engine is not available on this node")
        # The engine mounts such a volume only while a container uses it.
        is_external = job.driver not in ("", LOCAL) or await docker.is_admin_volume(job.volume)
        if job.action.is_staging:
            if is_external:
                raise Rejected(
                    f"cannot restore volume {job.volume} in place: only the Docker engine can "
                    "mount it; restore into a new volume instead"
                )
            await docker.create_volume(job.volume)
        directory = await docker.get_volume_directory(job.volume)
        if not (directory or job.action.is_for_retained_copies):
            return None
        location = self._describe(job, MountSource(directory), is_external=is_external)
        return dataclasses.replace(location, engine_root=await docker.get_data_root())

    def _describe(self, job: BackupJob, source: MountSource, *, is_external: bool) -> Location:
        places = self._storage.places
        return Location(
            source=source,
            shared_directory=places.shared,
            state_directory=str(backup_state_directory(places, job.volume)),
            reservations_directory=os.path.abspath(f"{places.own}/space-reservations"),
            is_external=is_external,
        )
