"""Runs the leader's backup jobs; see `skep.manager.operations.backups.jobs` for the outputs."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from functools import partial
from typing import Protocol, runtime_checkable

import msgspec

from skep.api import codec
from skep.domain import dumpfile
from skep.domain.base import TaskId, replace
from skep.domain.messages.backups import (
    FAILURE_OUTPUT_LIMIT,
    JOB_HEARTBEAT_S,
    OPERATION_ID,
    BackupAction,
    BackupJob,
    BackupJobFailure,
    BackupResult,
)
from skep.domain.messages.execution import ExecOutput, ExecSpec
from skep.domain.messages.logs import LogStream
from skep.domain.spec.stopping import StopPolicy
from skep.domain.tasktext import quote, reveal
from skep.domain.volumes import volume_name_problem
from skep.errors import CallError, Fatal, Rejected, Retryable
from skep.restic.backend import SYSTEM_PATH
from skep.restic.errors import Failure, ResticError
from skep.restic.runner import Restic
from skep.rpc.peers import PeerStreams
from skep.rpc.tunnel import open_tunnel
from skep.runtime.confinement.grant import OPT_OUT
from skep.runtime.env import Env
from skep.runtime.space import NoSpace
from skep.worker.engine.adapters.generator_execution import GeneratorExecution, Outputs
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.core.causes import quote_error
from skep.worker.engine.process.adapters import programs
from skep.worker.engine.process.adapters.streams import Streams
from skep.worker.engine.protocol import Engine, Execution
from skep.worker.requests.running import call_owning_engine
from skep.worker.volumes.adapters.backups import dumps, incoming, workspaces
from skep.worker.volumes.adapters.backups.dumps import CommandFailed
from skep.worker.volumes.adapters.backups.protocol import (
    FRAME_HEADER,
    HelperRequest,
    HelperResponse,
    Location,
    encode_frame,
)
from skep.worker.volumes.adapters.location import VolumeLocator

log = logging.getLogger(__name__)

_HELPER = programs.Program(
    argv=(sys.executable, "-P", "-m", "skep.worker.volumes.adapters.backups.helper")
)

Chunks = AsyncGenerator[bytes, None]


@runtime_checkable
class _LeavesChildren(Protocol):
    """An execution for which `close` kills only the first process."""

    async def kill_with_children(self, work: BackgroundWork) -> None: ...


class BackupJobs:
    """Handles backup jobs, one at a time for each volume."""

    def __init__(
        self,
        env: Env,
        locator: VolumeLocator,
        engines: Mapping[str, Engine],
        launcher: str,
        peers: PeerStreams | None = None,
    ) -> None:
        self._env = env
        self._locator = locator
        self._engines = engines
        self._peers = peers
        self._launcher = launcher
        self._work = BackgroundWork(env, "backups", 1)
        # A file server can block these threads.
        self._reads = BackgroundWork(env, "retained-copies", 2)
        self._running: dict[tuple[str, bool], asyncio.Task[list[ExecOutput]]] = {}

    async def start(self, job: BackupJob) -> Execution:
        """Start a job. Closing the execution stops it."""
        if job.action in (BackupAction.EXPORT_DUMP, BackupAction.IMPORT_DUMP):
            return GeneratorExecution(partial(self._relay, partial(self._relay_dump, job)))
        if job.action is BackupAction.EXPORT_RETAINED:
            return GeneratorExecution(partial(self._relay, lambda _: self._export_retained(job)))
        return GeneratorExecution(partial(self._serve, job))

    async def run(
        self, job: BackupJob, archive: AsyncIterator[bytes] | None = None
    ) -> BackupResult:
        """Run a job. Raises ResticError, Rejected, Retryable or OSError on failure."""
        _check_names(job)
        async with self._connect(job) as connected:
            if job.action in (BackupAction.SAVE_DUMP, BackupAction.LOAD_DUMP):
                return await self._run_dump(connected)
            return await self._run_helper(connected, archive)

    @contextlib.asynccontextmanager
    async def _connect(self, job: BackupJob) -> AsyncIterator[BackupJob]:
        """Yield the job with a repository that restic can reach from this node."""
        if job.link is None or job.repository is None or self._peers is None:
            yield job
            return
        try:
            async with open_tunnel(self._env, self._peers, job.link, job.repository) as repository:
                yield replace(job, repository=repository, link=None)
        except CallError as error:
            raise ResticError(Failure.UNREACHABLE, error.message) from None

    async def _serve(self, job: BackupJob, stdin: AsyncIterator[bytes]) -> Outputs:
        # The stream of a former leader can stay open for a while.
        key = job.volume, job.action.is_for_retained_copies
        if previous := self._running.get(key):
            previous.cancel()
        archive = stdin if job.action is BackupAction.STAGE_ARCHIVE else None
        task = self._env.spawn(f"backups/{job.volume}", self._report(job, archive))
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

    async def _relay_dump(self, job: BackupJob, stdin: AsyncIterator[bytes]) -> Chunks:
        start = partial(self._exec, job.task_id or TaskId(""))
        if job.action is BackupAction.IMPORT_DUMP:
            async with self._guard_load(job):
                await dumps.load_chunks(self._env, dumpfile.decode(stdin), start, job)
        else:
            async with contextlib.aclosing(dumps.export(self._env, start, job)) as chunks:
                async for chunk in chunks:
                    yield chunk

    async def _export_retained(self, job: BackupJob) -> Chunks:
        _check_names(job)
        location = await self._locator.locate(job)
        assert location is not None, job.action
        async with self._open_helper(_create_request(job, location)) as (streams, reaped):
            stdout = streams.outputs[LogStream.STDOUT]
            with contextlib.suppress(asyncio.IncompleteReadError):
                while size := FRAME_HEADER.unpack(await stdout.readexactly(FRAME_HEADER.size))[0]:
                    yield await stdout.readexactly(size)
            await _read_result(job, streams, reaped)

    async def _relay(
        self, exchange: Callable[[AsyncIterator[bytes]], Chunks], stdin: AsyncIterator[bytes]
    ) -> Outputs:
        """Exchange a file with a client, which gets no heartbeats."""
        last = ExecOutput(exit_code=0)
        try:
            async with contextlib.aclosing(exchange(stdin)) as chunks:
                async for chunk in chunks:
                    yield ExecOutput(data=chunk)
        except dumps.CommandFailed as error:
            yield ExecOutput(stream=LogStream.STDERR, data=reveal(error.output).encode())
            last = ExecOutput(problem=error.summary)
        except (Rejected, Retryable, Fatal, CallError, OSError) as error:
            last = ExecOutput(problem=quote_error(error, "the job failed on its node"))
        yield last

    async def _report(
        self, job: BackupJob, archive: AsyncIterator[bytes] | None
    ) -> list[ExecOutput]:
        try:
            outputs = [ExecOutput(data=codec.encode(await self.run(job, archive)), exit_code=0)]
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
            logging.DEBUG if job.action is BackupAction.LIST_RETAINED else logging.INFO,
            "volume=%s operation=%s action=%s result=%s",
            *(job.volume, job.operation_id, job.action.value, result),
        )
        return outputs

    async def _run_dump(self, job: BackupJob) -> BackupResult:
        task_id = job.task_id
        if job.repository is None or task_id is None or not job.command:
            raise Rejected("a repository, a task and a command are required")
        restic, start = Restic(job.repository), partial(self._exec, task_id)
        if job.action is BackupAction.SAVE_DUMP:
            return await dumps.save(self._env, restic, start, job)
        async with self._guard_load(job):
            return await dumps.load(self._env, restic, start, job)

    @contextlib.asynccontextmanager
    async def _guard_load(self, job: BackupJob) -> AsyncIterator[None]:
        """Stop loading a dump when the volume's disk reaches its reserve."""
        location = await self._locator.locate(job)
        if location is None or workspaces.needs_mount(location):
            yield
            return
        try:
            async with incoming.create_guard(job, location.source.device).watch():
                yield
        except NoSpace as error:
            # A database would continue with its current statement, such as building an index.
            policy = StopPolicy(signal="SIGKILL", grace_ns=0)
            for engine in self._engines.values():
                self._work.spawn("backups/stop", engine.stop(job.task_id or TaskId(""), policy))
            remedy = incoming.suggest_remedy(job)
            raise NoSpace(f"{error}, so loading the dump was stopped; {remedy}") from None

    @contextlib.asynccontextmanager
    async def _exec(self, task_id: TaskId, spec: ExecSpec) -> AsyncIterator[Execution]:
        command = await call_owning_engine(self._engines, lambda engine: engine.exec(task_id, spec))
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(command.close)
            # Otherwise, a restore command would take a truncated dump for a complete one.
            if isinstance(command, _LeavesChildren):
                stack.push_async_callback(command.kill_with_children, self._work)
            yield command

    async def _run_helper(
        self, job: BackupJob, archive: AsyncIterator[bytes] | None
    ) -> BackupResult:
        location = await self._locator.locate(job)
        if location is None:
            if job.action in (BackupAction.COMMIT, BackupAction.REVERT):
                return BackupResult()
            raise Rejected(f"volume {job.volume} does not exist on this node")
        request = _create_request(job, location)
        if job.action is BackupAction.LIST_RETAINED and not workspaces.needs_mount(location):
            # This job is too frequent to start a process for.
            return await self._reads.in_thread(workspaces.list_retained, request)
        async with (
            self._open_helper(request) as (streams, reaped),
            contextlib.AsyncExitStack() as stack,
        ):
            if archive is not None:
                sending = self._env.spawn("backups/archive", _send_archive(streams, archive))
                stack.push_async_callback(asyncio.wait, (sending,))
                stack.callback(sending.cancel)
            return await _read_result(job, streams, reaped)

    @contextlib.asynccontextmanager
    async def _open_helper(
        self, request: HelperRequest
    ) -> AsyncIterator[tuple[Streams, asyncio.Event]]:
        # The helper stops when its input is closed, which also happens if the agent dies.
        with contextlib.closing(Streams()) as streams:
            await streams.open(ExecSpec(argv=(), has_input=True))
            reaped = await self._work.run_shielded("backups/start", self._start_helper(streams))
            assert streams.stdin is not None
            streams.stdin.write(msgspec.json.encode(request) + b"\n")
            yield streams, reaped

    async def _start_helper(self, streams: Streams) -> asyncio.Event:
        """Start the helper, and return an event that is set when it has exited."""
        try:
            process = await self._work.in_thread(
                programs.start, self._launcher, _HELPER, streams.child_fds
            )
        finally:
            streams.close_child_fds()
        loop, reaped = asyncio.get_running_loop(), asyncio.Event()

        def reap() -> None:
            loop.remove_reader(process.pidfd)
            process.reap()
            reaped.set()

        loop.add_reader(process.pidfd, reap)
        return reaped


