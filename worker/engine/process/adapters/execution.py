"""Runs a command in a process task, or attaches to its main process, with pipes or a terminal."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Collection

from skep.domain.base import pairs
from skep.domain.messages.execution import ExecOutput, ExecSpec, TerminalSize
from skep.domain.messages.logs import LogStream
from skep.errors import Rejected
from skep.runtime import syscalls
from skep.runtime.env import Clock, Env
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.process.adapters import files, pids, programs
from skep.worker.engine.process.adapters.programs import Program, RunningProcess
from skep.worker.engine.process.adapters.streams import Streams
from skep.worker.engine.process.adapters.task import TrackedTask
from skep.worker.engine.process.core.environment import environment_script
from skep.worker.engine.process.core.launch import Stdio, Tools, exec_command

READ_BYTES = 32768
# Child processes may keep the pipes open forever. After the command exits, stop reading once there
# has been no output for this many consecutive polling intervals.
PAUSE_S, PAUSES = 0.25, 2
SIGNAL_BASE = 128


async def start(
    env: Env, work: BackgroundWork, task: TrackedTask, tools: Tools, spec: ExecSpec
) -> ProcessExecution:
    """Start a command in the task's environment, in a new session. Raises Rejected on failure.

    Canceling this call may leave the command running; see `BackgroundWork.start_execution`.
    """
    if spec.user:
        raise Rejected(
            "cannot set the user: commands in a process task always run as the task's user"
        )
    if spec.is_detached:
        raise Rejected("a command in a process task ends with its connection; use 'skep run -d'")
    streams = Streams()
    environment = syscalls.memfd_create("environment")
    try:
        await streams.open(spec)
        running = await work.in_thread(_spawn, task, tools, spec, streams.child_fds, environment)
    except BaseException as error:
        os.close(environment)
        streams.close()
        if isinstance(error, OSError):
            raise Rejected(f"failed to exec {spec.argv[0]}: {error.strerror}") from None
        raise
    finally:
        streams.close_child_fds()
    return ProcessExecution(env, running, streams, environment)


def _spawn(
    task: TrackedTask,
    tools: Tools,
    spec: ExecSpec,
    child_fds: tuple[int, int, int],
    environment: int,
) -> RunningProcess:
    record = task.record
    environ = pairs({**dict(files.read_environment(record)), **dict(spec.env)})
    working_dir = spec.working_dir or record.working_dir
    os.write(
        environment, environment_script(environ, working_dir, tools.python, tools.env).encode()
    )
    # The child opens the file by this path, because an inherited descriptor would stay open in it.
    path = f"/proc/{os.getpid()}/fd/{environment}"
    argv = exec_command(record, str(task.directory), tools, path, spec.argv)
    if spec.is_tty:
        argv = (tools.setsid, "--ctty", "--", *argv)
    program = Program(argv=argv, leads_session=not spec.is_tty)
    with pids.open_namespace(task, tools) as namespace:
        return programs.start(tools.launcher, program, (*child_fds, *namespace))


class ProcessExecution:
    """An `Execution` in a process task.

    `environment` is a file descriptor that is closed when the command exits.
    """

    def __init__(
        self, env: Env, running: RunningProcess, streams: Streams, environment: int
    ) -> None:
        self._clock: Clock = env.clock
        self._running = running
        self._exit_code = 0
        self._chunk_count = 0
        self._streams = streams
        self._environment = environment
        self._ended = asyncio.Event()
        asyncio.get_running_loop().add_reader(running.pidfd, self._on_exit)
        self._outputs: asyncio.Queue[ExecOutput | None] = asyncio.Queue(1)
        self._work = env.spawn(f"exec/{running.pid}", self._run(env))

    def _on_exit(self) -> None:
        asyncio.get_running_loop().remove_reader(self._running.pidfd)
        os.close(self._environment)
        self._exit_code = self._running.reap()
        self._ended.set()

    async def send(self, data: bytes) -> None:
        await self._streams.send(data)

    async def end_input(self) -> None:
        await self._streams.end_input()

    async def resize(self, size: TerminalSize) -> None:
        self._streams.resize(size)

    async def receive(self) -> ExecOutput:
        output = await self._outputs.get()
        if output is not None:
            return output
        return ExecOutput(
            exit_code=self._exit_code if self._exit_code >= 0 else SIGNAL_BASE - self._exit_code
        )

    async def _run(self, env: Env) -> None:
        """Forward all output, then signal the end of the stream."""
        reading = [
            env.spawn(f"exec/{self._running.pid}/{stream.value}", self._read(stream, reader))
            for stream, reader in self._streams.outputs.items()
        ]
        try:
            await self._ended.wait()
            await self._finish(reading)
        finally:
            for read_task in reading:
                read_task.cancel()
            await asyncio.wait(reading)
        await self._outputs.put(None)

    async def _finish(self, reading: Collection[asyncio.Task[None]]) -> None:
        """Wait until all output has been consumed, or until the output is idle.

        A slow consumer does not count as idle. Several idle intervals are required, because this
        process itself may have been stalled.
        """
        pauses = 0
        while pauses < PAUSES:
            previous_count = self._chunk_count
            try:
                await self._clock.within(PAUSE_S, asyncio.wait(reading))
            except TimeoutError:
                is_silent = self._chunk_count == previous_count and not self._outputs.full()
                pauses = pauses + 1 if is_silent else 0
            else:
                return

    async def _read(self, stream: LogStream, reader: asyncio.StreamReader) -> None:
        # Reading a terminal raises an error once the other end is closed.
        with contextlib.suppress(OSError):
            while data := await reader.read(READ_BYTES):
                self._chunk_count += 1
                await self._outputs.put(ExecOutput(stream=stream, data=data))

    async def close(self) -> None:
        if not self._ended.is_set():
            # The command is a session leader, so killing the group also kills its children. With a
            # terminal, it may not have created that session yet.
            for kill in (os.killpg, os.kill):
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    kill(self._running.pid, signal.SIGKILL)
        self._work.cancel()
        await asyncio.wait((self._work,))
        self._streams.close()
        await self._ended.wait()


async def attach(env: Env, task: TrackedTask, spec: ExecSpec) -> ProcessAttachment:
    """Replace a prepared task's log files and stdin. Raises Rejected on failure."""
    streams = Streams()
    try:
        await streams.open(spec)
        if task.started is not None or task.lock.locked():
            raise Rejected("the run has already started")
    except BaseException as error:
        streams.close_child_fds()
        streams.close()
        if isinstance(error, OSError):
            raise Rejected(f"failed to attach to the run: {error.strerror}") from None
        raise
    stdin, stdout, stderr = (f"/proc/{os.getpid()}/fd/{fd}" for fd in streams.child_fds)
    task.stdio = Stdio(stdin=stdin, stdout=stdout, stderr=stderr, is_tty=spec.is_tty)
    return ProcessAttachment(env, task, streams)


