"""Resolves a job's volume to its files."""

from __future__ import annotations

import dataclasses
import os
from dataclasses import dataclass
from typing import TYPE_CHECKING

from skep.domain.spec.service import PROCESS
from skep.domain.spec.storage import SHARED, Mount, MountKind
from skep.errors import Rejected
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.storage.adapters.directories import backup_state_directory
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.driver import MountSource, VolumeSpec
from skep.worker.volumes.core.jobs import (
    CheckTarget,
    Job,
    MoveStep,
    Receive,
    Stage,
)

if TYPE_CHECKING:
    from skep.worker.engine.docker.adapters.engine import DockerEngine


@dataclass(frozen=True, kw_only=True)
class Location:
    """Where a volume's files are on this node."""

    source: MountSource
    shared_directory: str
    """The node's shared storage, below which symbolic links must not be followed."""
    state_directory: str
    """A private directory on the node for this volume."""
    reservations_directory: str
    """The node's ledger for `SpaceGuard.reserve`."""
    engine_root: str = ""
    """The data root of the volume's engine. `source.device` is empty if the volume is gone."""
    is_external: bool = False
    """Whether options or a plugin define the volume, so that it may depend on a mount."""


class VolumeLocator:
    """Locates volumes in Skep's storage and in the node's Docker engine, if it has one."""

    def __init__(self, env: Env, storage: Storage, docker: DockerEngine | None) -> None:
        self._storage = storage
        self._docker = docker
        self._work = BackgroundWork(env, "volume-locations", 4)

    async def locate(self, job: Job) -> Location:
        """Return the location of a job's volume, which may not exist.

        Raises Rejected or Retryable if the job cannot use the volume.
        """
        volume = job.volume
        driver = self._storage.driver(volume.driver, has_options=bool(volume.driver_options))
        if driver is None or (volume.is_local and volume.engine not in ("", PROCESS)):
            return await self._locate_in_engine(job)
        if volume.driver == SHARED and not self._storage.places.shared:
            raise Rejected(f"volume {volume.name}: {driver.ready()}")
        spec = VolumeSpec(name=volume.name, options=volume.driver_options)
        is_external = not volume.is_local and volume.driver != SHARED
        # A restore puts a directory in place itself.
        if isinstance(job.action, Stage if is_external else CheckTarget | Receive):
            await self._work.in_thread(driver.create, spec)
        source = await self._work.in_thread(driver.mount, spec)
        return self._describe(volume.name, source, is_external=is_external)

    async def _locate_in_engine(self, job: Job) -> Location:
        docker, name = self._docker, job.volume.name
        if docker is None:
            raise Rejected(f"volume {name}: the Docker engine is not available on this node")
        if isinstance(job.action, MoveStep) and await docker.volumes.has_options(name):
            raise Rejected(
                f"volume {name} has a driver or driver options, so it is not a local directory"
            )
        # The engine mounts such a volume only while a container uses it.
        is_external = not job.volume.is_local or await docker.volumes.is_admin_only(name)
        if isinstance(job.action, Stage | CheckTarget | Receive):
            if is_external:
                raise Rejected(
                    f"cannot restore volume {name} in place: only the Docker engine can mount it; "
                    "restore into a new volume instead"
                )
            await docker.volumes.create(Mount(kind=MountKind.VOLUME, source=name, target="/"))
        source = MountSource(await docker.volumes.locate(name))
        location = self._describe(name, source, is_external=is_external)
        return dataclasses.replace(location, engine_root=await docker.get_data_root())

    def _describe(self, name: str, source: MountSource, *, is_external: bool) -> Location:
        places = self._storage.places
        return Location(
            source=source,
            shared_directory=places.shared,
            state_directory=str(backup_state_directory(places, name)),
            reservations_directory=os.path.abspath(f"{places.own}/space-reservations"),
            is_external=is_external,
        )
