"""Performs jobs and deletions on the files of a node's volumes."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import os
from collections.abc import AsyncIterator, Mapping
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from skep.domain.messages.execution import ExecOutput
from skep.domain.rows.nodes import RemovedVolume
from skep.domain.spec.service import DOCKER, PROCESS
from skep.domain.spec.storage import LOCAL, SHARED
from skep.domain.volumes import volume_name_problem
from skep.errors import Rejected, Retryable
from skep.runtime.confinement.grant import Grant, confine
from skep.runtime.env import Env
from skep.worker.core.archives import CREATE_COMMAND, CREATE_GRANT
from skep.worker.engine.adapters.generator_execution import GeneratorExecution, Outputs
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.core.causes import quote_error
from skep.worker.engine.process.adapters.host import can_mount
from skep.worker.engine.protocol import Engine, Execution
from skep.worker.storage.adapters.directories import (
    ENGINE_RETENTION,
    VOLUMES,
    backup_state_directory,
    delete,
    delete_files,
    has_workspace,
    restore_workspace,
)
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.driver import MountSource, VolumeSpec
from skep.worker.storage.core.entering import enter_command, path_below
from skep.worker.volumes.adapters.processes import Processes
from skep.worker.volumes.core import jobs
from skep.worker.volumes.core.jobs import Job, Location, VolumeRef

if TYPE_CHECKING:
    from skep.rpc.peers import PeerStreams
    from skep.worker.engine.docker.adapters.engine import DockerEngine
    from skep.worker.volumes.adapters.backups.jobs import BackupJobs
    from skep.worker.volumes.adapters.transfers import VolumeTransfers

log = logging.getLogger(__name__)

# tar's exit code when a file changed while it was being read. The rest of the archive is intact.
TAR_FILE_CHANGED = 1

# Each script runs in the volume's directory.
_EXPORT = f"exec {CREATE_COMMAND}"
_MEASURE = 'size=$(du -sB1 --exclude=./.skep-restore .) && echo "${size%%[!0-9]*}"'
# A volume that needs mounting is mounted in a namespace that disappears with the script.
_MOUNT_SCRIPT = 'set -e\nmount -i -t "$1" -o "$2" -- "$3" /mnt\ncd /mnt\n'
_CHDIR_SCRIPT = 'set -e\ncd -- "$3"\n'


class VolumeOperations:
    """Performs the jobs and deletions that `JobRunner` has verified.

    The code for moves and backups is loaded on first use, so that it costs other nodes no memory.
    """

    def __init__(
        self,
        env: Env,
        storage: Storage,
        engines: Mapping[str, Engine],
        launcher: str,
        peers: PeerStreams | None = None,
    ) -> None:
        self._env = env
        self._storage = storage
        self._engines = engines
        self._docker = cast("DockerEngine | None", engines.get(DOCKER))
        self._peers = peers
        self._locating = BackgroundWork(env, "volume-locations", 4)
        self._processes = Processes(env, launcher)
        self._work = BackgroundWork(env, "volumes", 1)

    async def start(self, job: Job) -> Execution:
        """Start a job. Closing the execution stops it. Raises Rejected or Retryable on failure."""
        if isinstance(job.action, jobs.Delete):
            return GeneratorExecution(partial(_report_errors, self._delete(job.volume)))
        location = await self._locate(job)
        if isinstance(job.action, jobs.Export | jobs.Measure):
            return await self._read(job, location)
        if isinstance(job.action, jobs.MoveStep):
            return self._transfers.start(job.volume.name, job.action, location.source.device)
        return self._backups.start(job, location)

    @cached_property
    def _transfers(self) -> VolumeTransfers:
        from skep.worker.volumes.adapters.transfers import VolumeTransfers

        if self._peers is None:
            raise Rejected("this node does not support volume moves")
        return VolumeTransfers(self._env, self._processes, self._peers)

    @cached_property
    def _backups(self) -> BackupJobs:
        from skep.worker.volumes.adapters.backups.jobs import BackupJobs

        return BackupJobs(self._env, self._engines, self._processes, self._peers)

    async def _locate(self, job: Job) -> Location:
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
        if isinstance(job.action, jobs.Stage if is_external else jobs.CheckTarget | jobs.Receive):
            await self._locating.in_thread(driver.create, spec)
        source = await self._locating.in_thread(driver.mount, spec)
        return self._describe(volume.name, source, is_external=is_external)

    async def _locate_in_engine(self, job: Job) -> Location:
        docker, name = self._docker, job.volume.name
        if docker is None:
            raise Rejected(f"volume {name}: the Docker engine is not available on this node")
        if isinstance(job.action, jobs.MoveStep) and await docker.volumes.has_options(name):
            raise Rejected(
                f"volume {name} has a driver or driver options, so it is not a local directory"
            )
        # The engine mounts such a volume only while a container uses it.
        is_external = not job.volume.is_local or await docker.volumes.is_admin_only(name)
        if isinstance(job.action, jobs.Stage | jobs.CheckTarget | jobs.Receive):
            if is_external:
                raise Rejected(
                    f"cannot restore volume {name} in place: only the Docker engine can mount it; "
                    "restore into a new volume instead"
                )
            await docker.volumes.create(job.volume.mount)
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

    async def _delete(self, volume: VolumeRef) -> Outputs:
        driver = self._storage.driver(volume.driver)
        if driver is None or volume.driver in ("", LOCAL):
            raise Rejected(
                f"cannot delete the data of volume {volume.name}: it is not a shared volume, so "
                "its data remains on its nodes"
            )
        spec = VolumeSpec(name=volume.name, options=volume.driver_options)
        await self._work.in_thread(driver.unmount, spec)
        await self._work.in_thread(driver.remove, spec)
        yield ExecOutput(exit_code=0)

    async def _read(self, job: Job, location: Location) -> Execution:
        name, source = job.volume.name, location.source
        if location.engine_root and job.volume.driver_options:
            raise Rejected(f"storage driver '{job.volume.driver}' not found on this node")
        is_missing = not source.device
        if source.type == "none" and not location.engine_root:
            is_missing = not await self._work.in_thread(os.path.isdir, source.device)
        if is_missing:
            raise Rejected(f"volume {name} has no data on this node yet")
        args: tuple[str, ...] = ("sh", "-c")
        chdir_script, shared = _CHDIR_SCRIPT, self._storage.places.shared
        if relative := path_below(shared, source.device):
            chdir_script = f"set -e\n{enter_command(shared, relative)} || exit 2\n"
        script = chdir_script if source.type == "none" else _MOUNT_SCRIPT
        if source.type != "none" and can_mount():
            args = ("unshare", "--mount", "--propagation", "private", "--", *args)
        elif source.type != "none":
            # Without mounting, the device path does not refer to the volume's data and could be any
            # directory on the node.
            raise Rejected(
                f"volume {name} must be mounted (type {source.type[:80]!r}), which this node's "
                "agent cannot do; use a node whose agent runs as root"
            )
        names = (source.type, source.options, source.device)
        if isinstance(job.action, jobs.Export):
            tool, warning_code = confine(CREATE_GRANT, "sh", "-c", _EXPORT), TAR_FILE_CHANGED
        else:
            tool, warning_code = confine(Grant(reads_volume=True), "sh", "-c", _MEASURE), 0
        argv = (*args, f'{script}shift 3\nexec "$@"', "sh", *names, *tool)
        outputs = self._processes.run(name, argv, warning_code)
        return GeneratorExecution(partial(_report_errors, outputs))

    async def remove(self, removed: RemovedVolume) -> None:
        """Delete a volume's node-local data. Raises Retryable if that is not currently possible."""
        volume, local_driver = VolumeSpec(name=removed.name), self._storage.driver(LOCAL)
        assert local_driver is not None
        # The other engine may have a volume of the same name that does not belong to the cluster.
        if removed.engine == PROCESS and removed.spares_retained:
            await self._work.in_thread(delete_files, Path(local_driver.mount(volume).device))
        elif removed.engine == PROCESS:
            await self._work.in_thread(local_driver.remove, volume)
        elif self._docker is None:
            raise Retryable("the Docker engine is not available on this node")
        elif not removed.principal.is_admin and await self._docker.volumes.is_admin_only(
            removed.name
        ):
            log.warning(
                "volume=%s why=left in the engine because only admins can remove it", removed.name
            )
        else:
            await self._remove_from_engine(self._docker, removed)
        if not volume_name_problem(removed.name):
            with contextlib.suppress(OSError):
                state = backup_state_directory(self._storage.places, removed.name)
                await self._work.in_thread(delete, state)

    async def remove_retained(self, removed: RemovedVolume) -> None:
        """Delete only the copies that were set aside from a volume of `removed.engine`."""
        if removed.engine == PROCESS:
            directory = Path(self._storage.places.own, VOLUMES, restore_workspace(removed.name))
        elif self._docker is not None:
            directory = Path(await self._docker.get_data_root(), ENGINE_RETENTION, removed.name)
        else:
            raise Retryable("the Docker engine is not available on this node")
        # An agent without root may have no access to the engine's directories.
        if await self._work.in_thread(os.path.isdir, directory):
            await self._work.in_thread(delete, directory)

    async def _remove_from_engine(self, docker: DockerEngine, removed: RemovedVolume) -> None:
        if not removed.spares_retained:
            await docker.remove_volume(removed.name)
            await self.remove_retained(removed)
            return
        directory = await docker.volumes.locate(removed.name)
        if directory != "" and await self._work.in_thread(has_workspace, Path(directory)):
            # The engine would delete the workspace with the volume.
            await self._work.in_thread(delete_files, Path(directory), True)
        else:
            await docker.remove_volume(removed.name)


async def _report_errors(outputs: Outputs, stdin: AsyncIterator[bytes]) -> Outputs:
    try:
        async with contextlib.aclosing(outputs):
            async for output in outputs:
                yield output
    except (Rejected, Retryable, OSError) as error:
        yield ExecOutput(problem=quote_error(error))
