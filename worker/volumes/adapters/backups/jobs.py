"""Runs the leader's backup jobs; see `skep.manager.operations.backups.jobs` for the outputs.

Dumps are streamed between a command in a task and restic or a client, bypassing the disk. Work on
a volume's files runs in the `helper` process.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from functools import partial
from typing import Protocol, runtime_checkable

import msgspec

from skep.api import codec
from skep.domain import dumpfile
from skep.domain.base import TaskId
from skep.domain.messages.backups import (
    FAILURE_OUTPUT_LIMIT,
    JOB_HEARTBEAT_S,
    BackupJobFailure,
    BackupResult,
)
from skep.domain.messages.execution import ExecOutput, ExecSpec
from skep.domain.messages.logs import LogStream
from skep.domain.spec.stopping import StopPolicy
from skep.domain.tasktext import Text, quote, reveal
from skep.errors import CallError, Fatal, Rejected, Retryable
from skep.restic.backend import SYSTEM_PATH
from skep.restic.errors import Failure, ResticError
from skep.rpc.peers import PeerStreams
from skep.rpc.tunnel import open_tunnel
from skep.runtime.confinement.grant import OPT_OUT
from skep.runtime.env import Env
from skep.runtime.space import NoSpace, SpaceGuard
from skep.worker.engine.adapters.generator_execution import GeneratorExecution, Outputs
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.core.causes import quote_error
from skep.worker.engine.protocol import Engine, Execution
from skep.worker.requests.running import call_owning_engine
from skep.worker.volumes.adapters.backups.files import create_restic
from skep.worker.volumes.adapters.backups.helper import (
    FRAME_HEADER,
    HelperRequest,
    HelperResponse,
    encode_frame,
    list_retained,
)
from skep.worker.volumes.adapters.processes import Process, Processes
from skep.worker.volumes.core import jobs
from skep.worker.volumes.core.jobs import Job, Location

log = logging.getLogger(__name__)

_HELPER = (sys.executable, "-P", "-m", "skep.worker.volumes.adapters.backups.helper")

Chunks = AsyncGenerator[bytes, None]

_DUMP_FILENAME = "dump"
# A dump command may wait for a lock or prepare a file before it writes anything.
DUMP_SILENCE_S = 3600.0
# A database can spend hours on building indexes.
LOAD_LIMIT_S = 24 * 3600.0
TAIL_BYTES = 1000
# Archive readers may leave padding at the end of their input.
UNREAD_LIMIT_BYTES = 16 * 1024


# The arguments are the command and a marker. Without pipefail, `pg_dump | gzip` always succeeds.
_CHOOSE_SHELL = """
if (set -o pipefail) 2>/dev/null; then shell='sh -e -o pipefail'
elif command -v bash >/dev/null; then shell='bash --norc -e -o pipefail'
else
  shell='sh -e'
  case $1 in *[!\\|]\\|[!\\|]*)
    echo "a pipeline needs a shell with pipefail; install bash or remove the pipeline" >&2
    exit 2
  esac