def _check_names(job: BackupJob) -> None:
    if reason := volume_name_problem(job.volume):
        raise Rejected(reason)
    for name in (job.operation_id, job.retained_id or job.operation_id):
        if not OPERATION_ID.fullmatch(name):
            raise Rejected(f"invalid operation ID {name[:80]!r}")


def _create_request(job: BackupJob, location: Location) -> HelperRequest:
    environment = {
        "PATH": f"{os.environ.get('PATH', SYSTEM_PATH)}:{SYSTEM_PATH}",
        OPT_OUT: os.environ.get(OPT_OUT, ""),
    }
    return HelperRequest(job=job, location=location, environment=environment)


async def _send_archive(streams: Streams, archive: AsyncIterator[bytes]) -> None:
    assert streams.stdin is not None
    with contextlib.suppress(OSError):  # The helper has exited, and reports the reason itself.
        async for chunk in archive:
            if chunk:
                streams.stdin.write(encode_frame(chunk))
                await streams.stdin.drain()
        streams.stdin.write(encode_frame(b""))


async def _read_result(job: BackupJob, streams: Streams, reaped: asyncio.Event) -> BackupResult:
    output = await streams.outputs[LogStream.STDOUT].read()
    await reaped.wait()
    if not output:
        errors = (await streams.outputs[LogStream.STDERR].read()).decode(errors="replace")
        raise Rejected("the backup process exited unexpectedly: " + quote(errors[-2000:].strip()))
    response = msgspec.json.decode(output, type=HelperResponse)
    if response.failure is not None:
        raise ResticError(response.failure, response.problem)
    if response.result is None:
        raise Rejected(f"volume {job.volume}: " + quote(response.problem, "the job failed"))
    return response.result
