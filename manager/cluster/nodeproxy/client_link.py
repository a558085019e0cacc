"""Lends a client's stream to the job of an operation, which connects it to a node."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from skep.api import codec
from skep.domain.messages.backups import FAILURE_OUTPUT_LIMIT
from skep.domain.messages.execution import ExecMessage, ExecOutput
from skep.domain.messages.logs import LogStream
from skep.domain.tasktext import Text, quote
from skep.errors import CallError, Code
from skep.runtime.env import Env, Stream

T = TypeVar("T")

# A suspended client must not keep a service stopped.
STALL_LIMIT_S = 600.0


class ClientLink:
    """A client's stream, as the job sees it. The node's exit code does not reach the client.

    Attributes:
        before_end: Awaited before the end of the input is forwarded.
        on_progress: Called with the number of bytes that have been transferred.
        exit_code: The node's exit code, once it has finished.
        detail: The output of a failed command, which only this client may see.
    """

    peer = ""
    certificate = b""

    def __init__(self, env: Env, stream: Stream, *, is_upload: bool) -> None:
        self.before_end: Callable[[], Awaitable[None]] | None = None
        self.on_progress: Callable[[int], None] = lambda size_bytes: None
        self.exit_code: int | None = None
        self.detail: Text = ""
        self._env = env
        self._stream = stream
        self._is_upload = self._expects_input = is_upload
        self._has_started = False
        self._size_bytes = 0
        self._inputs: asyncio.Queue[bytes] = asyncio.Queue(1)
        self._sending = asyncio.Lock()

    async def read_client(self) -> None:
        """Queue the client's frames for the job. Return when the client has closed its stream."""
        while (frame := await self._stream.receive()) is not None:
            await self._inputs.put(frame)

    async def notify(self, operation_id: str) -> None:
        """Tell the client that its operation has changed, unless it is busy with the transfer."""
        if not self._has_started or self.exit_code is not None:
            await self.write(ExecOutput(operation_id=operation_id))

    async def write(self, *outputs: ExecOutput) -> None:
        """Send consecutive messages to the client."""
        async with self._sending:
            for output in outputs:
                await self._stream.send(codec.encode(output))

    async def send(self, frame: bytes) -> None:
        """Forward the node's first message and, in a download, its data."""
        output, is_first = codec.decode(ExecOutput, frame), not self._has_started
        self._has_started = True
        if output.stream is LogStream.STDERR and output.data:
            self.detail = quote(output.data[-FAILURE_OUTPUT_LIMIT:].decode(errors="replace"))
        elif is_first or (output.data and not self._is_upload):
            await self._unless_stalled(self.write(ExecOutput(data=output.data)))
        self._count(output.data)
        self.exit_code = output.exit_code

    async def receive(self) -> bytes | None:
        """Return the client's next frame."""
        get = self._inputs.get()
        frame = await (self._unless_stalled(get) if self._expects_input else get)
        if (client_input := codec.decode(ExecMessage, frame).input) is not None:
            self._count(client_input.data)
            if client_input.is_end and self._expects_input:
                self._expects_input = False
                if self.before_end is not None:
                    await self.before_end()
        return frame

    async def close(self) -> None:
        """Do nothing, because the client's handler owns the stream."""

    def _count(self, data: bytes) -> None:
        self._size_bytes += len(data)
        self.on_progress(self._size_bytes)

    async def _unless_stalled(self, work: Awaitable[T]) -> T:
        try:
            return await self._env.clock.within(STALL_LIMIT_S, work)
        except TimeoutError:
            message = f"the client has transferred nothing for {STALL_LIMIT_S / 60:g} minutes"
            raise CallError(Code.UNKNOWN, message) from None