fi
"""
# An engine may discard unread output soon after a command exits. The marker proves that the dump
# is complete, and the shell does not exit until the agent has seen it and closed the input.
_SAVE = _CHOOSE_SHELL + '$shell -c "$1" </dev/null || exit\nprintf %s "$2"\nread -r line || true'
_LOAD = _CHOOSE_SHELL + '$shell -c "$1" || exit\necho "$2 $(wc -c)"'


@runtime_checkable
class _LeavesChildren(Protocol):
    """An execution for which `close` kills only the first process."""

    async def kill_with_children(self, work: BackgroundWork) -> None: ...


class BackupJobs:
    """Handles backup jobs, one at a time for each volume."""

    def __init__(
        self,
        env: Env,
        engines: Mapping[str, Engine],
        processes: Processes,
        peers: PeerStreams | None,
    ) -> None:
        self._env = env
        self._engines = engines
        self._processes = processes
        self._peers = peers
        self._work = BackgroundWork(env, "backups", 1)
        # A file server can block these threads.
        self._reads = BackgroundWork(env, "retained-copies", 2)
        self._running: dict[tuple[str, bool], asyncio.Task[list[ExecOutput]]] = {}

    def start(self, job: Job, location: Location) -> Execution:
        """Start a job. Closing the execution stops it."""
        serve = self._serve if isinstance(job.action, jobs.ReportedAction) else self._relay
        return GeneratorExecution(partial(serve, job, location))

    async def run(
        self, job: Job, location: Location, archive: AsyncIterator[bytes] | None = None
    ) -> BackupResult:
        """Run a `ReportedAction`. Raises ResticError, Rejected, Retryable or OSError on failure."""
        async with self._connect(job) as connected:
            match action := job.action:
                case jobs.SaveDump():
                    restic = create_restic(connected)
                    async with self._exec(_SAVE, action.task_id, action.command) as command:
                        dump, tags = _read_dump(command), (job.operation_id,)
                        return await restic.save_stream(dump, _DUMP_FILENAME, tags=tags)
                case jobs.LoadDump():
                    saved = create_restic(connected).dump(action.snapshot_id, _DUMP_FILENAME)
                    async with self._guard_load(action.task_id, location), saved as chunks:
                        await self._load_dump(action, chunks)
                    return BackupResult()
                case _:
                    return await self._run_helper(connected, location, archive)

    @contextlib.asynccontextmanager
    async def _connect(self, job: Job) -> AsyncIterator[Job]:
        """Yield the job with a repository that restic can reach from this node."""
        if (link := job.repository_link) is None or job.repository is None or self._peers is None:
            yield job
            return
        try:
            async with open_tunnel(self._env, self._peers, link, job.repository) as repository:
                yield msgspec.structs.replace(job, repository=repository, repository_link=None)
        except CallError as error:
            raise ResticError(Failure.UNREACHABLE, error.message) from None

    async def _serve(self, job: Job, location: Location, stdin: AsyncIterator[bytes]) -> Outputs:
        # The stream of a former leader can stay open for a while.
        key = job.volume.name, isinstance(job.action, jobs.RetainedAction)
        if previous := self._running.get(key):
            previous.cancel()
        archive = stdin if isinstance(job.action, jobs.StageArchive) else None
        task = self._env.spawn(f"backups/{job.volume.name}", self._report(job, location, archive))
        self._running[key] = task
        try:
            if archive is not None:
                yield ExecOutput()
            while not (await asyncio.wait((task,), timeout=JOB_HEARTBEAT_S))[0]:
                yield ExecOutput()
            if task.cancelled():
                yield ExecOutput(problem="interrupted by another job for the same volume")
                return
            for output in task.result():
                yield output
        finally:
            if self._running.get(key) is task:
                del self._running[key]
            task.cancel()
            await asyncio.wait((task,))

    async def _export_retained(self, job: Job, location: Location) -> Chunks:
        async with self._open_helper(_create_request(job, location)) as helper:
            stdout = helper.stdout
            with contextlib.suppress(asyncio.IncompleteReadError):
                while size := FRAME_HEADER.unpack(await stdout.readexactly(FRAME_HEADER.size))[0]:
                    yield await stdout.readexactly(size)
            await _read_result(job, helper)

    async def _relay(self, job: Job, location: Location, stdin: AsyncIterator[bytes]) -> Outputs:
        """Exchange a file with a client, which gets no heartbeats."""
        last = ExecOutput(exit_code=0)
        try:
            if isinstance(action := job.action, jobs.ImportDump):
                async with self._guard_load(action.task_id, location):
                    await self._load_dump(action, dumpfile.decode(stdin))
            else:
                if isinstance(action, jobs.ExportDump):
                    chunks = self._export_dump(action)
                else:
                    chunks = self._export_retained(job, location)
                async with contextlib.aclosing(chunks):
                    async for chunk in chunks:
                        yield ExecOutput(data=chunk)
        except CommandFailed as error:
            yield ExecOutput(stream=LogStream.STDERR, data=reveal(error.output).encode())
            last = ExecOutput(problem=error.summary)
        except (Rejected, Retryable, Fatal, CallError, OSError) as error:
            last = ExecOutput(problem=quote_error(error, "the job failed on its node"))
        yield last

    async def _report(
        self, job: Job, location: Location, archive: AsyncIterator[bytes] | None
    ) -> list[ExecOutput]:
        try:
            data = codec.encode(await self.run(job, location, archive))
            outputs = [ExecOutput(data=data, exit_code=0)]
        except (ResticError, CommandFailed) as error:
            details = BackupJobFailure(
                failure=error.failure.value if isinstance(error, ResticError) else "",
                summary=error.summary,
                output=error.output[:FAILURE_OUTPUT_LIMIT],
            )
            outputs = [ExecOutput(data=codec.encode(details)), ExecOutput(problem=error.summary)]
        except (Rejected, Retryable, Fatal, CallError, OSError) as error:
            outputs = [ExecOutput(problem=quote_error(error, "the job failed on its node"))]
        result = outputs[-1].problem or "done"
        log.log(
            logging.DEBUG if isinstance(job.action, jobs.ListRetained) else logging.INFO,
            "volume=%s operation=%s action=%s result=%s",
            *(job.volume.name, job.operation_id, job.action, result),
        )
        return outputs

    @contextlib.asynccontextmanager
    async def _guard_load(self, task_id: TaskId, location: Location) -> AsyncIterator[None]:
        """Stop loading a dump when the volume's disk reaches its reserve."""
        if not location.source.device or location.needs_mount:
            yield
            return
        try:
            async with SpaceGuard(location.source.device).watch():
                yield
        except NoSpace as error:
            # A database would continue with its current statement, such as building an index.
            policy = StopPolicy(signal="SIGKILL", grace_ns=0)
            for engine in self._engines.values():
                self._work.spawn("backups/stop", engine.stop(task_id, policy))
            raise NoSpace(f"{error}, so loading the dump was stopped; free some space") from None

    async def _export_dump(self, action: jobs.ExportDump) -> Chunks:
        """Yield the output of the action's command as a dump file. Raises CommandFailed."""
        async with self._exec(_SAVE, action.task_id, action.command) as command:
            async for chunk in dumpfile.encode(_read_dump(command)):
                yield chunk

    async def _load_dump(
        self, action: jobs.LoadDump | jobs.ImportDump, chunks: AsyncIterator[bytes]
    ) -> None:
        """Run the action's command with a dump as its input. It is killed if `chunks` raises."""
        async with self._exec(_LOAD, action.task_id, action.command) as command:
            sending = self._env.spawn("backups/load/in", _send_dump(command.execution, chunks))
            receiving = self._env.spawn("backups/load/out", _count_unread(command))
            tasks = (sending, receiving)
            try:
                done, pending = await asyncio.wait(
                    tasks, timeout=LOAD_LIMIT_S, return_when=asyncio.FIRST_EXCEPTION
                )
                for task in done:
                    task.result()
                if pending:
                    raise command.error("timed out")
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)
            size_bytes, unread_bytes = sending.result(), receiving.result()
            if unread_bytes >= min(size_bytes, UNREAD_LIMIT_BYTES):
                raise command.error(
                    f"read only {size_bytes - unread_bytes} of {size_bytes} bytes from its stdin"
                )

    @contextlib.asynccontextmanager
    async def _exec(self, script: str, task_id: TaskId, command: str) -> AsyncIterator[_Command]:
        """Run a command in a task, and kill it and its children when the context exits."""
        marker = self._env.ids.new_id()
        spec = ExecSpec(argv=("sh", "-c", script, "sh", command, marker), has_input=True)
        running = await call_owning_engine(self._engines, lambda engine: engine.exec(task_id, spec))
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(running.close)
            # Otherwise, a restore command would take a truncated dump for a complete one.
            if isinstance(running, _LeavesChildren):
                stack.push_async_callback(running.kill_with_children, self._work)
            yield _Command(self._env, running, "dump" if script == _SAVE else "restore", marker)

    async def _run_helper(
        self, job: Job, location: Location, archive: AsyncIterator[bytes] | None
    ) -> BackupResult:
        if not (location.source.device or isinstance(job.action, jobs.RetainedAction)):
            if isinstance(job.action, jobs.Commit | jobs.Revert):
                return BackupResult()
            raise Rejected(f"volume {job.volume.name} does not exist on this node")
        request = _create_request(job, location)
        if isinstance(job.action, jobs.ListRetained) and not location.needs_mount:
            # This job is too frequent to start a process for.
            return await self._reads.in_thread(list_retained, request, job.action)
        async with self._open_helper(request) as helper, contextlib.AsyncExitStack() as stack:
            if archive is not None:
                sending = self._env.spawn("backups/archive", _send_archive(helper, archive))
                stack.push_async_callback(asyncio.wait, (sending,))
                stack.callback(sending.cancel)
            return await _read_result(job, helper)

    @contextlib.asynccontextmanager
    async def _open_helper(self, request: HelperRequest) -> AsyncIterator[Process]:
        # The helper stops when its input is closed, which also happens if the agent dies.
        async with self._processes.open(_HELPER, kill=False) as helper:
            helper.stdin.write(msgspec.json.encode(request) + b"\n")
            yield helper


