"""Connects files and the standard streams of this process to remote streams."""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import signal
import sys
import termios
import tty
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import BinaryIO, Protocol

from skep.domain.messages.execution import ExecOutput, TerminalSize
from skep.domain.messages.logs import LogStream
from skep.runtime.diskwork import sync_directory

INPUT_BYTES = 65536
STDIO = "-"


class RemoteCommand(Protocol):
    """The streams of an exec or a run."""

    async def send(self, data: bytes) -> None:
        """Write to the command's stdin."""

    async def end_input(self) -> None:
        """Close the command's stdin."""

    async def resize(self, rows: int, columns: int) -> None:
        """Resize the command's terminal."""

    async def receive(self) -> ExecOutput | None:
        """Return the next chunk of output, or None at its end."""


async def relay(command: RemoteCommand, *, is_tty: bool, has_input: bool) -> None:
    """Relay the standard streams until the command's output ends."""
    sending = asyncio.ensure_future(_send(command)) if has_input else None
    with contextlib.ExitStack() as terminal:
        if is_tty:
            terminal.enter_context(_raw_terminal() if has_input else contextlib.nullcontext())
            terminal.enter_context(_forward_resizes(command))
        try:
            while (received := await command.receive()) is not None:
                out = sys.stdout if received.stream is LogStream.STDOUT else sys.stderr
                await _write(out.fileno(), received.data)
        finally:
            if sending is not None:
                sending.cancel()
                await asyncio.wait((sending,))


def terminal_size() -> TerminalSize:
    """Return the size of the terminal on stdout."""
    size = os.get_terminal_size(sys.stdout.fileno())
    return TerminalSize(rows=size.lines, columns=size.columns)


def read_stdin() -> AsyncIterator[bytes]:
    """Yield the data on stdin, which may be a terminal, a pipe or a file."""
    return read_chunks(sys.stdin.fileno(), INPUT_BYTES)


async def read_chunks(fd: int, size_bytes: int) -> AsyncIterator[bytes]:
    """Yield the data of a file descriptor, without blocking the event loop while it is idle."""
    while True:
        await _wait_ready(fd, for_writing=False)
        if not (data := os.read(fd, size_bytes)):
            return
        yield data


@contextlib.contextmanager
def open_atomic(path: str) -> Iterator[BinaryIO]:
    """Open a file with mode 0600 that is moved into place only once complete. Raises OSError."""
    if path == STDIO:
        yield sys.stdout.buffer
        return
    target = Path(path)
    temporary = target.with_name(f".{target.name}.{os.getpid()}.new")
    # The directory may be writable by other users, as /tmp is, so never reuse an existing file.
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        with open(fd, "wb") as file:
            yield file
            file.flush()
            os.fsync(fd)
        temporary.replace(target)
    finally:
        temporary.unlink(missing_ok=True)
    sync_directory(target.parent)


async def _send(command: RemoteCommand) -> None:
    async for data in read_stdin():
        await command.send(data)
    await command.end_input()


async def _write(fd: int, data: bytes) -> None:
    """Write without blocking the event loop, which must keep the connection alive under a pager.

    The descriptor is shared with other processes, so it cannot be made non-blocking. A pipe that
    is ready accepts PIPE_BUF bytes at once.
    """
    remaining = memoryview(data)
    while remaining:
        if not select.select((), (fd,), (), 0)[1]:
            await _wait_ready(fd, for_writing=True)
        remaining = remaining[os.write(fd, remaining[: select.PIPE_BUF]) :]


async def _wait_ready(fd: int, *, for_writing: bool) -> None:
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    try:
        (loop.add_writer if for_writing else loop.add_reader)(fd, ready.set)
    except PermissionError:
        return  # Files are always ready.
    try:
        await ready.wait()
    finally:
        (loop.remove_writer if for_writing else loop.remove_reader)(fd)


@contextlib.contextmanager
def _raw_terminal() -> Iterator[None]:
    """Put the terminal in raw mode, so that the command receives all keys, including Ctrl-C."""
    fd = sys.stdin.fileno()
    saved_attributes = termios.tcgetattr(fd)
    tty.setraw(fd, termios.TCSADRAIN)
    try:
        yield
    finally:
        with contextlib.suppress(termios.error):  # The terminal may have been closed.
            termios.tcsetattr(fd, termios.TCSADRAIN, saved_attributes)


@contextlib.contextmanager
def _forward_resizes(command: RemoteCommand) -> Iterator[None]:
    """Forward terminal size changes to the command."""
    loop = asyncio.get_running_loop()
    pending: set[asyncio.Future[None]] = set()

    def on_resize() -> None:
        size = terminal_size()
        work = asyncio.ensure_future(command.resize(size.rows, size.columns))
        pending.add(work)
        work.add_done_callback(pending.discard)

    loop.add_signal_handler(signal.SIGWINCH, on_resize)
    try:
        yield
    finally:
        loop.remove_signal_handler(signal.SIGWINCH)
