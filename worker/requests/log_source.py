"""Reads the matching lines of one task, wherever its log currently is.

An engine removes a task only after the store has a copy. A chunk from the engine is therefore
intact if the store has no copy after it was read. Otherwise, the reader continues in the store.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any

from skep.domain.base import TaskId, replace
from skep.domain.logs import LogFilter, LogOrigin
from skep.domain.messages.logs import LogLine, LogNoticeKind
from skep.domain.messages.session import LogPage, LogStreamRequest
from skep.errors import Rejected, Retryable
from skep.worker.engine.protocol import Engine, LogChunk, LogQuery, LogReader
from skep.worker.logs.protocol import POSITION_PREFIX, LogStore
from skep.worker.requests import log_cursor
from skep.worker.requests.log_cursor import REORDER_WINDOW_NS, Cursor, Skipper
from skep.worker.requests.running import call_owning_engine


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
        self._cursor, self._native = log_cursor.parse_position(position)

    @property
    def position(self) -> str:
        """Where a new source continues after the last page."""
        return log_cursor.format_position(self._cursor, self._native)

    def seek(self, position: str) -> None:
        """Close the reader, and continue from an earlier position."""
        self.close()
        self._cursor, self._native = log_cursor.parse_position(position)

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
        self._cursor = log_cursor.advance(self._cursor, lines)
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
