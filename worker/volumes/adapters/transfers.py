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
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path

from skep.domain.messages.execution import ExecOutput
from skep.errors import CallError, Rejected, Retryable, StreamBroken
from skep.rpc.peers import CHUNK_BYTES, PeerStreams, relay
from skep.runtime.confinement.grant import Grant, confine
from skep.runtime.env import Env, Stream
from skep.runtime.space import SpaceGuard
from skep.worker.engine.adapters.generator_execution import GeneratorExecution, Outputs
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.core.causes import quote_error
from skep.worker.engine.docker.adapters import trees
from skep.worker.engine.process.adapters.host import can_mount
from skep.worker.engine.protocol import Execution
from skep.worker.volumes.adapters.backups.staging import has_files, reject_nested_mounts
from skep.worker.volumes.adapters.processes import Process, Processes
from skep.worker.volumes.core.jobs import CheckSource, CheckTarget, MoveStep, Receive, Send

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

    def __init__(self, env: Env, processes: Processes, peers: PeerStreams) -> None:
        self._env = env
        self._processes = processes
        self._peers = peers
        self._work = BackgroundWork(env, "transfers", 1)
        self._latest: dict[str, asyncio.Task[None]] = {}

    def start(self, name: str, step: MoveStep, directory: str) -> Execution:
        """Start a step. Raises Rejected if this node cannot take part in moves."""
        if not can_mount():
            raise Rejected("moving a volume requires an agent that runs as root")
        if shutil.which("rsync", path="/usr/bin:/bin") is None:
            raise Rejected(
                "rsync is not installed; install it, for example with: apt install rsync"
            )
        return GeneratorExecution(partial(self._run, name, step, directory))

    async def _run(
        self, name: str, step: MoveStep, directory: str, stdin: AsyncIterator[bytes]
    ) -> Outputs:
        reports: asyncio.Queue[ExecOutput] = asyncio.Queue()

        def report(size_bytes: int) -> None:
            if reports.empty():
                reports.put_nowait(ExecOutput(data=b"%d" % size_bytes))

        async def run() -> None:
            result = ExecOutput(problem=f"volume {name}: interrupted", is_partial=True)
            try:
                await self._run_step(step, directory, report)
                result = ExecOutput(exit_code=0)
            except (Rejected, Retryable, CallError, StreamBroken, OSError) as error:
                is_transient = isinstance(error, Retryable | CallError | StreamBroken)
                problem = f"volume {name}: " + quote_error(error)
                result = ExecOutput(problem=problem, is_partial=is_transient)
            finally:
                reports.put_nowait(result)

        # A step of a deposed leader must not write to the volume after this one.
        if (previous := self._latest.get(name)) is not None:
            previous.cancel()
        task = self._latest[name] = self._work.spawn(f"transfer/{name}", run())
        try:
            while True:
                yield await reports.get()
        finally:
            task.cancel()
            if self._latest.get(name) is task:
                del self._latest[name]

    async def _run_step(self, step: MoveStep, directory: str, report: Report) -> None:
        if not await self._work.in_thread(os.path.isdir, directory):
            raise Rejected("its directory does not exist")
        await self._work.in_thread(lambda: reject_nested_mounts(Path(directory).resolve()))
        match step:
            case CheckSource():
                report(await self._read_size(directory))
            case CheckTarget():
                await self._check(step, directory, report)
            case Send():
                await self._send(step, directory, report)
            case Receive():
                await self._receive(step, directory, report)

    async def _check(self, step: CheckTarget, directory: str, report: Report) -> None:
        used_bytes = 0
        if await self._work.in_thread(has_files, (directory, ".")):
            if not step.overwrite:
                raise Rejected(
                    f"{directory} already contains files, which may be the data that the volume "
                    "should have; wait until 'skep volume ls' lists the unknown copy, and try again"
                )
            used_bytes = max(await self._read_size(directory), 1)
        needed_bytes = step.size_bytes - (used_bytes if step.no_retain else 0)
        await self._work.in_thread(SpaceGuard(directory).check, needed_bytes)
        report(used_bytes)

    async def _send(self, step: Send, directory: str, report: Report) -> None:
        script = _SEND.format(checksum="--checksum" if step.is_final else "")
        connected, disconnected = asyncio.Event(), asyncio.Event()
        record = b""
        if step.is_final:
            record = await self._work.in_thread(trees.export_record, Path(directory))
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

            with self._peers.accept(step.link, serve):
                report(0)
                await disconnected.wait()
            await process.check_result(is_final=step.is_final)

    async def _receive(self, step: Receive, directory: str, report: Report) -> None:
        script = _RECEIVE.format(checksum="--checksum" if step.is_final else "")
        # An earlier copy of the volume may have left its record here.
        await self._work.in_thread(trees.forget_record, Path(directory))
        async with contextlib.AsyncExitStack() as stack:
            stream = await self._peers.connect(step.link)
            stack.push_async_callback(stream.close)
            record = await _receive_record(stream)
            process = await stack.enter_async_context(
                self._spawn(directory, script, _RECEIVE_GRANT)
            )
            relaying = self._env.spawn("transfer/relay", process.relay(stream))
            stack.callback(relaying.cancel)
            # The source can send more than it has announced.
            async with SpaceGuard(directory).watch():
                while not (await asyncio.wait([process.exited], timeout=PROGRESS_S))[0]:
                    report(process.copied_bytes)
            await process.check_result(is_final=step.is_final)
            await relaying
        await self._work.in_thread(trees.receive_record, Path(directory), record)

    async def _read_size(self, directory: str) -> int:
        async with self._spawn(directory, _MEASURE, Grant(reads_volume=True)) as process:
            if match := re.match(rb"\d+", await process.stdout.read()):
                return int(match[0])
            await process.check_result(is_final=True)
        raise Rejected("cannot measure its size")

    @contextlib.asynccontextmanager
    async def _spawn(self, directory: str, script: str, grant: Grant) -> AsyncIterator[_Script]:
        """Run a script that is confined to a directory, and kill it on exit."""
        argv = ("sh", "-c", _PROLOGUE, directory, *confine(grant, "sh", "-c", script))
        async with self._processes.open(argv) as process:
            with contextlib.closing(_Script(self._env, process)) as running:
                yield running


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


