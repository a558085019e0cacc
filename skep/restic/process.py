"""Supervises one restic process: bounds its output, and stops it if it makes no progress."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import signal
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from skep.restic.backend import Backend
from skep.restic.errors import Failure, ResticError, classify
from skep.runtime.confinement.grant import EXIT_UNSUPPORTED, UNSUPPORTED, confine

READ_BYTES = 256 * 1024
# Enough for a listing of 10,000 snapshots.
OUTPUT_LIMIT_BYTES = 16 << 20
LINE_LIMIT = 400
LINES_LIMIT = 64
# More I/O than an idle restic does to refresh its lock.
PROGRESS_BYTES = 64 * 1024
# The time that an interrupted restic gets to remove its lock.
INTERRUPT_GRACE_S = 3.0
_CHECKS_PER_STALL = 10
# A repository can make restic report errors endlessly. Pausing leaves the daemon time for its work.
_LINES_PER_PAUSE, _PAUSE_S = 100, 0.01
_EXIT_INCOMPLETE = 3
_RETRY = re.compile(r"(\w+\(.*?\)) (returned error, retrying|operation successful)")
_UNREADABLE = ("error: ", "can not obtain extended attribute")


class Limits(NamedTuple):
    """Time limits for one restic command."""

    stall_s: float = 300.0
    """How long it may go without reading or writing data."""
    retry_s: float = 60.0
    """How long it may retry one request. Recent versions would continue for 15 minutes."""
    connect_s: float = 5.0
    """How long it may retry its first request."""
    total_s: float = 48 * 3600.0
    """How long it may run. A small snapshot can describe a practically endless tree."""


class ResticProcess:
    """A running restic command. Use `start_process` to create one."""

    def __init__(self, child: asyncio.subprocess.Process, backend: Backend, limits: Limits) -> None:
        self._child = child
        self._backend = backend
        self._limits = limits
        self._lines: deque[str] = deque(maxlen=LINES_LIMIT)
        self._retried_since: dict[str, float] = {}
        self._abort_error: ResticError | None = None
        self._unreadable = ""
        self._has_vanished_files = False
        self._is_waiting_for_caller = False
        self._errors = asyncio.create_task(self._read_errors())
        self._watchdog = asyncio.create_task(self._watch())

    async def feed(self, chunks: AsyncIterator[bytes]) -> int:
        """Write `chunks` to stdin without closing it, and return their size in bytes.

        Raises ResticError if restic exits first.
        """
        stdin, size_bytes = self._child.stdin, 0
        assert stdin is not None
        while True:
            with self._waiting_for_caller():
                chunk = await anext(chunks, None)
            if chunk is None:
                return size_bytes
            size_bytes += len(chunk)
            try:
                stdin.write(chunk)
                await stdin.drain()
            except (OSError, RuntimeError):  # uvloop raises RuntimeError for a closed pipe.
                await self.finish()
                raise ResticError(Failure.INCOMPLETE, "restic stopped reading its input") from None

    async def read(self) -> AsyncIterator[bytes]:
        """Close stdin and yield the output. Raises ResticError at the end if the command failed."""
        assert self._child.stdin is not None
        self._child.stdin.close()
        while self._child.stdout and (chunk := await self._child.stdout.read(READ_BYTES)):
            with self._waiting_for_caller():
                yield chunk
        code = await self._child.wait()
        await asyncio.shield(self._errors)
        if self._abort_error is not None:
            raise self._abort_error
        if code == EXIT_UNSUPPORTED:
            raise ResticError(Failure.NOT_INSTALLED, f"{os.uname().nodename}: {UNSUPPORTED}")
        if self._unreadable and code in (0, _EXIT_INCOMPLETE):
            raise ResticError(Failure.INCOMPLETE, self._unreadable)
        # Unlike later versions, 0.14 counts files that are deleted during a backup as unreadable.
        if code != 0 and not (code == _EXIT_INCOMPLETE and self._has_vanished_files):
            if self._backend.ssh_log is not None:
                for line in self._backend.ssh_log.read(READ_BYTES).strip().splitlines():
                    self._lines.append(self._sanitize(line))
            raise classify(*self._lines, f"exit code {code}")

    async def finish(self) -> str:
        """Close stdin and return the output. Raises ResticError if the command fails."""
        output = bytearray()
        async for chunk in self.read():
            if len(output) < OUTPUT_LIMIT_BYTES:
                output += chunk
            else:
                self._abort(ResticError(Failure.OTHER, "its output is too large"))
        return output.decode(errors="replace")

    async def close(self) -> None:
        """Stop the process. Its stdin stays open until then, so it cannot save partial input."""
        try:
            self._interrupt()
            await _wait_briefly(self._drain)
        finally:
            self._kill()
            self._watchdog.cancel()
        # A process that is blocked on a file server may not exit even now.
        await _wait_briefly(self._drain)
        assert self._child.stdin is not None
        self._child.stdin.close()
        self._errors.cancel()
        await _wait_briefly(self._child.stdin.wait_closed)
        await asyncio.wait((self._errors, self._watchdog))

    async def _drain(self) -> None:
        while self._child.stdout and await self._child.stdout.read(READ_BYTES):
            pass
        await self._child.wait()

    @contextlib.contextmanager
    def _waiting_for_caller(self) -> Iterator[None]:
        self._is_waiting_for_caller = True
        try:
            yield
        finally:
            self._is_waiting_for_caller = False

    def _interrupt(self) -> None:
        if self._child.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._child.pid, signal.SIGINT)

    def _kill(self) -> None:
        """Kill restic and its descendants, such as ssh, which cannot leave its process group."""
        pid = self._child.pid
        is_pid_reused = self._child.returncode is not None and os.path.exists(f"/proc/{pid}")
        if not is_pid_reused:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(pid, signal.SIGKILL)

    def _abort(self, error: ResticError) -> None:
        self._abort_error = self._abort_error or error
        self._kill()

    async def _read_errors(self) -> None:
        assert self._child.stderr is not None
        count = 0
        while not self._child.stderr.at_eof():
            if (count := count + 1) % _LINES_PER_PAUSE == 0:
                await asyncio.sleep(_PAUSE_S)
            try:
                line = self._sanitize(await self._child.stderr.readline())
            except ValueError:
                line = "error: a message is too long"
            if line:
                self._record(line)

    def _sanitize(self, data: bytes) -> str:
        line = data.decode(errors="replace").strip()
        if line.startswith('{"message_type":"exit_error"'):
            with contextlib.suppress(ValueError, KeyError, RecursionError):
                line = str(json.loads(line)["message"]).partition("\n")[0]
        for secret in self._backend.secrets:
            line = line.replace(secret, "[redacted]")
        if len(line) > LINE_LIMIT:
            line = f"{line[: LINE_LIMIT // 2]}...{line[-LINE_LIMIT // 2 :]}"
        return "".join(char if char.isprintable() else "?" for char in line)

    def _record(self, line: str) -> None:
        if line.startswith(_UNREADABLE):
            if line.endswith(": no such file or directory"):
                self._has_vanished_files = True
                return
            self._unreadable = self._unreadable or line.removeprefix("error: ")
        self._lines.append(line)
        if not (retry := _RETRY.match(line)):
            return
        request, now = retry[1], time.monotonic()
        if retry[2] == "operation successful":
            self._retried_since.pop(request, None)
            return
        if len(self._retried_since) > LINES_LIMIT:
            del self._retried_since[next(iter(self._retried_since))]
        error = classify(line)
        is_permanent = error.failure in (Failure.FULL, Failure.DENIED, Failure.DAMAGED)
        limit_s = self._limits.retry_s
        # An early end of file can also be a dropped connection.
        if (is_permanent and "EOF" not in line) or "<config/" in request:
            limit_s = self._limits.connect_s
        is_overdue = now - self._retried_since.setdefault(request, now) >= limit_s
        # A backup is complete even if its credentials cannot remove the lock.
        if is_overdue and not request.startswith("Remove(<lock/"):
            self._abort(error)

    async def _watch(self) -> None:
        # Counting checks instead of time keeps a suspended machine from looking like a stall.
        period_s = self._limits.stall_s / _CHECKS_PER_STALL
        idle_checks, previous_bytes = 0, 0
        for _ in range(int(self._limits.total_s / period_s)):
            await asyncio.sleep(period_s)
            io_bytes = _read_io_bytes(self._child.pid)
            if io_bytes is None or self._is_waiting_for_caller:
                idle_checks = 0
            elif io_bytes - previous_bytes >= PROGRESS_BYTES:
                idle_checks, previous_bytes = 0, io_bytes
            elif (idle_checks := idle_checks + 1) >= _CHECKS_PER_STALL:
                detail = f"restic made no progress for {self._limits.stall_s:g} s"
                self._abort(ResticError(Failure.UNREACHABLE, detail))
        self._abort(ResticError(Failure.OTHER, f"timed out after {self._limits.total_s:g} s"))


async def _wait_briefly(work: Callable[[], Awaitable[None]]) -> None:
    """Run `work` for at most `INTERRUPT_GRACE_S`, ignoring OSError.

    In Python 3.11.2, `wait_for` can lose a cancellation, and `timeout` raises CancelledError in a
    task that was canceled before, so the timeout needs a task of its own.
    """

    async def run() -> None:
        with contextlib.suppress(TimeoutError, OSError):
            async with asyncio.timeout(INTERRUPT_GRACE_S):
                await work()

    await asyncio.create_task(run())


@contextlib.asynccontextmanager
async def start_process(
    argv: Sequence[str], backend: Backend, limits: Limits, *, directory: str, discard: bool
) -> AsyncIterator[ResticProcess]:
    """Run a command in `directory`, with the backend's grant, until the context exits.

    With `discard`, its output is dropped. Raises OSError if it cannot be started.
    """
    child = await asyncio.create_subprocess_exec(
        *confine(backend.grant, *argv),
        pass_fds=backend.grant.files,
        env=backend.environment,
        cwd=directory,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.DEVNULL if discard else asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
        limit=READ_BYTES,
    )
    process = ResticProcess(child, backend, limits)
    try:
        _prefer_for_oom_kill(child.pid)
        yield process
    finally:
        await process.close()


def _prefer_for_oom_kill(pid: int) -> None:
    """Make the kernel kill restic rather than a daemon or a task if memory runs out."""
    with contextlib.suppress(OSError):
        Path(f"/proc/{pid}/oom_score_adj").write_text("1000")


def _read_io_bytes(pid: int) -> int | None:
    """Return the bytes that a process has read and written, or None if that is not tracked."""
    try:
        counters = Path(f"/proc/{pid}/io").read_text()
    except OSError:
        return None
    return sum(map(int, re.findall(r"[rw]char: (\d+)", counters)))
