"""Starts the processes of volume jobs through the launcher, which can confine them."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator

from skep.domain.messages.execution import ExecOutput, ExecSpec
from skep.domain.messages.logs import LogStream
from skep.domain.tasktext import quote
from skep.runtime.env import Env
from skep.worker.engine.adapters.generator_execution import Outputs
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.process.adapters.programs import Program, RunningProcess, start
from skep.worker.engine.process.adapters.streams import Streams

READ_BYTES = 256 * 1024
ERROR_BYTES = 2000


class Process:
    """A running process. Its process group is killed when it exits."""

    def __init__(self, running: RunningProcess, streams: Streams) -> None:
        assert streams.stdin is not None
        self.stdin = streams.stdin
        self.stdout = streams.outputs[LogStream.STDOUT]
        self.stderr = streams.outputs[LogStream.STDERR]
        self.exited: asyncio.Future[int] = asyncio.Future()
        self._running = running
        self._streams = streams
        asyncio.get_running_loop().add_reader(running.pidfd, self._on_exit)

    async def wait(self) -> int:
        """Return the exit code."""
        return await asyncio.shield(self.exited)

    def close(self, *, kill: bool) -> None:
        """Close the standard streams."""
        if kill and not self.exited.done():
            self._kill_group()
        self._streams.close()

    def _on_exit(self) -> None:
        asyncio.get_running_loop().remove_reader(self._running.pidfd)
        self._kill_group()
        self.exited.set_result(self._running.reap())

    def _kill_group(self) -> None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self._running.pid, signal.SIGKILL)


class Processes:
    """Starts processes through the launcher with this socket, or directly if it is ""."""

    def __init__(self, env: Env, launcher: str) -> None:
        self._launcher = launcher
        self._work = BackgroundWork(env, "volume-processes", 2)

    @contextlib.asynccontextmanager
    async def open(self, argv: tuple[str, ...], *, kill: bool = True) -> AsyncIterator[Process]:
        """Start a process, and close it when the context exits. Raises OSError on failure."""

        def close(_: object) -> None:
            if not starting.cancelled() and starting.exception() is None:
                starting.result().close(kill=kill)

        starting = self._work.spawn("volumes/start", self._start(argv))
        try:
            process = await asyncio.shield(starting)
        except asyncio.CancelledError:
            starting.add_done_callback(close)
            raise
        try:
            yield process
        finally:
            process.close(kill=kill)

    async def run(self, volume: str, argv: tuple[str, ...], warning_code: int = 0) -> Outputs:
        """Yield a command's output, and then its result. Raises OSError if it cannot start."""
        async with self.open(argv) as process:
            errors = self._work.spawn("volumes/errors", _read_first_line(process.stderr))
            try:
                while data := await process.stdout.read(READ_BYTES):
                    yield ExecOutput(data=data)
                code = await process.wait()
                reason = quote(await errors) or f"exit code {code}"
            finally:
                errors.cancel()
        if code in (0, warning_code):
            yield ExecOutput(exit_code=code)
        else:
            yield ExecOutput(problem=f"volume {volume}: " + reason)

    async def _start(self, argv: tuple[str, ...]) -> Process:
        streams, program = Streams(), Program(argv=argv)
        try:
            await streams.open(ExecSpec(argv=argv, has_input=True))
            running = await self._work.in_thread(start, self._launcher, program, streams.child_fds)
        except BaseException:
            streams.close()
            raise
        finally:
            streams.close_child_fds()
        return Process(running, streams)


async def _read_first_line(stream: asyncio.StreamReader) -> str:
    """Read a stream to its end. tar's last line only refers to previous errors."""
    head = b""
    while data := await stream.read(READ_BYTES):
        head = (head + data)[:ERROR_BYTES]
    return head.decode(errors="replace").strip().partition("\n")[0]
