"""Timestamps for a log stream, stored as marks in a separate file next to the log.

Tasks append to plain files, so their lines have no timestamps. Instead, the engine periodically
records the stream's length at a given wall time. A line's timestamp is that of the first mark at or
after its end.

Offsets are logical: they count bytes from the start of the stream. Rotation removes bytes from the
start of the live file, and a task may truncate it. Both change the file's base offset, which is
also recorded, so an offset always refers to the same byte.

Records have a fixed size and a checksum. Corrupt records are skipped, which only makes timestamps
less precise.
"""

from __future__ import annotations

import struct
import zlib
from array import array
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field

TIMELINE_FORMAT = 1

# Number of trailing bytes that are compared to detect that a task has rewritten its log file.
TAIL_BYTES = 64

# Forty minutes at the maximum rate of ten marks per second. Beyond that, every other mark in the
# older half is removed, so timestamps lose precision with age.
TIMELINE_LIMIT_BYTES = 512 * 1024

_RECORD = struct.Struct("<BqqI")
RECORD_BYTES = _RECORD.size
_HEAD, _MARK, _BASE = 0, 1, 2


@dataclass(frozen=True, slots=True)
class Mark:
    """A timeline entry recording that the stream was `end` bytes long at `wall_ns`."""

    wall_ns: int
    end: int


@dataclass(frozen=True, slots=True)
class Base:
    """A timeline entry that maps the log files to stream offsets."""

    base: int
    """Stream offset of the first byte in the active log file."""
    moved: int
    """Stream offset at which the rotated files end."""


Entry = Mark | Base


def encode(entries: Sequence[Entry]) -> bytes:
    """Encode timeline entries as file records."""
    parts = []
    for entry in entries:
        match entry:
            case Mark(wall_ns, end):
                parts.append(_record(_MARK, wall_ns, end))
            case Base(base, moved):
                parts.append(_record(_BASE, base, moved))
    return b"".join(parts)


def header() -> bytes:
    """Return the header record of a timeline file."""
    return _record(_HEAD, TIMELINE_FORMAT, 0)


def _record(kind: int, first: int, second: int) -> bytes:
    data = _RECORD.pack(kind, first, second, 0)[:-4]
    return data + zlib.crc32(data).to_bytes(4, "little")


@dataclass
class Timeline:
    """The timestamp index of one log stream. Entries are ordered by both time and offset."""

    walls: array[int] = field(default_factory=lambda: array("q"))
    ends: array[int] = field(default_factory=lambda: array("q"))
    base: int = 0
    moved: int = 0

    @property
    def end(self) -> int:
        """The length of the stream at the last recorded timestamp."""
        return max(self.base, self.ends[-1] if self.ends else 0)

    @property
    def last_ns(self) -> int:
        """The last recorded wall time, or 0 if there is none."""
        return self.walls[-1] if self.walls else 0

    def add(self, entry: Entry) -> None:
        """Append an entry, unless it is inconsistent with earlier entries."""
        match entry:
            case Mark(wall_ns, end):
                if wall_ns >= self.last_ns and end > (self.ends[-1] if self.ends else 0):
                    self.walls.append(wall_ns)
                    self.ends.append(end)
            case Base(base, moved):
                if base >= self.base and moved >= self.moved:
                    self.base, self.moved = base, moved

    def time_of(self, end: int, fallback_ns: int) -> int:
        """Return the wall-clock time of the line ending at `end`.

        Returns `fallback_ns` if no timestamp has been recorded yet.
        """
        index = bisect_left(self.ends, end)
        return self.walls[index] if index < len(self.ends) else max(fallback_ns, self.last_ns)

    def offset_at(self, since_ns: int) -> int:
        """Return an offset before which all data is older than `since_ns`."""
        index = bisect_left(self.walls, since_ns)
        return self.ends[index - 1] if index else 0

    def entries(self) -> list[Entry]:
        """Return the timeline as a list of entries."""
        marks = map(Mark, self.walls, self.ends)
        return [Base(self.base, self.moved), *marks]

    def forget_before(self, offset: int) -> None:
        """Remove the timestamps before `offset`, always keeping the most recent one."""
        index = min(bisect_left(self.ends, offset), max(0, len(self.ends) - 1))
        del self.walls[:index], self.ends[:index]

    def thin(self) -> None:
        """Downsample the timeline by removing every other timestamp in its older half."""
        half = len(self.walls) // 2
        # Keep the later mark of each pair, which covers the bytes of both.
        self.walls[:half] = self.walls[1:half:2]
        self.ends[:half] = self.ends[1:half:2]


def decode(data: bytes) -> Timeline | None:
    """Decode a timeline file. Return None if the header is invalid."""
    if len(data) < RECORD_BYTES or data[:RECORD_BYTES] != header():
        return None
    timeline = Timeline()
    complete_bytes = len(data) // RECORD_BYTES * RECORD_BYTES
    for start in range(RECORD_BYTES, complete_bytes, RECORD_BYTES):
        kind, first, second, checksum = _RECORD.unpack_from(data, start)
        if zlib.crc32(data[start : start + RECORD_BYTES - 4]) != checksum:
            continue
        if kind == _MARK:
            timeline.add(Mark(first, second))
        elif kind == _BASE:
            timeline.add(Base(first, second))
    return timeline


@dataclass
class Tracker:
    """Converts size and modification time changes of the active log file into timeline entries.

    `end`, `last_ns`, `base` and `moved` mirror the fields of `Timeline`.
    """

    end: int
    last_ns: int
    base: int
    moved: int
    size: int
    """File size at the last poll."""
    changed_ns: int | None = None
    """File modification time, or None initially and after a rotation."""
    tail: bytes = b""
    """The last known bytes of the file."""

    def observe(self, size: int, changed_ns: int, now_ns: int, *, is_same: bool) -> list[Entry]:
        """Record the file's current state and return the resulting entries.

        `is_same` indicates that `tail` is unchanged. The modification time alone is not reliable,
        because writes update it before the size, even when they fail.
        """
        entries: list[Entry] = []
        if size < self.size or not is_same:
            # The task has truncated and rewritten the file.
            self.base, self.size = self.end, 0
            entries.append(Base(self.base, self.moved))
        if size > self.size:
            # The modification time is more precise than the current time, but the clock may have
            # been changed or the file touched.
            self.last_ns = max(self.last_ns, min(changed_ns, now_ns))
            self.end = self.base + size
            entries.append(Mark(self.last_ns, self.end))
        self.size, self.changed_ns = size, changed_ns
        return entries

    def record_rotation(self, moved: int, removed: int) -> list[Entry]:
        """Record a rotation and return the resulting entries.

        See `RotationResult` for the arguments.
        """
        self.moved = self.base + moved
        self.base += removed
        remaining = max(0, self.size - moved)
        self.tail = self.tail[-remaining:] if remaining else b""
        self.size = max(0, self.size - removed)
        self.changed_ns = None
        return [Base(self.base, self.moved)]


def resume_tracker(timeline: Timeline) -> Tracker:
    """Return a tracker that continues an existing timeline."""
    size = timeline.end - timeline.base
    return Tracker(timeline.end, timeline.last_ns, timeline.base, timeline.moved, size)