def _create_request(job: Job, location: Location) -> HelperRequest:
    environment = {
        "PATH": f"{os.environ.get('PATH', SYSTEM_PATH)}:{SYSTEM_PATH}",
        OPT_OUT: os.environ.get(OPT_OUT, ""),
    }
    return HelperRequest(job=job, location=location, environment=environment)


async def _send_archive(helper: Process, archive: AsyncIterator[bytes]) -> None:
    with contextlib.suppress(OSError):  # The helper has exited, and reports the reason itself.
        async for chunk in archive:
            if chunk:
                helper.stdin.write(encode_frame(chunk))
                await helper.stdin.drain()
        helper.stdin.write(encode_frame(b""))


async def _read_result(job: Job, helper: Process) -> BackupResult:
    output = await helper.stdout.read()
    await helper.wait()
    if not output:
        errors = (await helper.stderr.read()).decode(errors="replace")
        raise Rejected("the backup process exited unexpectedly: " + quote(errors[-2000:].strip()))
    response = msgspec.json.decode(output, type=HelperResponse)
    if response.failure is not None:
        raise ResticError(response.failure, response.problem)
    if response.result is None:
        raise Rejected(f"volume {job.volume.name}: " + quote(response.problem, "the job failed"))
    return response.result


class CommandFailed(Rejected):
    """A dump or restore command failed. `output` is the end of its stderr."""

    def __init__(self, summary: Text, output: Text) -> None:
        super().__init__(summary + "\n" + output if output else summary)
        self.summary = summary
        self.output = output


