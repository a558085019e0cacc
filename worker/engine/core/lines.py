"""Splits a stream into lines with offsets, and encodes log reader positions."""

from __future__ import annotations

from dataclasses import dataclass

# Longer lines are split into chunks of this size to bound memory use.
PIECE_BYTES = 64 * 1024


@dataclass(frozen=True, slots=True)
class Line:
    """A line without its newline, or one chunk of a long line."""

    end: int
    """Stream offset just past the line."""
    text: bytes


@dataclass
class LineSplitter:
    """An incremental line splitter for one stream."""

    offset: int
    """Stream offset of the next expected byte."""
    pending: bytes = b""
    """The incomplete last line."""

    def feed(self, offset: int, data: bytes) -> list[Line]:
        """Add data at `offset` and return any complete lines.

        If there is a gap before `offset`, the pending line is terminated at the gap.
        """
        lines = self.flush() if offset != self.offset else []
        buffer_offset = offset - len(self.pending)
        buffer = self.pending + data
        start = 0
        while start < len(buffer):
            # Search one extra byte, for the newline of a line that exactly fills a chunk.
            stop = buffer.find(b"\n", start, start + PIECE_BYTES + 1)
            if stop >= 0:
                lines.append(Line(buffer_offset + stop + 1, buffer[start:stop]))
                start = stop + 1
            elif len(buffer) - start > PIECE_BYTES:
                stop = start + PIECE_BYTES
                lines.append(Line(buffer_offset + stop, buffer[start:stop]))
                start = stop
            else:
                break
        self.pending = buffer[start:]
        self.offset = offset + len(data)
        return lines

    def flush(self) -> list[Line]:
        """Return the pending incomplete line, if any, and clear it."""
        pending, self.pending = self.pending, b""
        return [Line(self.offset, pending)] if pending else []


def format_position(offsets: tuple[int, int]) -> str:
    """Encode a reader's stdout and stderr offsets as a string."""
    return f"{offsets[0]}.{offsets[1]}"


def parse_position(text: str) -> tuple[int, int] | None:
    """Decode the output of `format_position`. Return None if the string is invalid."""
    first, dot, second = text.partition(".")
    # The length limit rejects offsets larger than any real disk.
    if not (dot and first.isdecimal() and second.isdecimal() and len(text) <= 40):
        return None
    return int(first), int(second)
