"""Reads a task's logs page by page, merging stdout and stderr by timestamp.

A reader only sees data that the rotator has polled, so every line has a timestamp. Everything
except `read`, `more` and `close` runs on the rotator's log thread.
"""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

from skep.domain.base import TaskId
from skep.domain.messages.logs import LogLine, LogStream
from skep.worker.engine.core.lines import (
    PIECE_BYTES,
    Line,
    LineSplitter,
    format_position,
    parse_position,
)
from skep.worker.engine.process.adapters import logs
from skep.worker.engine.process.adapters.log_rotator import (
    LogDirectory,
    LogRotator,
    StreamFiles,
    TaskFiles,
)
from skep.worker.engine.process.core.timeline import Timeline
from skep.worker.engine.protocol import LogChunk, LogQuery

CHUNK_BYTES = 32 * 1024
# Converting and sending a page must not block the loop for more than a millisecond.
PAGE_BYTES = 32 * 1024
PAGE_LINES = 200
# When counting lines backward, a line longer than this counts as several lines. This bounds the
# work, because a task can extend its file to any size without writing data, and all tasks share the
# log thread.
LINE_BYTES = 1024 * 1024
# Number of lines to count backward before yielding the log thread to other work.
STEP_LINES = 2000

STREAMS = (LogStream.STDOUT, LogStream.STDERR)


@dataclass(frozen=True, slots=True)
class Segment:
    """The byte range `begin` to `end` of a log stream, stored in a file at `file_offset`."""

    path: Path
    file_offset: int
    begin: int
    end: int


def list_segments(files: StreamFiles) -> list[Segment]:
    """Return the retained segments of a stream as of the last poll, newest first."""
    tracker = files.tracker
    head = 0
    try:
        with logs.open_regular_file(files.live) as fd:
            head = logs.first_byte(fd)
    except OSError:
        pass
    begin = min(tracker.base + head, tracker.end)
    segments = [Segment(files.live, begin - tracker.base, begin, tracker.end)]
    end = tracker.moved
    for path, size in files.list_rotated():
        segments.append(Segment(path, 0, end - size, end))
        end -= size
    return [segment for segment in segments if segment.begin < segment.end]


def read_segment(segment: Segment, begin: int, length: int) -> bytes:
    """Read up to `length` bytes from stream offset `begin`, or fewer if the file was truncated."""
    try:
        with logs.open_regular_file(segment.path) as fd:
            return os.pread(
                fd, min(length, segment.end - begin), segment.file_offset + begin - segment.begin
            )
    except OSError:
        return b""


def lines_before(files: StreamFiles, offset: int) -> Iterator[tuple[int, int]]:
    """Yield (begin, end) for each line that starts before `offset`, newest first.

    The first line yielded is cut off at `offset`.
    """
    end: int | None = None
    last = 0
    for segment in list_segments(files):
        if segment.begin >= offset:
            continue
        segment = replace(segment, end=min(segment.end, offset))
        if end is None or segment.end != last:
            if end is not None and last < end:
                # There is a gap, so a new line starts after it.
                yield last, end
            end = segment.end
        stop = segment.end
        while stop > segment.begin:
            start = max(segment.begin, stop - CHUNK_BYTES)
            data = read_segment(segment, start, stop - start)
            newline = len(data)
            while (newline := data.rfind(b"\n", 0, newline)) >= 0:
                begin = start + newline + 1
                if begin < end:
                    yield begin, end
                end = begin
            if end - start >= LINE_BYTES:
                yield start, end
                end = start
            stop = start
        last = segment.begin
    if end is not None and last < end:
        yield last, end


def complete_end(files: StreamFiles, end: int) -> int:
    """Return the end offset of the last complete line before `end`.

    If the incomplete last line is longer than `PIECE_BYTES`, return `end` so that it is read.
    """
    searched = 0
    for segment in list_segments(files):
        stop = min(segment.end, end)
        while stop > segment.begin:
            start = max(segment.begin, stop - CHUNK_BYTES)
            newline = read_segment(segment, start, stop - start).rfind(b"\n")
            if newline >= 0:
                return start + newline + 1
            searched += stop - start
            if searched > PIECE_BYTES:
                return end
            stop = start
    return end - searched


