"""Splits an engine's log stream into log driver messages.

Without a terminal, each message is framed: the stream number, three zero bytes, a four-byte length,
and the payload. With a terminal there is no framing, and no newline between the parts of a line
that the driver has split.
"""

from __future__ import annotations

import re

from skep.domain.messages.logs import LogStream
from skep.errors import Fatal

Message = tuple[LogStream, bytes]

_HEADER = 8
_STREAMS = {1: LogStream.STDOUT, 2: LogStream.STDERR}
# Messages are 16 KiB, or 1 MiB with some drivers. A larger frame means that the stream is invalid.
FRAME_LIMIT_BYTES = 16 * 1024 * 1024
# The length at which drivers split lines.
SPLIT_BYTES = 16 * 1024
_TIMESTAMP = re.compile(rb"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d{1,9})?(?:Z|[+-]\d\d:\d\d) ")
_TIMESTAMP_BYTES = 36


class FrameDecoder:
    """A decoder for multiplexed log streams."""

    def __init__(self) -> None:
        self._pending = b""

    def feed(self, data: bytes) -> list[Message]:
        """Add data and return any complete messages. Raises Fatal if the framing is invalid."""
        buffer = self._pending + data
        messages: list[Message] = []
        offset = 0
        while len(buffer) - offset >= _HEADER:
            length = int.from_bytes(buffer[offset + 4 : offset + _HEADER])
            if buffer[offset + 1 : offset + 4] != b"\0\0\0" or length > FRAME_LIMIT_BYTES:
                raise Fatal("received an invalid log frame from the engine")
            start = offset + _HEADER
            if len(buffer) < start + length:
                break
            stream = _STREAMS.get(buffer[offset])
            # Other stream numbers carry messages from the engine itself.
            if stream is not None:
                messages.append((stream, buffer[start : start + length]))
            offset = start + length
        self._pending = buffer[offset:]
        return messages

    def flush(self) -> list[Message]:
        """Return an empty result. An incomplete frame at the end of the stream is dropped."""
        return []


class TerminalDecoder:
    """A decoder for the unframed logs of a container with a terminal. All output is stdout."""

    def __init__(self) -> None:
        self._pending = b""
        self._was_split = False

    def feed(self, data: bytes) -> list[Message]:
        """Add data and return any complete messages."""
        buffer = self._pending + data
        messages: list[Message] = []
        offset = 0
        while (end := self._find_end(buffer, offset)) is not None:
            messages.append(self._message(buffer[offset:end]))
            offset = end
        self._pending = buffer[offset:]
        return messages

    def flush(self) -> list[Message]:
        """Return the incomplete last message, if any, at the end of the stream."""
        pending, self._pending = self._pending, b""
        return [self._message(pending)] if pending else []

    def _message(self, text: bytes) -> Message:
        if not self._was_split:
            text = text.removesuffix(b"\n").removesuffix(b"\r") + b"\n"
        return LogStream.STDOUT, text

    def _find_end(self, buffer: bytes, offset: int) -> int | None:
        """Return the end of the message that starts at `offset`, or None if more data is needed."""
        stamp = _TIMESTAMP.match(buffer, offset, offset + _TIMESTAMP_BYTES)
        start = stamp.end() if stamp else offset
        cut = start + SPLIT_BYTES
        newline = buffer.find(b"\n", start, cut + 1)
        if self._was_split:
            # Some drivers omit the newline after the last part of a split line.
            next_stamp = _TIMESTAMP.search(buffer, start, cut if newline < 0 else newline)
            if next_stamp:
                self._was_split = False
                return next_stamp.start()
        if newline < 0 and len(buffer) < cut + _TIMESTAMP_BYTES:
            return None
        self._was_split = newline < 0 and bool(
            _TIMESTAMP.match(buffer, cut, cut + _TIMESTAMP_BYTES)
        )
        if newline >= 0:
            return newline + 1
        if self._was_split:
            return cut
        # The driver splits lines at a different length, or not at all.
        newline = buffer.find(b"\n", cut)
        if newline >= 0:
            return newline + 1
        return len(buffer) if len(buffer) - offset > FRAME_LIMIT_BYTES else None
