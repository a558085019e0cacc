"""Operations on volume data: export, measure and delete."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from skep.domain.base import replace
from skep.domain.messages.execution import (
    ExecOutput,
    ExecSpec,
    TerminalSize,
    VolumeAction,
    VolumeJob,
)
from skep.domain.messages.logs import LogStream
from skep.domain.rows.nodes import RemovedVolume
from skep.domain.spec.service import DOCKER, PROCESS
from skep.domain.spec.storage import LOCAL
from skep.domain.tasktext import quote
from skep.domain.volumes import volume_name_problem
from skep.errors import Rejected, Retryable
from skep.runtime.confinement.grant import Grant, confine
from skep.runtime.env import Env
from skep.worker.core.archives import CREATE_COMMAND, CREATE_GRANT
from skep.worker.engine.adapters.generator_execution import GeneratorExecution, Outputs
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.process.adapters.host import can_mount
from skep.worker.engine.process.adapters.programs import Program, RunningProcess, start
from skep.worker.engine.process.adapters.streams import Streams
from skep.worker.engine.protocol import Execution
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

if TYPE_CHECKING:
    from skep.rpc.peers import PeerStreams
    from skep.worker.engine.docker.adapters.engine import DockerEngine
    from skep.worker.volumes.adapters.transfers import VolumeTransfers

log = logging.getLogger(__name__)

READ_BYTES = 256 * 1024
ERROR_BYTES = 2000
# tar's exit code when a file changed while it was being read. The rest of the archive is intact.
TAR_FILE_CHANGED = 1

# Each script runs in the volume's directory.
_SCRIPTS = {
    VolumeAction.EXPORT: f"exec {CREATE_COMMAND}",
    VolumeAction.MEASURE: 'size=$(du -sB1 --exclude=./.skep-restore .) && echo "${size%%[!0-9]*}"',
}
_GRANTS = {VolumeAction.EXPORT: CREATE_GRANT, VolumeAction.MEASURE: Grant(reads_volume=True)}
# A volume that needs mounting is mounted in a namespace that disappears with the script.
_MOUNT_SCRIPT = 'set -e\nmount -i -t "$1" -o "$2" -- "$3" /mnt\ncd /mnt\n'
_CHDIR_SCRIPT = 'set -e\ncd -- "$3"\n'


class VolumeOperations:
    """Handles volume operations.

    `docker` is the node's Docker engine, which manages its own volumes. Confining a command
    requires an unrestricted process, so commands are started through `launcher`.
    """

    def __init__(
        self,
        env: Env,
        storage: Storage,
        docker: DockerEngine | None,
        launcher: str,
        peers: PeerStreams | None = None,
    ) -> None:
        self._env = env
        self._storage = storage
        self._docker = docker
        self._launcher = launcher
        self._work = BackgroundWork(env, "volumes", 1)
        self._peers = peers
        self._transfers: VolumeTransfers | None = None

    async def start(self, job: VolumeJob) -> Execution:
        """Start an operation; see `skep.worker.requests.exec.WorkOnVolume`."""
        if reason := volume_name_problem(job.name):
            raise Rejected(reason)
        if job.transfer is not None:
            return self._load_transfers().start(job, job.transfer)
        volume = VolumeSpec(name=job.name, options=job.driver_options)
        driver = self._storage.driver(job.driver, has_options=bool(job.driver_options))
        if job.action is VolumeAction.DELETE:
            if driver is None or job.driver in ("", LOCAL):
                raise Rejected(
                    f"cannot delete the data of volume {job.name}: it is not a shared volume, so "
                    "its data remains on its nodes"
                )
            await self._work.in_thread(driver.unmount, volume)
            return GeneratorExecution(
                partial(_run_once, partial(self._work.in_thread, driver.remove, volume))
            )
        if job.action not in _SCRIPTS:
            raise Rejected(f"unsupported volume action {job.action.value!r}")
        source = await self._locate(job, volume)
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
                f"volume {job.name} must be mounted (type {source.type[:80]!r}), which this node's "
                "agent cannot do; use a node whose agent runs as root"
            )
        names = (source.type, source.options, source.device)
        tool = confine(_GRANTS[job.action], "sh", "-c", _SCRIPTS[job.action])
        program = Program(argv=(*args, f'{script}shift 3\nexec "$@"', "sh", *names, *tool))
        startup = start_volume_process(self._env, self._work, self._launcher, job, program)
        return await self._work.start_execution(f"volumes/{job.name}", startup)

    def _load_transfers(self) -> VolumeTransfers:
        from skep.worker.volumes.adapters.transfers import VolumeTransfers

        if self._peers is None:
            raise Rejected("this node does not support volume moves")
        if self._transfers is None:
            parts = self._env, self._storage, self._docker, self._launcher, self._peers
            self._transfers = VolumeTransfers(*parts)
        return self._transfers

    async def remove(self, removed: RemovedVolume) -> None:
        """Delete a volume's node-local data. Raises Retryable if that is not currently possible."""
        volume, local_driver = VolumeSpec(name=removed.name), self._storage.driver(LOCAL)
        assert local_driver is not None
        engine = removed.engine
        if not engine:
            is_process_volume = await self._work.in_thread(
                os.path.isdir, local_driver.mount(volume).device
            )
            engine = PROCESS if is_process_volume else DOCKER
        # The other engine may have a volume of the same name that does not belong to the cluster.
        if engine == PROCESS and removed.spares_retained:
            await self._work.in_thread(delete_files, Path(local_driver.mount(volume).device))
        elif engine == PROCESS:
            await self._work.in_thread(local_driver.remove, volume)
        elif self._docker is None:
            raise Retryable("the Docker engine is not available on this node")
        elif not removed.principal.is_admin and await self._docker.is_admin_volume(removed.name):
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
            await self.remove_retained(replace(removed, engine=DOCKER))
            return
        directory = await docker.get_volume_directory(removed.name)
        must_stay = (
            await self._work.in_thread(has_workspace, Path(directory)) if directory else False
        )
        if must_stay:
            # The engine would delete the workspace with the volume.
            await self._work.in_thread(delete_files, Path(directory), True)
        else:
            await docker.remove_volume(removed.name)

    async def _locate(self, job: VolumeJob, volume: VolumeSpec) -> MountSource:
        """Return the location of a volume's data. Raises Rejected if it is not on this node."""
        driver = self._storage.driver(job.driver, has_options=bool(job.driver_options))
        if self._docker is not None and (driver is None or job.driver in ("", LOCAL)):
            directory = await self._docker.get_volume_directory(job.name)
            if directory and not job.driver_options:
                return MountSource(directory)
        if driver is None:
            raise Rejected(f"storage driver '{job.driver}' not found on this node")
        source = await self._work.in_thread(driver.mount, volume)
        if source.type == "none" and not await self._work.in_thread(os.path.isdir, source.device):
            raise Rejected(f"volume {job.name} has no data on this node yet")
        return source


