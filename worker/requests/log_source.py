"""Reads the matching lines of one task, wherever its log currently is.

An engine removes a task only after the store has a copy. A chunk from the engine is therefore
intact if the store has no copy after it was read. Otherwise, the reader continues in the store.

Positions differ between the two, but both have the same lines in the same order. A cursor
therefore identifies the last line that was sent, and a reader of the retained log skips up to it.
"""

from __future__ import annotations

import re
import zlib
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.logs import LogFilter, LogOrigin
from skep.domain.messages.logs import LogLine, LogNoticeKind
from skep.domain.messages.session import LogPage, LogStreamRequest
from skep.errors import Rejected, Retryable
from skep.worker.engine.protocol import Engine, LogChunk, LogQuery, LogReader
from skep.worker.logs.protocol import POSITION_PREFIX, LogStore
from skep.worker.requests.running import call_owning_engine

REORDER_WINDOW_NS = SECOND_NS
"""How far the timestamps of stdout and stderr can be out of order."""
# How much to hold back while looking for a line that may have been dropped.
_HELD_BYTES_LIMIT = 256 * 1024
_LINE_BYTES = 32
_CURSOR = re.compile(r"([0-9]{1,19})\.([0-9]{1,19})\.([0-9]{1,10})")


@dataclass(frozen=True, slots=True)
class Cursor:
    """The position after `count` lines with this timestamp, the last of which has this checksum.

    With `tail`, there can be more lines with the timestamp before the first that was counted.
    """

    time_ns: int = 0
    count: int = 0
    checksum: int = 0

    @property
    def since_ns(self) -> int:
        """The time from which to read in order to find the position."""
        return max(self.time_ns - REORDER_WINDOW_NS, 0) if self.count else self.time_ns


def advance(cursor: Cursor | None, lines: Sequence[LogLine]) -> Cursor | None:
    """Return the cursor after some more lines."""
    if not lines:
        return cursor
    last = lines[-1]
    count = sum([line.time_ns == last.time_ns for line in lines])
    if cursor is not None and cursor.time_ns == last.time_ns:
        count += cursor.count
    return Cursor(max(last.time_ns, 0), count, _checksum(last))


def _format_position(cursor: Cursor | None, native: str) -> str:
    """Combine a cursor with the position of the engine's or the store's reader."""
    prefix = "" if cursor is None else f"{cursor.time_ns}.{cursor.count}.{cursor.checksum}"
    return f"{prefix}/{native}" if prefix or native else ""


def _parse_position(position: str) -> tuple[Cursor | None, str]:
    """Return the arguments of `_format_position`. What is invalid is left out."""
    prefix, _, native = position.partition("/")
    match = _CURSOR.fullmatch(prefix)
    return None if match is None else Cursor(*map(int, match.groups())), native


@dataclass
class Skipper:
    """Drops the lines up to a cursor from a log that is read from `Cursor.since_ns`."""

    cursor: Cursor
    is_done: bool = False
    _count: int = 0
    _held: list[LogLine] = field(default_factory=list)
    _held_bytes: int = 0

    def feed(self, lines: Sequence[LogLine], *, is_end: bool) -> tuple[LogLine, ...]:
        """Return the lines that follow the cursor. There are none until `is_done` is set."""
        cursor = self.cursor
        for index, line in enumerate(lines):
            if line.time_ns == cursor.time_ns:
                self._count += 1
                if self._count >= cursor.count and _checksum(line) == cursor.checksum:
                    self.is_done = True
                    return tuple(lines[index + 1 :])
            elif line.time_ns > cursor.time_ns:
                # This line has been sent only if the cursor's line is yet to come.
                self._held.append(line)
                self._held_bytes += len(line.text) + _LINE_BYTES
                is_late = line.time_ns > cursor.time_ns + REORDER_WINDOW_NS
                if is_late or self._held_bytes > _HELD_BYTES_LIMIT:
                    self.is_done = True
                    return (*self._held, *lines[index + 1 :])
        self.is_done = is_end
        return tuple(self._held) if is_end else ()


def _checksum(line: LogLine) -> int:
    return zlib.crc32(line.text, zlib.crc32(line.stream.value.encode()))


