"""Connects files and the standard streams of this process to remote streams."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import os
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import BinaryIO, Protocol

from skep import portability
from skep.cli.errors import Failure
from skep.client.errors import ClientError
from skep.domain.messages.execution import ExecOutput, TerminalSize
from skep.domain.messages.logs import LogStream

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
    """Relay the standard streams until the command's output ends.

    Raises:
        Failure: Reading stdin has failed. The command's input is then not closed, so that it does
            not take a part for the whole.
    """
    with contextlib.ExitStack() as terminal:
        if is_tty:
            if has_input:
                terminal.enter_context(portability.read_keys(raw=True))
            terminal.enter_context(_forward_resizes(command))
        receiving = asyncio.ensure_future(_receive(command))
        work = [receiving, asyncio.ensure_future(_send(command))] if has_input else [receiving]
        try:
            done, _ = await asyncio.wait(work, return_when=asyncio.FIRST_COMPLETED)
            await asyncio.gather(*done, receiving)
        finally:
            for task in work:
                task.cancel()
            await asyncio.wait(work)


def terminal_size() -> TerminalSize:
    """Return the size of the terminal on stdout."""
    size = os.get_terminal_size(sys.stdout.fileno())
    return TerminalSize(rows=size.lines, columns=size.columns)


def read_stdin() -> AsyncIterator[bytes]:
    """Yield the data on stdin, which may be a terminal, a pipe or a file."""
    return portability.read_chunks(sys.stdin.fileno(), INPUT_BYTES)


@contextlib.contextmanager
def open_atomic(path: str) -> Iterator[BinaryIO]:
    """Open a file with mode 0600 that is moved into place only once complete. Raises OSError."""
    if path == STDIO:
        yield sys.stdout.buffer
        return
    target = Path(path)
    temporary = target.with_name(f".{target.name}.{os.getpid()}.new")
    # The directory may be writable by other users, as /tmp is, so never reuse an existing file.
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with open(fd, "wb") as file:
            yield file
            file.flush()
            os.fsync(fd)
        portability.replace(temporary, target)
    finally:
        temporary.unlink(missing_ok=True)
    portability.sync_directory(target.parent)


async def _receive(command: RemoteCommand) -> None:
    open_output = functools.cache(portability.open_output)
    while (received := await command.receive()) is not None:
        out = sys.stdout if received.stream is LogStream.STDOUT else sys.stderr
        await open_output(out.fileno())(received.data)


async def _send(command: RemoteCommand) -> None:
    is_terminal = sys.stdin.isatty()
    # The output tells whether the command has exited, or the connection was lost.
    with contextlib.suppress(ClientError):
        try:
            async for data in read_stdin():
                await command.send(data)
        except OSError as error:
            # No input is lost if a terminal hangs up, or if nohup has made stdin write-only.
            if not is_terminal and error.errno != errno.EBADF:
                raise Failure(f"cannot read stdin: {error.strerror}") from None
        await command.end_input()


@contextlib.contextmanager
def _forward_resizes(command: RemoteCommand) -> Iterator[None]:
    """Forward terminal size changes to the command."""
    pending: set[asyncio.Future[None]] = set()

    def on_resize() -> None:
        size = terminal_size()
        work = asyncio.ensure_future(command.resize(size.rows, size.columns))
        pending.add(work)
        work.add_done_callback(pending.discard)

    with portability.handle_signals({"SIGWINCH": on_resize}):
        yield