async def start_volume_process(
    env: Env, work: BackgroundWork, launcher: str, job: VolumeJob, program: Program
) -> VolumeProcess:
    """Start the command for a volume operation through `launcher`. Raises OSError on failure."""
    streams = Streams()
    try:
        await streams.open(ExecSpec(argv=program.argv, has_input=True))
        running = await work.in_thread(start, launcher, program, streams.child_fds)
    except BaseException:
        streams.close()
        raise
    finally:
        streams.close_child_fds()
    return VolumeProcess(env, running, streams, job)


async def _run_once(work: Callable[[], Awaitable[None]], stdin: AsyncIterator[bytes]) -> Outputs:
    await work()
    yield ExecOutput(exit_code=0)


class VolumeProcess:
    """A running volume operation. Output is never dropped, even if the reader is slow.

    Implements `skep.worker.engine.protocol.Execution`.
    """

    def __init__(self, env: Env, running: RunningProcess, streams: Streams, job: VolumeJob) -> None:
        self._running = running
        self._streams = streams
        self._job = job
        self._exit_code = 0
        self._exited = asyncio.Event()
        asyncio.get_running_loop().add_reader(running.pidfd, self._on_exit)
        self._errors = env.spawn(f"volume/{running.pid}/errors", self._read_errors())

    def _on_exit(self) -> None:
        asyncio.get_running_loop().remove_reader(self._running.pidfd)
        self._exit_code = self._running.reap()
        self._exited.set()

    async def send(self, data: bytes) -> None:
        """Do nothing, because no operation has input."""

    async def end_input(self) -> None:
        """Do nothing, because no operation has input."""

    async def resize(self, size: TerminalSize) -> None:
        """Do nothing, because there is no terminal."""

    async def receive(self) -> ExecOutput:
        if data := await self._streams.outputs[LogStream.STDOUT].read(READ_BYTES):
            return ExecOutput(data=data)
        errors = await asyncio.shield(self._errors)
        await self._exited.wait()
        code = self._exit_code
        if code == 0 or (code == TAR_FILE_CHANGED and self._job.action is VolumeAction.EXPORT):
            return ExecOutput(exit_code=code)
        # Use the first line: tar's last line only refers to previous errors.
        reason = quote(errors.strip().partition("\n")[0]) or f"exit code {code}"
        return ExecOutput(problem=f"volume {self._job.name}: " + reason)

    async def close(self) -> None:
        if not self._exited.is_set():
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self._running.pid, signal.SIGKILL)
        self._streams.close()
        await self._exited.wait()
        self._errors.cancel()
        await asyncio.wait((self._errors,))

    async def _read_errors(self) -> str:
        tail = b""
        while data := await self._streams.outputs[LogStream.STDERR].read(READ_BYTES):
            tail = (tail + data)[-ERROR_BYTES:]
        return tail.decode(errors="replace")
