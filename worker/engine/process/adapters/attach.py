"""Connects the standard streams of a process task to pipes or a terminal before it starts."""

from __future__ import annotations

import asyncio
import contextlib
import os

from skep.domain.messages.execution import ExecOutput, ExecSpec, TerminalSize
from skep.domain.messages.logs import LogStream
from skep.errors import Rejected
from skep.runtime.env import Env
from skep.worker.engine.process.adapters.execution import READ_BYTES
from skep.worker.engine.process.adapters.streams import Streams
from skep.worker.engine.process.adapters.task import TrackedTask
from skep.worker.engine.process.core.launch import Stdio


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