class ProcessAttachment:
    """An `Execution` for a task's main process. Its exit code is always 0."""

    def __init__(self, env: Env, task: TrackedTask, streams: Streams) -> None:
        self._task = task
        self._streams = streams
        self._outputs: asyncio.Queue[ExecOutput | None] = asyncio.Queue(1)
        self._open_outputs = len(streams.outputs)
        self._readers = [
            env.spawn(f"attach/{stream.value}", self._read(stream, reader))
            for stream, reader in streams.outputs.items()
        ]
        self._releasing = env.spawn("attach/release", self._release())

    async def _release(self) -> None:
        """Close the task's ends of the streams once it has exited, which ends the output.

        They must stay open until then, because the shim opens them by their descriptor numbers.
        """
        try:
            await self._task.ended.wait()
        finally:
            self._task.stdio = None
            self._streams.close_child_fds()

    async def _read(self, stream: LogStream, reader: asyncio.StreamReader) -> None:
        # Reading a terminal raises an error once the other end is closed.
        with contextlib.suppress(OSError):
            while data := await reader.read(READ_BYTES):
                await self._outputs.put(ExecOutput(stream=stream, data=data))
        await self._outputs.put(None)

    async def send(self, data: bytes) -> None:
        await self._streams.send(data)

    async def end_input(self) -> None:
        await self._streams.end_input()

    async def resize(self, size: TerminalSize) -> None:
        self._streams.resize(size)

    async def receive(self) -> ExecOutput:
        while self._open_outputs:
            if (output := await self._outputs.get()) is not None:
                return output
            self._open_outputs -= 1
        return ExecOutput(exit_code=0)

    async def close(self) -> None:
        pending = (*self._readers, self._releasing)
        for work in pending:
            work.cancel()
        await asyncio.wait(pending)
        self._streams.close()
