"""Streams dumps between a command in a task and restic or a client, bypassing the disk."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable

from skep.domain import dumpfile
from skep.domain.base import TaskId
from skep.domain.messages.backups import BackupResult
from skep.domain.messages.execution import ExecSpec
from skep.domain.messages.logs import LogStream
from skep.domain.tasktext import Text, quote
from skep.errors import Rejected
from skep.restic.runner import Restic
from skep.runtime.env import Env
from skep.worker.engine.protocol import Execution
from skep.worker.volumes.core.jobs import (
    ExportDump,
    ImportDump,
    LoadDump,
    SaveDump,
)

FILENAME = "dump"
# A dump command may wait for a lock or prepare a file before it writes anything.
DUMP_SILENCE_S = 3600.0
# A database can spend hours on building indexes.
LOAD_LIMIT_S = 24 * 3600.0
TAIL_BYTES = 1000
# Archive readers may leave padding at the end of their input.
UNREAD_LIMIT_BYTES = 16 * 1024

StartCommand = Callable[[TaskId, ExecSpec], contextlib.AbstractAsyncContextManager[Execution]]
"""Runs a command in a task, and kills it and its children when the context exits."""

# The arguments are the command and a marker. Without pipefail, `pg_dump | gzip` always succeeds.
_CHOOSE_SHELL = """
if (set -o pipefail) 2>/dev/null; then shell='sh -e -o pipefail'
elif command -v bash >/dev/null; then shell='bash --norc -e -o pipefail'
else
  shell='sh -e'
  case $1 in *[!\\|]\\|[!\\|]*)
    echo "a pipeline needs a shell with pipefail; install bash or remove the pipeline" >&2
    exit 2
  esac
fi
"""
# An engine may discard unread output soon after a command exits. The marker proves that the dump
# is complete, and the shell does not exit until the agent has seen it and closed the input.
_SAVE = _CHOOSE_SHELL + '$shell -c "$1" </dev/null || exit\nprintf %s "$2"\nread -r line || true'
_LOAD = _CHOOSE_SHELL + '$shell -c "$1" || exit\necho "$2 $(wc -c)"'


class CommandFailed(Rejected):
    """A dump or restore command failed. `output` is the end of its stderr."""

    def __init__(self, summary: Text, output: Text) -> None:
        super().__init__(summary + "\n" + output if output else summary)
        self.summary = summary
        self.output = output


async def save(
    env: Env, restic: Restic, start: StartCommand, action: SaveDump, tag: str
) -> BackupResult:
    """Save the output of the action's command as a snapshot.

    Raises:
        Rejected: The command failed, or its output was truncated. No snapshot was saved.
        ResticError: The dump is empty or could not be saved.
    """
    async with _start_command(env, start, _SAVE, action) as command:
        return await restic.save_stream(_read_dump(command), FILENAME, tags=(tag,))


async def load(env: Env, restic: Restic, start: StartCommand, action: LoadDump) -> BackupResult:
    """Run the action's command with a saved dump as its input.

    Raises:
        Rejected: The command failed or did not read the dump.
        ResticError: The dump could not be read. The command was killed before the end of its input.
    """
    async with restic.dump(action.snapshot_id, FILENAME) as chunks:
        return await load_chunks(env, chunks, start, action)


async def export(env: Env, start: StartCommand, action: ExportDump) -> AsyncGenerator[bytes, None]:
    """Yield the output of the action's command as a dump file. Raises Rejected if it fails."""
    async with _start_command(env, start, _SAVE, action) as command:
        async for chunk in dumpfile.encode(_read_dump(command)):
            yield chunk


async def load_chunks(
    env: Env, chunks: AsyncIterator[bytes], start: StartCommand, action: LoadDump | ImportDump
) -> BackupResult:
    """Run the action's command with a dump as its input. It is killed if `chunks` raises."""
    async with _start_command(env, start, _LOAD, action) as command:
        sending = env.spawn("backups/load/in", _send_dump(command.execution, chunks))
        receiving = env.spawn("backups/load/out", _count_unread(command))
        tasks = (sending, receiving)
        try:
            done, pending = await asyncio.wait(
                tasks, timeout=LOAD_LIMIT_S, return_when=asyncio.FIRST_EXCEPTION
            )
            for task in done:
                task.result()
            if pending:
                raise command.error("timed out")
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        size_bytes, unread_bytes = sending.result(), receiving.result()
        if unread_bytes >= min(size_bytes, UNREAD_LIMIT_BYTES):
            raise command.error(
                f"read only {size_bytes - unread_bytes} of {size_bytes} bytes from its stdin"
            )
    return BackupResult()


class _Command:
    """A running dump or restore command."""

    def __init__(self, env: Env, execution: Execution, name: str, marker: str) -> None:
        self.execution = execution
        self.marker = marker.encode()
        self._env = env
        self._name = name
        self._stderr = b""

    async def read(self, silence_s: float) -> bytes | None:
        """Return the next part of stdout, or None on success. Raises Rejected on failure."""
        try:
            return await self._env.clock.within(silence_s, self._read())
        except TimeoutError:
            raise self.error(f"wrote nothing for {silence_s:g} s") from None

    def error(self, problem: Text) -> CommandFailed:
        """Return an error that includes the end of the command's stderr."""
        stderr = self._stderr.decode(errors="replace").strip()
        return CommandFailed(f"the {self._name} command " + problem, quote(stderr))

    async def _read(self) -> bytes | None:
        while True:
            output = await self.execution.receive()
            if output.problem:
                raise self.error("failed: " + quote(output.problem))
            if output.exit_code:
                raise self.error(f"exited with code {output.exit_code}")
            if output.exit_code == 0:
                return None
            if output.stream is not LogStream.STDERR:
                return output.data
            self._stderr = (self._stderr + output.data)[-TAIL_BYTES:]


@contextlib.asynccontextmanager
async def _start_command(
    env: Env,
    start: StartCommand,
    script: str,
    action: SaveDump | ExportDump | LoadDump | ImportDump,
) -> AsyncIterator[_Command]:
    marker = env.ids.new_id()
    argv = ("sh", "-c", script, "sh", action.command, marker)
    async with start(action.task_id, ExecSpec(argv=argv, has_input=True)) as execution:
        yield _Command(env, execution, "dump" if script == _SAVE else "restore", marker)


async def _read_dump(command: _Command) -> AsyncIterator[bytes]:
    """Yield the output that precedes the marker."""
    tail, length = b"", len(command.marker)
    while tail != command.marker:
        data = await command.read(DUMP_SILENCE_S)
        if data is None:
            raise command.error("exited before all of its output was received")
        data = tail + data
        tail = data[-length:]
        yield data[:-length]
    await command.execution.end_input()
    while (data := await command.read(DUMP_SILENCE_S)) is not None:
        if data:
            raise command.error("left a background process that is still writing")


async def _send_dump(execution: Execution, chunks: AsyncIterator[bytes]) -> int:
    size_bytes = 0
    async for chunk in chunks:
        size_bytes += len(chunk)
        await execution.send(chunk)
    await execution.end_input()
    return size_bytes


async def _count_unread(command: _Command) -> int:
    """Wait for a restore command, and return the number of input bytes that it did not read."""
    tail = b""
    while (data := await command.read(LOAD_LIMIT_S)) is not None:
        tail = (tail + data)[-TAIL_BYTES:]
    if count := re.search(re.escape(command.marker) + rb" +(\d*)", tail):
        # The count is missing if the image has no `wc`.
        return int(count[1] or 0)
    raise command.error("exited before all of its output was received")
