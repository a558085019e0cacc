"""Standard streams for a remotely attached command: pipes or a terminal."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import struct
import termios

from skep.domain.messages.execution import ExecSpec, TerminalSize
from skep.domain.messages.logs import LogStream

_END_OF_INPUT = b"\x04"


class Streams:
    """The parent's ends of a command's standard streams.

    `child_fds` holds the command's stdin, stdout and stderr. Close them once it has started.
    """

    def __init__(self) -> None:
        self.outputs: dict[LogStream, asyncio.StreamReader] = {}
        self.stdin: asyncio.StreamWriter | None = None
        self.child_fds: tuple[int, int, int] = (-1, -1, -1)
        self._terminal: int | None = None
        self._transports: list[asyncio.BaseTransport] = []

    async def open(self, spec: ExecSpec) -> None:
        """Open the pipes or terminal for a command. Raises OSError on failure."""
        if spec.is_tty:
            parent_fd, child_fd = os.openpty()
            self.child_fds = (child_fd, child_fd, child_fd)
            self._terminal = parent_fd
            if spec.size is not None:
                self.resize(spec.size)
            await self._read(LogStream.STDOUT, parent_fd)
            await self._write(os.dup(parent_fd))
            return
        (stdin, parent_fd), out, err = os.pipe(), os.pipe(), os.pipe()
        self.child_fds = (stdin, out[1], err[1])
        await self._read(LogStream.STDOUT, out[0])
        await self._read(LogStream.STDERR, err[0])
        if spec.has_input:
            await self._write(parent_fd)
        else:
            os.close(parent_fd)

    async def send(self, data: bytes) -> None:
        """Write to the command's input, if it has one."""
        if self.stdin is not None:
            self.stdin.write(data)
            with contextlib.suppress(OSError):  # The command has closed its input.
                await self.stdin.drain()

    async def end_input(self) -> None:
        """Close the command's input. With a terminal, this sends Ctrl-D."""
        if self._terminal is not None:
            await self.send(_END_OF_INPUT)
        elif self.stdin is not None:
            self.stdin.close()

    def close_child_fds(self) -> None:
        """Close the child's ends of the streams."""
        for fd in {*self.child_fds} - {-1}:
            os.close(fd)
        self.child_fds = (-1, -1, -1)

    def resize(self, size: TerminalSize) -> None:
        """Set the terminal's size."""
        limit = (1 << 16) - 1
        rows, columns = (max(0, min(dimension, limit)) for dimension in (size.rows, size.columns))
        if self._terminal is not None:
            with contextlib.suppress(OSError):
                packed = struct.pack("HHHH", rows, columns, 0, 0)
                fcntl.ioctl(self._terminal, termios.TIOCSWINSZ, packed)

    def close(self) -> None:
        """Close the parent's ends of the streams."""
        self._terminal = None
        for transport in self._transports:
            # close() would wait for the command to read the remaining input.
            if isinstance(transport, asyncio.WriteTransport) and not transport.is_closing():
                transport.abort()
            else:
                transport.close()

    async def _read(self, stream: LogStream, fd: int) -> None:
        reader = self.outputs[stream] = asyncio.StreamReader()
        file = os.fdopen(fd, "rb", buffering=0)
        transport, _ = await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), file
        )
        self._transports.append(transport)

    async def _write(self, fd: int) -> None:
        loop = asyncio.get_running_loop()
        transport, protocol = await loop.connect_write_pipe(
            asyncio.streams.FlowControlMixin, os.fdopen(fd, "wb", buffering=0)
        )
        self._transports.append(transport)
        self.stdin = asyncio.StreamWriter(transport, protocol, None, loop)
