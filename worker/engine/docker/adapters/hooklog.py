"""Stores the output of a container's hooks, and merges it into the container's log for readers.

The engine has no API to add to a container's log, and the agent must not open the container's
standard output: the task can replace that with any file, such as a device."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path

from skep.domain.base import replace
from skep.domain.messages.logs import LogLine
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.core.lines import parse_position
from skep.worker.engine.docker.adapters.logs import PAGE_BYTES, PAGE_LINES, ContainerLog
from skep.worker.engine.docker.core import hooklines
from skep.worker.engine.protocol import LogChunk, LogQuery

log = logging.getLogger(__name__)

# How long a reader at the end of a container's log waits for a hook's last lines.
FLUSH_DEADLINE_S = 1.0
# A position is the container log's position, optionally followed by this separator and the
# timestamp of the last hook line.
_SEPARATOR = "."
_TIME_DIGITS = 20


class HookLog:
    """The hook output of one task. Its writers and readers must share one instance."""

    def __init__(self, env: Env, work: BackgroundWork, path: Path) -> None:
        self._env = env
        self._work = work
        self._path = path
        self._lock = threading.Lock()
        self._writers = 0
        self._idle = asyncio.Event()
        self._idle.set()
        self.version = 0
        self.listeners: set[Callable[[], None]] = set()

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Register an active writer for the duration of the context. See `wait_for_writers`."""
        self._writers += 1
        self._idle.clear()
        try:
            yield
        finally:
            self._writers -= 1
            if not self._writers:
                self._idle.set()

    async def wait_for_writers(self) -> None:
        """Wait up to `FLUSH_DEADLINE_S` for all active writers to finish."""
        with contextlib.suppress(TimeoutError):
            await self._env.clock.within(FLUSH_DEADLINE_S, self._idle.wait())

    async def append(self, texts: Sequence[bytes]) -> None:
        """Append lines with the current time. On a disk error, log a warning and drop them."""
        if texts:
            now_ns = self._env.wall()
            await self._store([(now_ns, text) for text in texts], overwrite=False)

    async def replace_all(self, lines: Sequence[LogLine]) -> None:
        """Replace the contents with timestamped lines. Disk errors are handled as in `append`."""
        if lines:
            await self._store([(line.time_ns, line.text) for line in lines], overwrite=True)

    async def read_after(self, time_ns: int) -> list[LogLine]:
        """Return the lines newer than a wall-clock time, oldest first.

        Raises OSError if the read fails.
        """
        if not self._path.exists():
            # Most tasks have no hooks, and their readers should not queue for a thread.
            return []
        return await self._work.in_thread(self._read_after, time_ns)

    async def _store(self, lines: list[tuple[int, bytes]], *, overwrite: bool) -> None:
        try:
            await self._work.in_thread(self._write, lines, overwrite)
        except (OSError, RuntimeError) as error:  # RuntimeError if the engine is closed.
            log.warning("file=%s lost_lines=%d why=%s", self._path, len(lines), error)
        self.version += 1
        while self.listeners:
            self.listeners.pop()()

    def _write(self, lines: list[tuple[int, bytes]], overwrite: bool) -> None:
        # The directory is never created here, since the task may have been removed.
        with self._lock:
            old = self._read()
            new = hooklines.extend(b"" if overwrite else old, lines)
            if new.startswith(old):
                with self._path.open("ab") as file:
                    file.write(new[len(old) :])
            else:
                self._path.write_bytes(new)

    def _read_after(self, time_ns: int) -> list[LogLine]:
        with self._lock:
            return hooklines.decode_lines(self._read(), time_ns)

    def _read(self) -> bytes:
        try:
            return self._path.read_bytes()
        except FileNotFoundError:
            return b""


class MergedLog:
    """A `LogReader` that merges a container's log and its hook output by timestamp.

    Use `open_merged_log` to create one.
    """

    def __init__(self, container: ContainerLog, hooks: HookLog, after_ns: int) -> None:
        self._container = container
        self._hooks = hooks
        self._after_ns = after_ns
        self._pending: deque[LogLine] = deque()
        self._version = -1

    @property
    def position(self) -> str:
        suffix = f"{_SEPARATOR}{self._after_ns}" if self._after_ns else ""
        return self._container.position + suffix

    async def read(self) -> LogChunk:
        await self._fill()
        lines: list[LogLine] = []
        size = 0
        while size < PAGE_BYTES and len(lines) < PAGE_LINES and (line := self._pop()):
            lines.append(line)
            size += len(line.text)
        is_end = self._container.is_at_end and not lines
        return LogChunk(lines=tuple(lines), position=self.position, is_end=is_end)

    async def more(self) -> None:
        if self._pending or self._version != self._hooks.version:
            return
        # New hook output interrupts the wait by expiring its timeout.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:

                def wake() -> None:
                    timeout.reschedule(0)

                self._hooks.listeners.add(wake)
                try:
                    await self._container.more()
                finally:
                    self._hooks.listeners.discard(wake)

    def close(self) -> None:
        self._container.close()

    async def skip(self, count: int) -> None:
        """Discard the oldest `count` lines, or all if there are fewer."""
        while count > 0:
            await self._fill()
            before = count
            while count > 0 and self._pop():
                count -= 1
            if count == before:
                return

    async def _fill(self) -> None:
        await self._container.fill()
        if self._container.is_at_end and self._container.has_exited:
            await self._hooks.wait_for_writers()
        while not self._pending and self._version != (version := self._hooks.version):
            self._pending.extend(await self._hooks.read_after(self._after_ns))
            self._version = version

    def _pop(self) -> LogLine | None:
        """Pop the oldest line. Return None if a source needs refilling or both are empty."""
        head = self._container.peek()
        if not self._pending:
            is_current = self._version == self._hooks.version
            return self._container.pop() if head is not None and is_current else None
        if head is not None and head.time_ns <= self._pending[0].time_ns:
            return self._container.pop()
        if head is None and self._container.has_unread_history:
            return None
        self._after_ns = self._pending[0].time_ns
        return self._pending.popleft()


async def open_merged_log(
    open_container: Callable[[LogQuery], Awaitable[ContainerLog]], hooks: HookLog, query: LogQuery
) -> MergedLog:
    """Open a reader for a task's container log and hook output.

    Raises OSError, or any error raised by `open_container`.
    """
    position, after_ns = _split_position(query.position)
    query = replace(query, position=position)
    excess = 0
    if not position:
        after_ns = max(0, (query.since_ns or 0) - 1)
        if query.tail is not None and (lines := await hooks.read_after(after_ns)):
            if len(lines) > query.tail:
                after_ns = lines[-query.tail - 1].time_ns
            # Each source returns its own tail, so skip the oldest lines of the merged result.
            count = await _count_lines(await open_container(replace(query, follow=False)))
            excess = min(count, query.tail) + min(len(lines), query.tail) - query.tail
    merged = MergedLog(await open_container(query), hooks, after_ns)
    try:
        await merged.skip(excess)
    except BaseException:
        merged.close()
        raise
    return merged


async def _count_lines(container: ContainerLog) -> int:
    count = 0
    with contextlib.closing(container):
        while not (chunk := await container.read()).is_end:
            count += len(chunk.lines)
    return count


def _split_position(position: str) -> tuple[str, int]:
    """Return the container log position and last hook timestamp, or ("", 0) if invalid."""
    if parse_position(position) is not None:
        return position, 0
    container, _, digits = position.rpartition(_SEPARATOR)
    is_valid = parse_position(container) and digits.isdecimal() and len(digits) <= _TIME_DIGITS
    return (container, int(digits)) if is_valid else ("", 0)
