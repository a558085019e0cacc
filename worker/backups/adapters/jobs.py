"""Runs the leader's backup jobs; see `skep.manager.operations.backups.jobs` for the outputs."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
import sys
from collections.abc import AsyncIterator, Mapping
from functools import partial
from typing import Protocol, runtime_checkable

import msgspec

from skep.api import codec
from skep.domain import dumpfile
from skep.domain.base import TaskId, replace
from skep.domain.messages.backups import (
    FAILURE_OUTPUT_LIMIT,
    JOB_HEARTBEAT_S,
    BackupAction,
    BackupJob,
    BackupJobFailure,
    BackupResult,
)
from skep.domain.messages.execution import ExecOutput, ExecSpec
from skep.domain.messages.logs import LogStream
from skep.domain.volumes import volume_name_problem
from skep.errors import CallError, Fatal, Rejected, Retryable
from skep.restic.backend import SYSTEM_PATH
from skep.restic.errors import Failure, ResticError
from skep.restic.runner import Restic
from skep.rpc.peers import PeerStreams
from skep.rpc.tunnel import open_tunnel
from skep.runtime.env import Env
from skep.worker.backups.adapters import dumps
from skep.worker.backups.adapters.dumps import CommandFailed
from skep.worker.backups.adapters.location import VolumeLocator
from skep.worker.backups.adapters.protocol import HelperRequest, HelperResponse
from skep.worker.engine.adapters.generator_execution import GeneratorExecution, Outputs
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.process.adapters import programs
from skep.worker.engine.process.adapters.streams import Streams
from skep.worker.engine.protocol import Engine, Execution
from skep.worker.requests.running import call_owning_engine

log = logging.getLogger(__name__)

_HELPER = programs.Program(argv=(sys.executable, "-P", "-m", "skep.worker.backups.adapters.helper"))
# It becomes a directory name and a restic tag.
_OPERATION_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}")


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
        self._running: dict[str, asyncio.Task[list[ExecOutput]]] = {}

    async def start(self, job: BackupJob) -> Execution:
        """Start a job. Closing the execution stops it."""
        is_relayed = job.action in (BackupAction.EXPORT_DUMP, BackupAction.IMPORT_DUMP)
        return GeneratorExecution(partial(self._relay_dump if is_relayed else self._serve, job))

    async def run(self, job: BackupJob) -> BackupResult:
        """Run a job. Raises ResticError, Rejected, Retryable or OSError on failure."""
        if reason := volume_name_problem(job.volume):
            raise Rejected(reason)
        if not _OPERATION_ID.fullmatch(job.operation_id):
            raise Rejected(f"invalid operation ID {job.operation_id[:80]!r}")
        async with self._connect(job) as connected:
            if job.action in (BackupAction.SAVE_DUMP, BackupAction.LOAD_DUMP):
                return await self._run_dump(connected)
            return await self._run_helper(connected)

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
        if previous := self._running.get(job.volume):
            previous.cancel()
        task = self._env.spawn(f"backups/{job.volume}", self._report(job))
        self._running[job.volume] = task
        try:
            while not (await asyncio.wait((task,), timeout=JOB_HEARTBEAT_S))[0]:
                yield ExecOutput()
            if task.cancelled():
                yield ExecOutput(problem="interrupted by another job for the same volume")
                return
            for output in task.result():
                yield output
        finally:
            if self._running.get(job.volume) is task:
                del self._running[job.volume]
            task.cancel()
            await asyncio.wait((task,))

    async def _relay_dump(self, job: BackupJob, stdin: AsyncIterator[bytes]) -> Outputs:
        """Exchange a dump file with a client, which gets no heartbeats."""
        start, last = partial(self._exec, job.task_id or TaskId("")), ExecOutput(exit_code=0)
        try:
            if job.action is BackupAction.IMPORT_DUMP:
                await dumps.load_chunks(self._env, dumpfile.decode(stdin), start, job)
            else:
                async with contextlib.aclosing(dumps.export(self._env, start, job)) as chunks:
                    async for chunk in chunks:
                        yield ExecOutput(data=chunk)
        except dumps.CommandFailed as error:
            yield ExecOutput(stream=LogStream.STDERR, data=error.output.encode())
            last = ExecOutput(problem=error.summary)
        except (Rejected, Retryable, Fatal, CallError, OSError) as error:
            last = ExecOutput(problem=str(error) or type(error).__name__)
        yield last

    async def _report(self, job: BackupJob) -> list[ExecOutput]:
        try:
            outputs = [ExecOutput(data=codec.encode(await self.run(job)), exit_code=0)]
        except (ResticError, CommandFailed) as error:
            details = BackupJobFailure(
                failure=error.failure.value if isinstance(error, ResticError) else "",
                output=error.output[:FAILURE_OUTPUT_LIMIT],
            )
            outputs = [ExecOutput(data=codec.encode(details)), ExecOutput(problem=error.summary)]
        except (Rejected, Retryable, Fatal, CallError, OSError) as error:
            outputs = [ExecOutput(problem=str(error) or type(error).__name__)]
        result = outputs[-1].problem or "done"
        log.info(
            "volume=%s operation=%s action=%s result=%s",
            *(job.volume, job.operation_id, job.action.value, result),
        )
        return outputs

    async def _run_dump(self, job: BackupJob) -> BackupResult:
        task_id = job.task_id
        if job.repository is None or task_id is None or not job.command:
            raise Rejected("a repository, a task and a command are required")
        start = partial(self._exec, task_id)
        transfer = dumps.save if job.action is BackupAction.SAVE_DUMP else dumps.load
        return await transfer(self._env, Restic(job.repository), start, job)

    @contextlib.asynccontextmanager
    async def _exec(self, task_id: TaskId, spec: ExecSpec) -> AsyncIterator[Execution]:
        command = await call_owning_engine(self._engines, lambda engine: engine.exec(task_id, spec))
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(command.close)
            # Otherwise, a restore command would take a truncated dump for a complete one.
            if isinstance(command, _LeavesChildren):
                stack.push_async_callback(command.kill_with_children, self._work)
            yield command

    async def _run_helper(self, job: BackupJob) -> BackupResult:
        location = await self._locator.locate(job)
        if location is None:
            if job.action in (BackupAction.COMMIT, BackupAction.REVERT):
                return BackupResult()
            raise Rejected(f"volume {job.volume} does not exist on this node")
        request = HelperRequest(
            job=job, location=location, search_path=os.environ.get("PATH", SYSTEM_PATH)
        )
        # The helper stops when its input is closed, which also happens if the agent dies.
        with contextlib.closing(Streams()) as streams:
            await streams.open(ExecSpec(argv=(), has_input=True))
            reaped = await self._work.run_shielded("backups/start", self._start_helper(streams))
            assert streams.stdin is not None
            streams.stdin.write(msgspec.json.encode(request) + b"\n")
            output = await streams.outputs[LogStream.STDOUT].read()
            await reaped.wait()
            if not output:
                errors = (await streams.outputs[LogStream.STDERR].read()).decode(errors="replace")
                log.warning("volume=%s helper=failed why=%r", job.volume, errors[-2000:])
                raise Rejected("the backup process exited unexpectedly; see the agent's log")
        response = msgspec.json.decode(output, type=HelperResponse)
        if response.failure is not None:
            raise ResticError(response.failure, response.problem)
        if response.result is None:
            raise Rejected(f"volume {job.volume}: {response.problem}")
        return response.result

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
