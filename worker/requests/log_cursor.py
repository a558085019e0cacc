"""A position in a task's log that is valid in both its engine and the store of retained logs.

Their own positions differ, but they have the same lines in the same order. A cursor therefore
identifies the last line that was sent, and a reader of the retained log skips up to that line.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Sequence
from dataclasses import dataclass, field

from skep.domain.base import SECOND_NS
from skep.domain.messages.logs import LogLine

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


def format_position(cursor: Cursor | None, native: str) -> str:
    """Combine a cursor with the position of the engine's or the store's reader."""
    prefix = "" if cursor is None else f"{cursor.time_ns}.{cursor.count}.{cursor.checksum}"
    return f"{prefix}/{native}" if prefix or native else ""


def parse_position(position: str) -> tuple[Cursor | None, str]:
    """Return the arguments of `format_position`. What is invalid is left out."""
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
