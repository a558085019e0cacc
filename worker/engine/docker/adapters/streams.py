"""The standard streams of a container or an exec, on a connection to the engine."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import Any

import aiodocker
import aiohttp

from skep.domain.messages.execution import ExecOutput
from skep.domain.messages.logs import LogStream
from skep.worker.engine.docker.adapters.api import DockerApi

STREAM_ERRORS = (aiohttp.ClientError, aiodocker.DockerError, OSError, AssertionError)
_STDERR = 2
_END_OF_INPUT = b"\x04"


class AttachedStreams:
    """Wraps a stream of aiodocker. Input is discarded once the command no longer takes it.

    Input bypasses the connection's transport, through a second descriptor of its socket. A
    transport does not report the end of the output while it holds unsent input, and it discards
    unread output if a write fails.
    """

    def __init__(self, stream: Any, *, is_tty: bool) -> None:
        self._stream = stream
        self._is_tty = is_tty
        self._socket: socket.socket | None = None
        self._sending = asyncio.Lock()

    async def open(self, api: DockerApi) -> None:
        """Connect to the engine. Raises ApiError or Retryable on failure."""
        await api.call(self._stream.__aenter__())
        connection = self._stream._resp.connection
        # A short command may already have exited.
        if connection is not None and connection.transport is not None:
            self._socket = connection.transport.get_extra_info("socket").dup()

    async def send(self, data: bytes) -> None:
        """Write to the command's input, waiting if it is slow to read."""
        async with self._sending:
            if self._socket is not None:
                with contextlib.suppress(OSError):
                    await asyncio.get_running_loop().sock_sendall(self._socket, data)

    async def end_input(self) -> None:
        """Close the command's input. With a terminal, this sends Ctrl-D."""
        if self._is_tty:
            await self.send(_END_OF_INPUT)
            return
        async with self._sending:
            self._shut_down(socket.SHUT_WR)

    async def receive(self) -> ExecOutput | None:
        """Return the next output, a problem if the connection is lost, or None at the end."""
        try:
            chunk = await self._stream.read_out()
        except STREAM_ERRORS as error:
            await self.close()
            return ExecOutput(problem=f"lost connection to the Docker engine: {error}")
        if chunk is None:
            await self.close()
            return None
        stream = LogStream.STDERR if chunk.stream == _STDERR else LogStream.STDOUT
        return ExecOutput(stream=stream, data=chunk.data)

    async def close(self) -> None:
        """Disconnect, which ends a waiting `send`. Safe to call more than once."""
        self._shut_down(socket.SHUT_RDWR)
        with contextlib.suppress(*STREAM_ERRORS, RuntimeError):
            await self._stream.close()
        async with self._sending:
            if self._socket is not None:
                self._socket.close()
                self._socket = None

    def _shut_down(self, how: int) -> None:
        if self._socket is not None:
            with contextlib.suppress(OSError):
                self._socket.shutdown(how)