@dataclass
class LogAccess:
    """What the sources of one request share."""

    request: LogStreamRequest
    engines: Mapping[str, Engine]
    store: LogStore
    started_at_ns: int
    step: Callable[[Callable[[], Awaitable[Any]]], Awaitable[Any]]
    """Runs one bounded step of a search, and returns its result."""
    is_match: Callable[[bytes], bool] | None = None

    async def filter(self, lines: tuple[LogLine, ...]) -> tuple[LogLine, ...]:
        """Return the lines of an engine that the request selects."""
        since_ns, until_ns = self.request.lines.since_ns, self.request.lines.until_ns
        if since_ns is not None:
            lines = tuple([line for line in lines if line.time_ns >= since_ns])
        if until_ns is not None:
            lines = tuple([line for line in lines if line.time_ns < until_ns])
        if not lines or (is_match := self.is_match) is None:
            return lines
        return await self.store.run_search(lambda: tuple([x for x in lines if is_match(x.text)]))


class LogSource:
    """The log of one task. `origin` is set for a task that the leader did not name."""

    def __init__(
        self, access: LogAccess, task_id: TaskId, position: str, origin: LogOrigin | None = None
    ) -> None:
        self._access = access
        self.task_id = task_id
        self.origin = origin
        self.next_ns = access.request.lines.since_ns or 0
        """No further matching line is older than this."""
        self.is_idle = False
        """Whether the last read found that the task has not written more yet."""
        self.is_retained = False
        self._follow = access.request.follow and origin is None
        self._tail = access.request.tail
        self._reader: LogReader | None = None
        self._skipper: Skipper | None = None
        self._surplus = 0
        self._cursor, self._native = _parse_position(position)

    @property
    def position(self) -> str:
        """Where a new source continues after the last page."""
        return _format_position(self._cursor, self._native)

    def seek(self, position: str) -> None:
        """Close the reader, and continue from an earlier position."""
        self.close()
        self._cursor, self._native = _parse_position(position)

    def skip_history(self, now_ns: int) -> None:
        """Continue with the lines that are written from now on."""
        self.close()
        self._cursor, self._native, self._tail = Cursor(now_ns), "", 0

    def close(self) -> None:
        """Close the reader. Idempotent."""
        if self._reader is not None:
            self._reader.close()
        self._reader, self._skipper, self._surplus = None, None, 0

    async def more(self) -> None:
        """Wait until more lines may be available."""
        if self._reader is not None and self.is_idle:
            await self._reader.more()

    async def open(self) -> LogReader:
        """Open the log in the store or in its engine. Raises Rejected if neither has it."""
        if self._tail == 0 and self._cursor is None:
            self._cursor = Cursor(self._access.started_at_ns)
        if not (self._native.startswith(POSITION_PREFIX) or await self._is_stored()):
            try:
                return await self._open_engine()
            except (Rejected, Retryable, OSError):
                if not await self._is_stored():
                    raise
        return await self._open_store()

    async def read(self) -> LogPage:
        """Return the next page. It is empty if a step of the search has found nothing."""
        reader = self._reader or await self.open()
        if self.is_retained:
            return await self._read_store(reader)
        try:
            chunk = await self._read_engine(reader)
        except (Rejected, Retryable, OSError):
            if not await self._is_stored():
                raise
        else:
            if not await self._is_stored():
                return self._accept_live(chunk)
        return await self._read_store(await self._open_store())

    async def _is_stored(self) -> bool:
        try:
            return await self._access.store.has_log(self.task_id)
        except OSError:
            return False

    # ------------------------------------------------------------------------------ engines

    async def _open_engine(self) -> LogReader:
        lines = self._access.request.lines
        query = LogQuery(
            tail=self._tail,
            since_ns=lines.since_ns,
            position=self._native,
            follow=self._follow,
            counts_earlier_rotation=self._tail is None,
        )
        if self._tail and not self._native and (lines.pattern or lines.until_ns is not None):
            position, self._surplus = await self._find_tail(query, self._tail)
            query = replace(query, tail=None, position=position)
        self._reader = await self._connect(query)
        self._native = "" if self._surplus else self._reader.position
        return self._reader

    async def _connect(self, query: LogQuery) -> LogReader:
        return await call_owning_engine(
            self._access.engines, lambda engine: engine.logs(self.task_id, query)
        )

    async def _find_tail(self, query: LogQuery, tail: int) -> tuple[str, int]:
        """Return where to read the last matching lines from, and how many matches to skip there."""
        reader = await self._connect(replace(query, tail=None, follow=False))
        starts: deque[tuple[str, int]] = deque()
        count = 0
        try:
            while True:
                position = reader.position
                chunk = await self._read_engine(reader)
                if chunk.lines:
                    starts.append((position, len(chunk.lines)))
                    count += len(chunk.lines)
                    while count - starts[0][1] >= tail:
                        count -= starts.popleft()[1]
                if chunk.is_end or self.is_idle:
                    return starts[0][0] if starts else position, max(count - tail, 0)
        finally:
            reader.close()
            self.next_ns = query.since_ns or 0

    async def _read_engine(self, reader: LogReader) -> LogChunk:
        """Return the matching lines of the engine's next chunk."""
        access, lines = self._access, self._access.request.lines

        async def read() -> LogChunk:
            chunk = await reader.read()
            self.is_idle = not chunk.lines and not chunk.is_end
            if not chunk.lines:
                return chunk
            self.next_ns = chunk.lines[0].time_ns
            is_late = (
                lines.until_ns is not None and self.next_ns > lines.until_ns + REORDER_WINDOW_NS
            )
            matches = await access.filter(chunk.lines)
            return replace(chunk, lines=matches, is_end=chunk.is_end or is_late)

        is_filtered = lines.pattern or lines.until_ns is not None
        chunk: LogChunk = await (access.step(read) if is_filtered else read())
        return chunk

    def _accept_live(self, chunk: LogChunk) -> LogPage:
        lines = chunk.lines[self._surplus :]
        self._surplus -= len(chunk.lines) - len(lines)
        if not self._surplus:
            self._native = chunk.position or self._native
        if self.is_idle and self._cursor is None:
            # No earlier line matches, so `tail` no longer applies.
            self._cursor = Cursor()
        page = self._accept(lines, is_last=chunk.is_end)
        if not chunk.lost_bytes:
            return page
        problem = f"{chunk.lost_bytes} bytes were dropped by rotation before they could be read"
        return replace(page, problem=problem, problem_kind=LogNoticeKind.ROTATED)

    # -------------------------------------------------------------------------------- store

    async def _open_store(self) -> LogReader:
        self.close()
        self.is_retained, self.is_idle = True, False
        lines, cursor = self._access.request.lines, self._cursor
        if not self._native.startswith(POSITION_PREFIX):
            self._native = ""
        if cursor is not None and not (self._native and cursor.count):
            lines = _start_at(lines, cursor.since_ns)
            self._skipper = Skipper(cursor) if cursor.count else None
        tail = self._tail if cursor is None else None
        store, position = self._access.store, self._native
        reader: LogReader = await self._access.step(
            lambda: store.open(self.task_id, lines, tail=tail, position=position)
        )
        self._reader = reader
        return reader

    async def _read_store(self, reader: LogReader) -> LogPage:
        chunk: LogChunk = await self._access.step(reader.read)
        lines = chunk.lines
        if self._skipper is not None:
            lines = self._skipper.feed(lines, is_end=chunk.is_end)
            self._skipper = None if self._skipper.is_done else self._skipper
        if self._skipper is None:
            self._native = chunk.position
        page = self._accept(lines, is_last=chunk.is_end)
        if not chunk.lost_bytes:
            return page
        problem = "some lines of its log are not retained"
        return replace(page, problem=problem, problem_kind=LogNoticeKind.NOT_COPIED)

    def _accept(self, lines: tuple[LogLine, ...], *, is_last: bool) -> LogPage:
        self._cursor = advance(self._cursor, lines)
        if lines:
            self.next_ns = lines[0].time_ns
        return LogPage(
            task_id=self.task_id,
            position=self.position,
            lines=lines,
            is_last=is_last,
            origin=self.origin,
        )


def _start_at(lines: LogFilter, since_ns: int) -> LogFilter:
    return replace(lines, since_ns=max(since_ns, lines.since_ns or 0))
