"""Searches one retained log in bounded steps.

Between reads, a reader holds only a few offsets: no open file, and no text. A request can
therefore merge thousands of logs.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from skep.domain.log_patterns import LineMatcher
from skep.domain.logs import LogFilter
from skep.domain.messages.logs import LogLine
from skep.errors import Rejected
from skep.worker.engine.protocol import LogChunk
from skep.worker.logs.core import blocks
from skep.worker.logs.core.blocks import Block, Header
from skep.worker.logs.core.entries import Entry
from skep.worker.logs.files import LogFiles, OpenFile
from skep.worker.logs.logfile import name_file
from skep.worker.logs.protocol import POSITION_PREFIX

# A read stops at the first of these limits, so that other searches get their turn.
READ_S = 0.02
SCAN_BYTES = 8 << 20
CHUNK_BYTES = 48 * 1024
# What a line adds to a chunk besides its text, and what skipping a block adds to a scan.
_LINE_BYTES = 32
_SKIP_BYTES = 4096
# The search for the last lines starts with this much text for each, and then doubles its range.
_TAIL_LINE_BYTES = 256


class Cursor(NamedTuple):
    """A place in a log."""

    position: int
    """The offset in the original text. The next line is the first that starts here or later."""
    offset: int = 0
    """The offset in the file from which to look for that line's block."""
    file_size: int = 0
    """`offset` is only valid for a file of this size, because trimming moves blocks."""


@dataclass(frozen=True)
class Search:
    """What to look for, and where."""

    files: LogFiles
    entry: Entry
    lines: LogFilter
    matcher: LineMatcher
    uptime: Callable[[], float]

    def overlaps(self, first_at_ns: int, last_at_ns: int) -> bool:
        """Return whether the filter's time range includes part of this range."""
        since_ns, until_ns = self.lines.since_ns, self.lines.until_ns
        return (since_ns is None or last_at_ns >= since_ns) and (
            until_ns is None or first_at_ns < until_ns
        )


@dataclass
class _Scan:
    """One bounded step through the lines that start before `end`. It runs in a thread."""

    search: Search
    position: int
    end: int
    offset: int = 0
    file_size: int = 0
    lines: list[LogLine] = field(default_factory=list)
    lost_bytes: int = 0
    is_corrupt: bool = False
    _chunk_bytes: int = 0
    _scanned_bytes: int = 0
    _deadline: float = 0.0

    def run(self) -> None:
        self._deadline = self.search.uptime() + READ_S
        name = name_file(self.search.entry.origin.task_id)
        with contextlib.closing(self.search.files.open(name)) as file:
            if file.size != self.file_size:
                self.offset, self.file_size = 0, file.size
            self._walk(file)

    def _walk(self, file: OpenFile) -> None:
        entry = self.search.entry
        previous_at_ns, has_debris = 0, False
        for offset, header in blocks.walk_blocks(file, self.offset):
            has_advanced, self.offset = offset > self.offset, offset
            if self.position >= self.end or (has_advanced and self._is_spent()):
                return
            self._scanned_bytes += _SKIP_BYTES
            if header is None:
                has_debris = offset > 0
                continue
            # The only other data in a file are the records at its start and its end.
            self.is_corrupt |= has_debris
            if not self._skip_gap(header.start, previous_at_ns, header.first_line_at_ns):
                return
            if self.position < min(header.end, self.end) and not self._visit(file, header):
                return
            previous_at_ns = header.last_line_at_ns
        self._skip_gap(self.end, previous_at_ns, max(entry.retained_at_ns, entry.last_line_at_ns))

    def _skip_gap(self, until: int, first_at_ns: int, last_at_ns: int) -> bool:
        """Move past missing text. Return False if earlier lines must be delivered first."""
        until = min(until, self.end)
        if until > self.position:
            if self.lines:
                return False
            if self.search.overlaps(first_at_ns, last_at_ns):
                self.lost_bytes += until - self.position
            self.position = until
        return True

    def _visit(self, file: OpenFile, header: Header) -> bool:
        """Search a block, and return whether all of it was searched."""
        times = header.first_line_at_ns, header.last_line_at_ns
        if not self.search.overlaps(*times):
            self.position = header.end
            return True
        try:
            self._search(blocks.read_block(file, self.offset, header))
        except blocks.Corrupt:
            self.is_corrupt = True
            return self._skip_gap(header.end, *times)
        return self.position >= header.end

    def _search(self, block: Block) -> None:
        text, base, matcher = block.decode_text(), block.header.start, self.search.matcher
        start = _align(text, self.position - base)
        end = _align(text, self.end - base)
        decoded, index, counted = None, 0, 0
        while start < end:
            stop = min(_align(text, start + matcher.slice_bytes), end)
            for first, last in matcher.find_lines(text, start, stop):
                times, streams = decoded = decoded or block.decode_times()
                index, counted = index + text.count(b"\n", counted, first), first
                if self.search.overlaps(at_ns := times[index], at_ns):
                    line = LogLine(time_ns=at_ns, stream=streams[index], text=text[first:last])
                    self.lines.append(line)
                    self._chunk_bytes += last - first + _LINE_BYTES
                    if self._chunk_bytes >= CHUNK_BYTES:
                        stop = last + 1
                        break
            self._scanned_bytes += stop - start
            start = stop
            if self._is_spent():
                break
        self.position = base + start

    def _is_spent(self) -> bool:
        return (
            self._chunk_bytes >= CHUNK_BYTES
            or self._scanned_bytes >= SCAN_BYTES
            or self.search.uptime() >= self._deadline
        )


