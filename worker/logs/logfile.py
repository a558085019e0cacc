"""Writes, trims and summarizes the file of one retained log. Everything here blocks."""

from __future__ import annotations

import contextlib
import errno
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile

import msgspec
from msgspec.structs import replace

from skep.domain.base import TaskId
from skep.domain.messages.logs import LogLine
from skep.worker.engine.protocol import LogChunk
from skep.worker.logs.core import blocks
from skep.worker.logs.core.blocks import Block, Header
from skep.worker.logs.core.entries import Entry
from skep.worker.logs.files import Draft, LogFiles, OpenFile
from skep.worker.logs.protocol import LossReason

SUFFIX = ".log"
# The latest blocks of a copy wait in memory, so that they can be kept if the middle does not fit.
TAIL_BYTES = 512 * 1024
# Space for the blocks that are not yet compressed, and for the last record.
_FINISH_BYTES = 2 * blocks.MAX_TEXT_BYTES
# The most that a record grows when a gap is added.
_GAP_BYTES = 128
_TRIM_STEP_BYTES = 1 << 20


def name_file(task_id: TaskId) -> str:
    """Return the name of a task's file."""
    return task_id + SUFFIX


def read_entry(files: LogFiles, name: str) -> Entry | None:
    """Return the summary of a file, or None if it cannot be told whose log it is."""
    with contextlib.closing(files.open(name)) as file:
        entry = _decode_entry(blocks.read_record(file, is_last=True)) or _rebuild_entry(file)
        if entry is None or name_file(entry.origin.task_id) != name:
            return None
        # Thousands of logs share these few strings.
        fields = "task_name", "service_id", "service_name", "stack_id", "user"
        shared = {key: sys.intern(text) for key in fields if (text := getattr(entry.origin, key))}
        return replace(entry, origin=replace(entry.origin, **shared)).with_file_size(file.size)


def _decode_entry(payload: bytes | None) -> Entry | None:
    try:
        return None if payload is None else msgspec.msgpack.decode(payload, type=Entry)
    except msgspec.DecodeError:
        return None


def _encode_entry(entry: Entry) -> bytes:
    return blocks.encode_record(msgspec.msgpack.encode(replace(entry, size_bytes=0)))


def _rebuild_entry(file: OpenFile) -> Entry | None:
    """Summarize a file that has lost its end."""
    if (entry := _decode_entry(blocks.read_record(file, is_last=False))) is None:
        return None
    for _, header in blocks.walk_blocks(file, 0):
        if header is not None:
            entry = _extend(entry, header, is_first=not entry.text_bytes)
    return entry.with_gap(LossReason.CORRUPT, entry.last_line_at_ns, entry.retained_at_ns)


def _extend(entry: Entry, header: Header, *, is_first: bool) -> Entry:
    times = [header.first_line_at_ns, header.last_line_at_ns]
    if not is_first:
        times += entry.first_line_at_ns, entry.last_line_at_ns
    text_bytes = max(entry.text_bytes, header.end)
    return replace(
        entry, first_line_at_ns=min(times), last_line_at_ns=max(times), text_bytes=text_bytes
    )