@dataclass
class StreamReader:
    """A reader's state for one stream."""

    name: LogStream
    files: StreamFiles
    timeline: Timeline
    splitter: LineSplitter = field(default_factory=lambda: LineSplitter(0))
    ready: deque[tuple[int, Line]] = field(default_factory=deque)
    """Buffered lines with their timestamps."""
    offset: int = 0
    """Offset after the last line returned by `pop`."""
    since_ns: int = 0
    until: int | None = None
    """Offset at which to stop reading, if any."""
    lost_bytes: int = 0
    counts_earlier_rotation: bool = False

    def seek(self, offset: int) -> None:
        """Continue reading at the given offset."""
        self.splitter = LineSplitter(offset)
        self.offset = offset

    def fill(self, *, is_final: bool) -> None:
        """Read until a line is buffered or no data is left."""
        while not self.ready:
            segment = self._next_segment()
            data = (
                b"" if segment is None else read_segment(segment, self.splitter.offset, CHUNK_BYTES)
            )
            if segment is None or not data:
                if is_final:
                    self._buffer_lines(self.splitter.flush())
                if segment is not None:
                    self.splitter.offset = segment.end
                    continue
                return
            self._buffer_lines(self.splitter.feed(self.splitter.offset, data))

    def _next_segment(self) -> Segment | None:
        """Return the segment with the next byte. Bytes before the oldest segment are lost."""
        offset = self.splitter.offset
        remaining = [segment for segment in list_segments(self.files) if segment.end > offset]
        if not remaining:
            return None
        segment = remaining[-1]
        if self.until is not None and max(segment.begin, offset) >= self.until:
            return None
        if segment.begin > offset:
            if self.offset or self.counts_earlier_rotation:
                # Bytes that the task truncated itself do not count as lost.
                self.lost_bytes += max(0, min(segment.begin, self.files.tracker.moved) - offset)
            self._buffer_lines(self.splitter.flush())
            self.splitter.offset = segment.begin
        return segment if self.until is None else replace(segment, end=min(segment.end, self.until))

    def _buffer_lines(self, lines: list[Line]) -> None:
        for line in lines:
            time_ns = self.timeline.time_of(line.end, self.files.tracker.last_ns)
            if time_ns >= self.since_ns:
                self.ready.append((time_ns, line))
            else:
                self.offset = line.end

    def pop(self) -> LogLine:
        """Return the next buffered line."""
        time_ns, line = self.ready.popleft()
        self.offset = line.end
        return LogLine(time_ns=time_ns, stream=self.name, text=line.text)