def _align(text: bytes, offset: int) -> int:
    """Return the start of the first line at or after `offset`, or the end of the text."""
    return (text.find(b"\n", offset - 1) + 1 or len(text)) if offset > 0 else 0


class RetainedLogReader:
    """Implements `LogReader`. It calls `on_corrupt` when it finds that lines are corrupt."""

    def __init__(
        self, search: Search, tail: int | None, position: str, on_corrupt: Callable[[], None]
    ) -> None:
        self._search = search
        self._on_corrupt = on_corrupt
        self._end = search.entry.text_bytes
        start = _parse_position(position)
        self._cursor = Cursor(start or 0)
        # To find the last lines, count the matches in ever larger windows from the end. Then read
        # from the start of the last window, and skip the surplus.
        self._window: tuple[int, int] | None = None
        self._surplus = 0
        if tail is not None and start is None:
            self._surplus = -max(tail, 0)
            self._open_window(self._end, max(tail, 0) * _TAIL_LINE_BYTES)

    @property
    def position(self) -> str:
        # Until the first of the last lines is found, a new reader must start over.
        is_known = self._window is None and self._surplus <= 0
        return f"{POSITION_PREFIX}{self._cursor.position}" if is_known else ""

    async def read(self) -> LogChunk:
        if self._window is not None:
            await self._count(*self._window)
            return LogChunk(position=self.position)
        scan = await self._scan(self._end)
        skipped = max(self._surplus, 0)
        lines = tuple(scan.lines[skipped:])
        self._surplus -= len(scan.lines) - len(lines)
        return LogChunk(
            lines=lines,
            position=self.position,
            lost_bytes=0 if skipped else scan.lost_bytes,
            # Like the engines, report the end in a chunk without lines.
            is_end=not lines and self._cursor.position >= self._end,
        )

    async def more(self) -> None:
        """Return at once, because the log is complete."""

    def close(self) -> None:
        """Do nothing, because no file is open between reads."""

    def _open_window(self, end: int, size_bytes: int) -> None:
        self._window = max(end - size_bytes, 0), end
        self._cursor = Cursor(self._window[0])

    async def _count(self, start: int, end: int) -> None:
        scan = await self._scan(end)
        self._surplus += len(scan.lines)
        if self._cursor.position < end:
            return
        if self._surplus >= 0 or start == 0:
            self._window, self._cursor = None, Cursor(start)
        else:
            self._open_window(start, self._end - start)

    async def _scan(self, end: int) -> _Scan:
        position, offset, file_size = self._cursor
        scan = _Scan(self._search, position, end, offset, file_size)
        if position < end:
            try:
                await self._search.files.search(scan.run)
            except FileNotFoundError:
                raise Rejected("the retained log was deleted while it was being read") from None
        self._cursor = Cursor(scan.position, scan.offset, scan.file_size)
        if scan.lost_bytes and (scan.is_corrupt or not self._search.entry.gaps):
            self._on_corrupt()
        return scan


def _parse_position(position: str) -> int | None:
    digits = position.removeprefix(POSITION_PREFIX)
    is_valid = digits != position and digits.isdecimal() and len(digits) < 20
    return int(digits) if is_valid else None