class _Command:
    """A running dump or restore command."""

    def __init__(self, env: Env, execution: Execution, name: str, marker: str) -> None:
        self.execution = execution
        self.marker = marker.encode()
        self._env = env
        self._name = name
        self._stderr = b""

    async def read(self, silence_s: float) -> bytes | None:
        """Return the next part of stdout, or None on success. Raises Rejected on failure."""
        try:
            return await self._env.clock.within(silence_s, self._read())
        except TimeoutError:
            raise self.error(f"wrote nothing for {silence_s:g} s") from None

    def error(self, problem: Text) -> CommandFailed:
        """Return an error that includes the end of the command's stderr."""
        stderr = self._stderr.decode(errors="replace").strip()
        return CommandFailed(f"the {self._name} command " + problem, quote(stderr))

    async def _read(self) -> bytes | None:
        while True:
            output = await self.execution.receive()
            if output.problem:
                raise self.error("failed: " + quote(output.problem))
            if output.exit_code:
                raise self.error(f"exited with code {output.exit_code}")
            if output.exit_code == 0:
                return None
            if output.stream is not LogStream.STDERR:
                return output.data
            self._stderr = (self._stderr + output.data)[-TAIL_BYTES:]


async def _read_dump(command: _Command) -> AsyncIterator[bytes]:
    """Yield the output that precedes the marker."""
    tail, length = b"", len(command.marker)
    while tail != command.marker:
        data = await command.read(DUMP_SILENCE_S)
        if data is None:
            raise command.error("exited before all of its output was received")
        data = tail + data
        tail = data[-length:]
        yield data[:-length]
    await command.execution.end_input()
    while (data := await command.read(DUMP_SILENCE_S)) is not None:
        if data:
            raise command.error("left a background process that is still writing")


async def _send_dump(execution: Execution, chunks: AsyncIterator[bytes]) -> int:
    size_bytes = 0
    async for chunk in chunks:
        size_bytes += len(chunk)
        await execution.send(chunk)
    await execution.end_input()
    return size_bytes


async def _count_unread(command: _Command) -> int:
    """Wait for a restore command, and return the number of input bytes that it did not read."""
    tail = b""
    while (data := await command.read(LOAD_LIMIT_S)) is not None:
        tail = (tail + data)[-TAIL_BYTES:]
    if count := re.search(re.escape(command.marker) + rb" +(\d*)", tail):
        # The count is missing if the image has no `wc`.
        return int(count[1] or 0)
    raise command.error("exited before all of its output was received")
