"""Limits hook output, and defines the format of the hook log file.

Each line of the file is a wall-clock time in nanoseconds, a space and the text. Timestamps strictly
increase, so they also serve as reader positions, which stay valid when old lines are dropped.
"""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.messages.logs import LogLine, LogStream
from skep.worker.engine.core.lines import LineSplitter

# Maximum size of a task's hook log. When it is full, the older half is dropped.
FILE_LIMIT_BYTES = 1024 * 1024
# How much of the start and end of one hook's output is stored. The rest is discarded without being
# split into lines, so a hook that prints forever costs little CPU.
HEAD_BYTES, TAIL_BYTES = 256 * 1024, 8 * 1024
# The size of a stored line, excluding its text.
LINE_OVERHEAD_BYTES = 21
OMISSION = b"skep: hook output truncated; showing only the beginning and the end"


class BoundedOutput:
    """Splits a hook's output into lines, truncating the middle if the output is too long."""

    def __init__(self) -> None:
        self._splitter = LineSplitter(0)
        self._remaining_bytes = HEAD_BYTES
        self._tail = bytearray()
        self._is_truncated = False

    def feed(self, data: bytes) -> list[bytes]:
        """Add output, and return any lines that are ready to be stored, without newlines."""
        texts = []
        if self._remaining_bytes > 0:
            for line in self._splitter.feed(self._splitter.offset, data):
                if self._remaining_bytes > 0:
                    texts.append(line.text)
                    self._remaining_bytes -= len(line.text) + LINE_OVERHEAD_BYTES
                else:
                    self._tail += line.text + b"\n"
            if self._remaining_bytes <= 0:
                self._tail += b"".join(line.text for line in self._splitter.flush())
        else:
            self._tail += data
        self._is_truncated |= len(self._tail) > TAIL_BYTES
        del self._tail[:-TAIL_BYTES]
        return texts

    def finish(self) -> list[bytes]:
        """Return the remaining lines after the output has closed."""
        texts = [line.text for line in self._splitter.flush()]
        if self._is_truncated:
            texts.append(OMISSION)
        if self._tail:
            texts += bytes(self._tail).removesuffix(b"\n").split(b"\n")
        return texts


def encode_lines(lines: Iterable[tuple[int, bytes]], after_ns: int) -> bytes:
    """Encode (time_ns, text) pairs, adjusting times to strictly increase from `after_ns`."""
    encoded = []
    for time_ns, text in lines:
        after_ns = max(time_ns, after_ns + 1)
        encoded.append(b"%d %b\n" % (after_ns, text))
    return b"".join(encoded)


def decode_lines(content: bytes, after_ns: int) -> list[LogLine]:
    """Return a file's lines newer than `after_ns`, oldest first, skipping corrupt lines."""
    lines = []
    for row in reversed(content.split(b"\n")[:-1]):
        if (time_ns := _parse_time(row)) is None:
            continue
        if time_ns <= after_ns:
            break
        text = row.partition(b" ")[2]
        lines.append(LogLine(time_ns=time_ns, stream=LogStream.STDOUT, text=text))
    return lines[::-1]


def find_last_time(content: bytes) -> int:
    """Return the timestamp of a file's last line in nanoseconds, or 0 if it has no lines."""
    return next(filter(None, map(_parse_time, reversed(content.split(b"\n")[:-1]))), 0)


def extend(content: bytes, lines: Iterable[tuple[int, bytes]]) -> bytes:
    """Return a file's contents with (time_ns, text) pairs appended.

    The oldest lines are dropped if the result exceeds `FILE_LIMIT_BYTES`. An incomplete last line,
    which a full disk may leave behind, is also dropped.
    """
    content = content[: content.rfind(b"\n") + 1]
    content += encode_lines(lines, find_last_time(content))
    if len(content) > FILE_LIMIT_BYTES:
        return content[-FILE_LIMIT_BYTES // 2 :].partition(b"\n")[2]
    return content


def _parse_time(row: bytes) -> int | None:
    digits, space, _ = row[:LINE_OVERHEAD_BYTES].partition(b" ")
    return int(digits) if space and digits.isdigit() else None