class LogWriter:
    """Writes a log of unknown length. If it does not fit, its start and end are kept."""

    def __init__(
        self, files: LogFiles, entry: Entry, max_size_bytes: int, last_lines: Sequence[LogLine] = ()
    ) -> None:
        self.entry = entry
        self.draft: Draft | None = None
        self._files = files
        self._max_size_bytes = max(max_size_bytes - TAIL_BYTES, TAIL_BYTES)
        self._first_record = _encode_entry(entry)
        self._last_lines = last_lines
        self._latest_line: LogLine | None = None
        self._written_bytes = 0
        self._lines: list[LogLine] = []
        self._lines_bytes = 0
        self._has_blocks = False
        self._is_after_rotation = False
        self._tail: deque[Block] = deque()
        self._tail_bytes = 0
        self._drop_reason: LossReason | None = None

    def add(self, chunks: Iterable[LogChunk], room_bytes: int) -> None:
        """Add lines, and write at most `room_bytes`."""
        for chunk in chunks:
            if chunk.lost_bytes:
                self._seal()
                self._is_after_rotation = True
                self.entry = replace(
                    self.entry, text_bytes=self.entry.text_bytes + chunk.lost_bytes
                )
            self._add_lines(chunk.lines)
        while self._tail_bytes > TAIL_BYTES:
            block = self._tail.popleft()
            self._tail_bytes -= len(block.data)
            room_bytes -= len(block.data)
            if self._written_bytes + len(block.data) > self._max_size_bytes:
                self._drop_reason = self._drop_reason or LossReason.SIZE_LIMIT
            elif room_bytes < TAIL_BYTES + _FINISH_BYTES:
                self._drop_reason = self._drop_reason or LossReason.DISK_PRESSURE
            if self._drop_reason is None:
                self._write(block.data)
            else:
                times = block.header.first_line_at_ns, block.header.last_line_at_ns
                self.entry = self.entry.with_gap(self._drop_reason, *times)

    def skip_to_end(self) -> bool:
        """End an interrupted copy with a gap and the last lines. Return whether it has any line."""
        self._seal()
        lines = list(takewhile(lambda line: line != self._latest_line, reversed(self._last_lines)))
        if not (lines or self._has_blocks):
            return False
        since_ns = self.entry.last_line_at_ns if self._has_blocks else 0
        until_ns = lines[-1].time_ns if lines else self.entry.retained_at_ns
        # The length of the gap is unknown, but readers only report one that has a length.
        entry = replace(self.entry, text_bytes=self.entry.text_bytes + 1)
        self.entry = entry.with_gap(LossReason.NOT_COPIED, since_ns, until_ns)
        self._add_lines(lines[::-1])
        return True

    def flush(self, room_bytes: int) -> None:
        """Write the remaining lines. Raises OSError if they take more than `room_bytes`."""
        self._seal()
        if self._is_after_rotation:
            self._note_rotation(self.entry.retained_at_ns)
        if self._tail_bytes + 2 * len(self._first_record) > room_bytes:
            raise OSError(errno.ENOSPC, "the disk is under pressure")
        while self._tail:
            self._write(self._tail.popleft().data)

    def finish(self, entry: Entry) -> Entry:
        """Write the last record, and return its entry with the size of the file."""
        self._write(_encode_entry(entry))
        return entry.with_file_size(self._written_bytes)

    def discard(self) -> None:
        """Remove the file, unless its draft was committed."""
        if self.draft is not None:
            self.draft.discard()

    def _add_lines(self, lines: Sequence[LogLine]) -> None:
        for line in lines:
            if len(line.text) > blocks.MAX_LINE_BYTES or b"\n" in line.text:
                for piece in blocks.split_line(line):
                    self._add_line(piece)
            else:
                self._add_line(line)
        if lines:
            self._latest_line = lines[-1]

    def _add_line(self, line: LogLine) -> None:
        self._lines.append(line)
        self._lines_bytes += len(line.text) + 1
        if self._lines_bytes >= blocks.BLOCK_BYTES or len(self._lines) >= blocks.BLOCK_LINES:
            self._seal()

    def _seal(self) -> None:
        if not self._lines:
            return
        block = blocks.encode_block(self.entry.text_bytes, self._lines)
        if self._is_after_rotation:
            self._note_rotation(block.header.first_line_at_ns)
        self.entry = _extend(self.entry, block.header, is_first=not self._has_blocks)
        self._lines, self._lines_bytes, self._has_blocks = [], 0, True
        self._tail.append(block)
        self._tail_bytes += len(block.data)

    def _note_rotation(self, until_ns: int) -> None:
        since_ns = self.entry.last_line_at_ns if self._has_blocks else 0
        self.entry = self.entry.with_gap(LossReason.ROTATED, since_ns, until_ns)
        self._is_after_rotation = False

    def _write(self, data: bytes) -> None:
        if self.draft is None:
            self.draft = self._files.create(name_file(self.entry.origin.task_id))
            data = self._first_record + data
        self.draft.append(data)
        self._written_bytes += len(data)


def trim(
    file: OpenFile, draft: Draft, entry: Entry, size_bytes: int, reason: LossReason
) -> Iterator[Entry | None]:
    """Copy the start and the end of a log to a draft of at most `size_bytes`.

    Yields None after each bounded step, and finally the new entry.
    """
    record = _encode_entry(entry)
    draft.append(record)
    written_bytes = len(record)
    half_bytes = size_bytes // 2 - len(record) - _GAP_BYTES
    places = [(offset, header) for offset, header in blocks.walk_blocks(file, 0) if header]
    head_count, head_spare_bytes = _count_fitting(places, half_bytes)
    tail_count, tail_spare_bytes = _count_fitting(reversed(places[head_count:]), half_bytes)
    middle = places[head_count : len(places) - tail_count]

    def select() -> Iterator[Block | None]:
        yield from (blocks.read_block(file, *place) for place in places[:head_count])
        if middle:
            first = blocks.shrink_block(
                blocks.read_block(file, *middle[0]), head_spare_bytes, keep_start=True
            )
            last = blocks.shrink_block(
                blocks.read_block(file, *middle[-1]), tail_spare_bytes, keep_start=False
            )
            # If both parts come from one block and overlap, readers skip the repeated lines.
            yield from (first, last)
        yield from (blocks.read_block(file, *place) for place in places[len(places) - tail_count :])

    for block in filter(None, select()):
        draft.append(block.data)
        written_bytes += len(block.data)
        if written_bytes % _TRIM_STEP_BYTES < len(block.data):
            yield None
    if middle:
        first_at_ns = min(header.first_line_at_ns for _, header in middle)
        last_at_ns = max(header.last_line_at_ns for _, header in middle)
        entry = entry.with_gap(reason, first_at_ns, last_at_ns)
    record = _encode_entry(entry)
    draft.append(record)
    yield entry.with_file_size(written_bytes + len(record))


def _count_fitting(places: Iterable[tuple[int, Header]], room_bytes: int) -> tuple[int, int]:
    """Return how many of the first blocks fit, and the room that they leave."""
    count = 0
    for _, header in places:
        if header.size_bytes > room_bytes:
            break
        count, room_bytes = count + 1, room_bytes - header.size_bytes
    return count, room_bytes