class TaskReader:
    """A `LogReader` for a process task. `has_ended` returns whether the task has exited."""

    def __init__(
        self, rotator: LogRotator, task_id: TaskId, query: LogQuery, has_ended: Callable[[], bool]
    ) -> None:
        self._rotator = rotator
        self._has_ended = has_ended
        self._task_id = task_id
        self._query = query
        self._task: TaskFiles
        self._streams: tuple[StreamReader, ...] = ()
        self._changed = asyncio.Event()
        self._position = ""

    async def open(self, log_dir: LogDirectory) -> None:
        """Find the first line to read."""
        # Check this first: if the task has already exited, the logs read afterward are complete.
        has_ended = self._has_ended()
        self._task = await self._rotator.get_files(self._task_id, log_dir)
        self._task.followers.add(self._changed)
        try:
            await self._rotator.use(self._task, self._begin, has_ended)
            scan = self._scan()
            while not await self._rotator.use(self._task, next, scan, True):
                pass
            self._position = self._formatted_position()
        except BaseException:
            self.close()
            raise

    @property
    def position(self) -> str:
        return self._position

    async def read(self) -> LogChunk:
        self._changed.clear()
        # Check this first: anything a running task writes from now on is left for the next call.
        is_complete = self._task.is_removed or self._has_ended()
        chunk = await self._rotator.use(self._task, self._read_page, is_complete)
        self._position = chunk.position
        return chunk

    async def more(self) -> None:
        await self._changed.wait()

    def close(self) -> None:
        self._task.followers.discard(self._changed)
        self._rotator.run_later(self._release)

    def _release(self) -> None:
        for stream in self._streams:
            stream.files.listeners.remove(stream.timeline.add)
        self._streams = ()

    def _begin(self, has_ended: bool) -> None:
        self._streams = tuple(
            StreamReader(name, files, files.load())
            for name, files in zip(STREAMS, self._task.streams, strict=True)
        )
        for stream in self._streams:
            stream.files.listeners.append(stream.timeline.add)
            stream.counts_earlier_rotation = self._query.counts_earlier_rotation
            if not self._query.follow:
                end = stream.files.tracker.end
                # A running task may be writing its last line.
                stream.until = end if has_ended else complete_end(stream.files, end)
        offsets = parse_position(self._query.position)
        for number, stream in enumerate(self._streams):
            if offsets is not None and offsets[number] <= stream.files.tracker.end:
                stream.seek(offsets[number])

    def _scan(self) -> Iterator[bool]:
        """Seek to the start given by `tail` and `since_ns`, yielding periodically."""
        query = self._query
        if parse_position(query.position) is not None:
            return
        if query.tail is not None:
            yield from self._scan_tail(query.tail)
        for stream in self._streams:
            if query.since_ns is None:
                continue
            stream.since_ns = query.since_ns
            earliest = stream.timeline.offset_at(query.since_ns)
            if earliest > stream.offset:
                # The line that contains this byte may have been completed later.
                begin, _ = next(lines_before(stream.files, earliest), (0, 0))
                stream.seek(begin)

    def _scan_tail(self, count: int) -> Iterator[bool]:
        lines = []
        for stream in self._streams:
            # The rotator may have polled again since `until` was set.
            end = stream.files.tracker.end if stream.until is None else stream.until
            lines.append(lines_before(stream.files, end))
            stream.seek(end)
        heads = [next(iterator, None) for iterator in lines]
        for number in range(count):
            if number % STEP_LINES == STEP_LINES - 1:
                yield False
            latest = max(
                (
                    (stream.timeline.time_of(head[1], stream.files.tracker.last_ns), index)
                    for index, (stream, head) in enumerate(zip(self._streams, heads, strict=True))
                    if head is not None
                ),
                default=None,
            )
            if latest is None:
                return
            index = latest[1]
            head = heads[index]
            assert head is not None
            self._streams[index].seek(head[0])
            heads[index] = next(lines[index], None)

    def _read_page(self, is_complete: bool) -> LogChunk:
        is_final = is_complete or not self._query.follow
        lines: list[LogLine] = []
        size = 0
        ready = list(self._streams)
        while size < PAGE_BYTES and len(lines) < PAGE_LINES:
            for stream in ready:
                stream.fill(is_final=is_final)
            # An exhausted stream stays exhausted until the rotator polls again.
            ready = [stream for stream in ready if stream.ready]
            if not ready:
                break
            line = min(ready, key=lambda stream: stream.ready[0][0]).pop()
            lines.append(line)
            size += len(line.text)
        lost_bytes = sum(stream.lost_bytes for stream in self._streams)
        for stream in self._streams:
            stream.lost_bytes = 0
            stream.timeline.forget_before(stream.offset)
        return LogChunk(
            lines=tuple(lines),
            position=self._formatted_position(),
            lost_bytes=lost_bytes,
            is_end=is_final and not any(stream.ready for stream in self._streams) and not lines,
        )

    def _formatted_position(self) -> str:
        out, err = (stream.offset for stream in self._streams)
        return format_position((out, err))