class _Script:
    """A running script, with rsync's progress and first error message."""

    def __init__(self, env: Env, process: Process) -> None:
        self.stdout = process.stdout
        self.exited = process.exited
        self.copied_bytes = 0
        self._env = env
        self._process = process
        self._error = ""
        self._messages = env.spawn("transfer/messages", self._read_messages())

    def close(self) -> None:
        self._messages.cancel()

    async def relay(self, stream: Stream) -> None:
        """Connect the process to a peer. If that fails, the process reports a broken connection."""
        with contextlib.suppress(StreamBroken, CallError, OSError):
            await relay(self._env, stream, self.stdout, self._process.stdin)
        while await self.stdout.read(CHUNK_BYTES):
            pass

    async def check_result(self, *, is_final: bool) -> None:
        """Wait for the exit. Raises Retryable for a broken connection, or else Rejected."""
        code = await self._process.wait()
        if code == 0 or (code in _CHANGED and not is_final):
            return
        await asyncio.wait([self._messages], timeout=PROGRESS_S)
        reason = self._error or f"exit code {code}"
        raise Retryable(reason) if code in _DISCONNECTED else Rejected(reason)

    async def _read_messages(self) -> None:
        rest = b""
        while data := await self._process.stderr.read(CHUNK_BYTES):
            *lines, rest = re.split(rb"[\r\n]", rest[:ERROR_BYTES] + data)
            for line in lines:
                if match := _PROGRESS.fullmatch(line):
                    self.copied_bytes = int(match[1])
                elif not self._error and not line.startswith(b"file has vanished"):
                    self._error = line[:ERROR_BYTES].decode(errors="replace").strip()
