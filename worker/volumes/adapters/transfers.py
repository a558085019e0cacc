"""Copies a volume from another node with rsync, for a move.

The agents relay rsync's protocol over a peer stream. Each side builds its own command line, and
confines it to the volume, without a network. On the source, the volume is read-only.

Each pass starts with the volume's record of shipped files, which ends with an empty frame.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import signal
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from skep.domain.messages.execution import (
    ExecOutput,
    ExecSpec,
    TransferStep,
    VolumeJob,
    VolumeTransfer,
)
from skep.domain.messages.logs import LogStream
from skep.domain.spec.service import PROCESS
from skep.domain.spec.storage import LOCAL
from skep.errors import CallError, Rejected, Retryable, StreamBroken
from skep.rpc.peers import CHUNK_BYTES, PeerStreams, relay
from skep.runtime.confinement.grant import Grant, confine
from skep.runtime.env import Env, Stream
from skep.runtime.pressure import Pressure
from skep.runtime.space import NoSpace, SpaceGuard
from skep.worker.engine.adapters.generator_execution import GeneratorExecution, Outputs
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.core.causes import quote_error
from skep.worker.engine.docker.adapters import shipped_record
from skep.worker.engine.process.adapters.host import can_mount
from skep.worker.engine.process.adapters.programs import Program, RunningProcess, start
from skep.worker.engine.process.adapters.streams import Streams
from skep.worker.engine.protocol import Execution
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.driver import VolumeSpec
from skep.worker.volumes.adapters.backups.mounts import reject_nested_mounts
from skep.worker.volumes.adapters.backups.retained import has_files

if TYPE_CHECKING:
    from skep.worker.engine.docker.adapters.engine import DockerEngine

Report = Callable[[int], None]

PROGRESS_S = 0.5
ERROR_BYTES = 500
RECORD_LIMIT_BYTES = 32 * 1024 * 1024
# rsync's exit codes for files that changed or vanished while they were read.
_CHANGED = (23, 24)
# rsync's exit codes for a broken connection.
_DISCONNECTED = (10, 12)
_PROGRESS = re.compile(rb" *(\d{1,15}) +\d+% .*")

_OPTIONS = "--archive --hard-links --acls --xattrs --sparse --inplace --numeric-ids"
# "-e." lists the protocol features that clients have had since rsync 3.2.0.
_SEND = f"exec rsync --server --sender -e.iLsfxCIv {_OPTIONS} {{checksum}} . ./"
# The lock waits for a process that a killed agent has left behind. rsync never separates files that
# are linked only on the receiver, so the links of the previous pass are removed first. The "remote
# shell" connects rsync to the script's stdin and stdout. The command substitution waits until its
# output has been passed on, because no process outlives the script.
_RECEIVE = f"""
exec 3<&0 4>&1 1>&2 9<.
flock -w 60 9 || {{{{ echo "an earlier copy is still running"; exit 2; }}}}
find . -path ./.skep-restore -prune -o ! -type d -links +1 -exec rm -f {{{{}}}} + || exit 2
code=$(
  exec 5>&1 1>&2
  rsync {_OPTIONS} {{checksum}} --delete --modify-window=-1 --info=progress2 --no-human-readable \
    --exclude=/.skep-restore \
    --blocking-io --rsh="sh -c 'setsid -f cat >&4; exec cat <&3 4>&- 5>&-'" source:./ ./
  echo $? >&5
)
sync -f . || exit 2
exit "$code"
"""
# rsync does not notice a closed connection while it computes a checksum. The loop therefore kills
# the script once the agent no longer reads its stderr.
_PROLOGUE = """
(trap '' PIPE; while sleep 1 && echo >&2; do :; done; kill -9 0) >/dev/null &
set -e
cd -- "$0"
exec "$@"
"""
# Neither side knows in advance whether the volume has `trusted.*` attributes.
_SEND_GRANT = Grant(reads_volume=True, privileged_xattrs=True)
_RECEIVE_GRANT = Grant(writes_volume=True, privileged_xattrs=True)
# du fails if a file vanishes, but still prints the total.
_MEASURE = "du --summarize --block-size=1 --exclude=./.skep-restore ."


class VolumeTransfers:
    """Performs the steps of a move on this node; see `TransferStep`."""

    def __init__(
        self,
        env: Env,
        storage: Storage,
        docker: DockerEngine | None,
        launcher: str,
        peers: PeerStreams,
    ) -> None:
        self._env = env
        self._storage = storage
        self._docker = docker
        self._launcher = launcher
        self._peers = peers
        self._work = BackgroundWork(env, "transfers", 1)
        self._latest: dict[str, asyncio.Task[None]] = {}

    def start(self, job: VolumeJob, transfer: VolumeTransfer) -> Execution:
        """Start a step. Raises Rejected if this node cannot take part in moves."""
        if not can_mount():
            raise Rejected("moving a volume requires an agent that runs as root")
        if shutil.which("rsync", path="/usr/bin:/bin") is None:
            raise Rejected(
                "rsync is not installed; install it, for example with: apt install rsync"
            )
        return GeneratorExecution(partial(self._run, job, transfer))

    async def _run(
        self, job: VolumeJob, transfer: VolumeTransfer, stdin: AsyncIterator[bytes]
    ) -> Outputs:
        steps = {
            TransferStep.MEASURE: self._measure,
            TransferStep.CHECK: self._check,
            TransferStep.SEND: self._send,
            TransferStep.RECEIVE: self._receive,
        }
        reports: asyncio.Queue[ExecOutput] = asyncio.Queue()

        def report(size_bytes: int) -> None:
            if reports.empty():
                reports.put_nowait(ExecOutput(data=b"%d" % size_bytes))

        async def run() -> None:
            result = ExecOutput(problem=f"volume {job.name}: interrupted", is_partial=True)
            try:
                await steps[transfer.step](job, transfer, report)
                result = ExecOutput(exit_code=0)
            except (Rejected, Retryable, CallError, StreamBroken, OSError) as error:
                is_transient = isinstance(error, Retryable | CallError | StreamBroken)
                problem = f"volume {job.name}: " + quote_error(error)
                result = ExecOutput(problem=problem, is_partial=is_transient)
            finally:
                reports.put_nowait(result)

        # A step of a deposed leader must not write to the volume after this one.
        if (previous := self._latest.get(job.name)) is not None:
            previous.cancel()
        task = self._latest[job.name] = self._work.spawn(f"transfer/{job.name}", run())
        try:
            while True:
                yield await reports.get()
        finally:
            task.cancel()
            if self._latest.get(job.name) is task:
                del self._latest[job.name]

    async def _measure(self, job: VolumeJob, transfer: VolumeTransfer, report: Report) -> None:
        report(await self._read_size(await self._locate(job)))

    async def _check(self, job: VolumeJob, transfer: VolumeTransfer, report: Report) -> None:
        directory, used_bytes = await self._locate(job, create=True), 0
        if await self._work.in_thread(has_files, (directory, ".")):
            if not transfer.overwrite:
                raise Rejected(
                    f"{directory} already contains files, which may be the data that the volume "
                    "should have; wait until 'skep volume ls' lists the unknown copy, and try again"
                )
            used_bytes = max(await self._read_size(directory), 1)
        needed_bytes = transfer.size_bytes - (used_bytes if transfer.no_retain else 0)
        try:
            await self._work.in_thread(_create_guard(transfer, directory).check, needed_bytes)
        except NoSpace as error:
            if transfer.no_retain or not used_bytes:
                raise
            raise NoSpace(
                f"{error}; free some space, or pass --no-retain to overwrite the node's files "
                "instead of retaining them"
            ) from None
        report(used_bytes)

    async def _send(self, job: VolumeJob, transfer: VolumeTransfer, report: Report) -> None:
        assert transfer.link is not None
        script = _SEND.format(checksum="--checksum" if transfer.is_final else "")
        connected, disconnected = asyncio.Event(), asyncio.Event()
        directory, record = await self._locate(job), b""
        if transfer.is_final:
            record = await self._work.in_thread(shipped_record.export, Path(directory))
        async with self._spawn(directory, script, _SEND_GRANT) as process:

            async def serve(stream: Stream) -> None:
                if not connected.is_set():
                    connected.set()
                    try:
                        # If this fails, so does the relay, and the process reports it.
                        with contextlib.suppress(StreamBroken, CallError):
                            await _send_record(stream, record)
                        await process.relay(stream)
                    finally:
                        disconnected.set()

            with self._peers.accept(transfer.link, serve):
                report(0)
                await disconnected.wait()
            await process.check_result(is_final=transfer.is_final)

    async def _receive(self, job: VolumeJob, transfer: VolumeTransfer, report: Report) -> None:
        assert transfer.link is not None
        script = _RECEIVE.format(checksum="--checksum" if transfer.is_final else "")
        directory = await self._locate(job, create=True)
        # An earlier copy of the volume may have left its record here.
        await self._work.in_thread(shipped_record.forget, Path(directory))
        async with contextlib.AsyncExitStack() as stack:
            stream = await self._peers.connect(transfer.link)
            stack.push_async_callback(stream.close)
            record = await _receive_record(stream)
            process = await stack.enter_async_context(
                self._spawn(directory, script, _RECEIVE_GRANT)
            )
            relaying = self._env.spawn("transfer/relay", process.relay(stream))
            stack.callback(relaying.cancel)
            # The source can send more than it has announced.
            async with _create_guard(transfer, directory).watch():
                while not (await asyncio.wait([process.exited], timeout=PROGRESS_S))[0]:
                    report(process.copied_bytes)
            await process.check_result(is_final=transfer.is_final)
            await relaying
        await self._work.in_thread(shipped_record.receive, Path(directory), record)

    async def _read_size(self, directory: str) -> int:
        async with self._spawn(directory, _MEASURE, Grant(reads_volume=True)) as process:
            if match := re.match(rb"\d+", await process.stdout.read()):
                return int(match[0])
            await process.check_result(is_final=True)
        raise Rejected("cannot measure its size")

    async def _locate(self, job: VolumeJob, *, create: bool = False) -> str:
        """Return the directory of the volume of `job.engine`. Raises Rejected if there is none."""
        if job.engine == PROCESS:
            volume, driver = VolumeSpec(name=job.name), self._storage.driver(LOCAL)
            assert driver is not None
            if create:
                await self._work.in_thread(driver.create, volume)
            directory = driver.mount(volume).device
        elif self._docker is None:
            raise Rejected("the Docker engine is not available")
        else:
            if await self._docker.has_volume_options(job.name):
                raise Rejected("it has a driver or driver options, so it is not a local directory")
            if create:
                await self._docker.create_volume(job.name)
            directory = await self._docker.get_volume_directory(job.name)
        if not await self._work.in_thread(os.path.isdir, directory):
            raise Rejected("its directory does not exist")
        await self._work.in_thread(lambda: reject_nested_mounts(Path(directory).resolve()))
        return directory

    @contextlib.asynccontextmanager
    async def _spawn(self, directory: str, script: str, grant: Grant) -> AsyncIterator[_Process]:
        """Run a script that is confined to a directory, and kill it on exit."""
        argv = ("sh", "-c", _PROLOGUE, directory, *confine(grant, "sh", "-c", script))

        async def launch() -> _Process:
            streams = Streams()
            try:
                await streams.open(ExecSpec(argv=argv, has_input=True))
                program = Program(argv=argv)
                running = await self._work.in_thread(
                    start, self._launcher, program, streams.child_fds
                )
            except BaseException:
                streams.close()
                raise
            finally:
                streams.close_child_fds()
            return _Process(self._env, running, streams)

        launching = self._work.spawn("transfer/launch", launch())
        try:
            yield await asyncio.shield(launching)
        finally:
            launching.add_done_callback(_kill_launched)


async def _send_record(stream: Stream, record: bytes) -> None:
    for offset in range(0, len(record) if len(record) <= RECORD_LIMIT_BYTES else 0, CHUNK_BYTES):
        await stream.send(record[offset : offset + CHUNK_BYTES])
    await stream.send(b"")


async def _receive_record(stream: Stream) -> bytes:
    record = bytearray()
    while frame := await stream.receive():
        record += frame
        if len(record) > RECORD_LIMIT_BYTES:
            raise Rejected("its record of shipped files is too large")
    if frame is None:
        raise StreamBroken("the peer closed the connection")
    return bytes(record)


def _create_guard(transfer: VolumeTransfer, directory: str) -> SpaceGuard:
    return SpaceGuard(directory, Pressure.CRITICAL if transfer.no_retain else Pressure.HIGH)


def _kill_launched(launching: asyncio.Task[_Process]) -> None:
    if not launching.cancelled() and launching.exception() is None:
        launching.result().kill()


class _Process:
    """A running script, with rsync's progress and first error message."""

    def __init__(self, env: Env, running: RunningProcess, streams: Streams) -> None:
        self.stdout = streams.outputs[LogStream.STDOUT]
        self.exited: asyncio.Future[int] = asyncio.Future()
        self.copied_bytes = 0
        self._env = env
        self._running = running
        self._streams = streams
        self._error = ""
        self._messages = env.spawn("transfer/messages", self._read_messages())
        asyncio.get_running_loop().add_reader(running.pidfd, self._on_exit)

    def _on_exit(self) -> None:
        asyncio.get_running_loop().remove_reader(self._running.pidfd)
        self._kill_group()
        self.exited.set_result(self._running.reap())

    def _kill_group(self) -> None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self._running.pid, signal.SIGKILL)

    def kill(self) -> None:
        if not self.exited.done():
            self._kill_group()
        self._streams.close()
        self._messages.cancel()

    async def relay(self, stream: Stream) -> None:
        """Connect the process to a peer. If that fails, the process reports a broken connection."""
        assert self._streams.stdin is not None
        with contextlib.suppress(StreamBroken, CallError, OSError):
            await relay(self._env, stream, self.stdout, self._streams.stdin)
        while await self.stdout.read(CHUNK_BYTES):
            pass

    async def check_result(self, *, is_final: bool) -> None:
        """Wait for the exit. Raises Retryable for a broken connection, or else Rejected."""
        code = await asyncio.shield(self.exited)
        if code == 0 or (code in _CHANGED and not is_final):
            return
        await asyncio.wait([self._messages], timeout=PROGRESS_S)
        reason = self._error or f"exit code {code}"
        raise Retryable(reason) if code in _DISCONNECTED else Rejected(reason)

    async def _read_messages(self) -> None:
        rest = b""
        while data := await self._streams.outputs[LogStream.STDERR].read(CHUNK_BYTES):
            *lines, rest = re.split(rb"[\r\n]", rest[:ERROR_BYTES] + data)
            for line in lines:
                if match := _PROGRESS.fullmatch(line):
                    self.copied_bytes = int(match[1])
                elif not self._error and not line.startswith(b"file has vanished"):
                    self._error = line[:ERROR_BYTES].decode(errors="replace").strip()
