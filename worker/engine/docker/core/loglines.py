"""Assembles container log messages into lines and tracks a reader's position.

Engines do not expose offsets, so a position is a message's timestamp plus its index among messages
with that timestamp. Messages from stdout and stderr can be out of order by a fraction of a second.
A log is therefore resumed slightly before the position, and skipped up to the last known message.
"""

from __future__ import annotations

import itertools
from collections import deque
from dataclasses import dataclass, field

from skep.domain.base import SECOND_NS
from skep.domain.messages.logs import LogLine, LogStream
from skep.worker.engine.core.lines import PIECE_BYTES
from skep.worker.engine.docker.core.frames import SPLIT_BYTES, Message
from skep.worker.engine.docker.core.state import parse_time_ns

# Engines copy both streams concurrently and timestamp a message before queuing it.
REORDER_WINDOW_NS = SECOND_NS
# Maximum number of messages to search for the last known one, which may have been rotated away.
RESUME_BUFFER_LIMIT = 10_000


@dataclass(frozen=True, slots=True)
class LogPosition:
    """A position in a container's log, after the first `count` messages with this timestamp."""

    time_ns: int = 0
    count: int = 0

    @property
    def since_ns(self) -> int:
        """The timestamp to resume reading from, which is slightly before this position."""
        return max(0, self.time_ns - REORDER_WINDOW_NS) if self.count else self.time_ns


@dataclass(slots=True)
class _Part:
    number: int
    mark: LogPosition
    text: bytes


@dataclass(slots=True)
class _Ready:
    number: int
    mark: LogPosition
    line: LogLine


@dataclass
class LineAssembler:
    """Assembles the log lines that follow a position.

    For each stream, call `restart` before reading from `mark.since_ns`, `feed` for each message,
    and `finish` at the end.
    """

    mark: LogPosition
    """Position after the last line returned by `pop`."""
    ends_are_marked: bool = False
    """Whether a message without a newline always continues in the next message."""
    ready: deque[_Ready] = field(default_factory=deque)
    last: LogPosition = field(default_factory=LogPosition)
    """Position after the last message."""
    _parts: dict[LogStream, list[_Part]] = field(default_factory=dict)
    _number: int = 0
    _popped: int = 0
    _resume_at: LogPosition | None = None
    _buffered: list[Message] = field(default_factory=list)

    def restart(self) -> None:
        """Drop all buffered lines, since the next stream repeats them."""
        self.ready.clear()
        for stream, parts in self._parts.items():
            # Keep partial lines from before the mark, which are not repeated.
            self._parts[stream] = [part for part in parts if part.number < self._popped]
        self.last = LogPosition(self.mark.time_ns, 0)
        self._resume_at = self.mark if self.mark.count else None
        self._buffered.clear()

    def set_start(self, start: LogPosition) -> None:
        """Set the starting position and rebase the buffered lines onto it.

        This is needed when the first message has the same timestamp as earlier messages.
        """
        for ready in self.ready:
            ready.mark = _rebase(ready.mark, start)
        for part in itertools.chain.from_iterable(self._parts.values()):
            part.mark = _rebase(part.mark, start)
        self.last = _rebase(self.last, start)
        self.mark = start

    def feed(self, message: Message) -> None:
        """Add a message, which starts with its timestamp."""
        if self._resume_at is None:
            self._add(message)
            return
        time_ns, _ = _parse_message(message[1], self.last.time_ns)
        if time_ns == self._resume_at.time_ns:
            self.last = LogPosition(time_ns, self.last.count + 1)
            if self.last.count == self._resume_at.count:
                # Everything up to this message has already been read.
                self._resume_at = None
                self._buffered.clear()
        elif time_ns > self._resume_at.time_ns:
            self._buffered.append(message)
            is_late = time_ns > self._resume_at.time_ns + REORDER_WINDOW_NS
            if is_late or len(self._buffered) > RESUME_BUFFER_LIMIT:
                self._abandon_resume()

    def finish(self, *, is_final: bool) -> None:
        """Handle the end of a stream. If `is_final` is set, also emit incomplete lines."""
        if self._resume_at is not None:
            self._abandon_resume()
        if is_final:
            for stream, parts in self._parts.items():
                if parts:
                    self._complete(stream, parts)

    def pop(self) -> LogLine:
        """Return the next line and advance the position."""
        ready = self.ready.popleft()
        self.mark, self._popped = ready.mark, ready.number
        return ready.line

    def _abandon_resume(self) -> None:
        """Stop searching for the last known message, and treat all further messages as new."""
        self._resume_at = None
        buffered, self._buffered = self._buffered, []
        for message in buffered:
            self._add(message)

    def _add(self, message: Message) -> None:
        stream, data = message
        time_ns, text = _parse_message(data, self.last.time_ns)
        if time_ns < self.mark.time_ns and not self.mark.count:
            return
        count = self.last.count + 1 if time_ns == self.last.time_ns else 1
        self.last = LogPosition(time_ns, count)
        self._number += 1
        parts = self._parts.setdefault(stream, [])
        # Drivers split long lines, and some omit the newline after the last part.
        is_split = self.ends_are_marked or len(text) >= SPLIT_BYTES
        is_complete = text.endswith(b"\n") or not is_split
        parts.append(_Part(self._number, self.last, text.removesuffix(b"\n")))
        size = sum(len(part.text) for part in parts)
        if is_complete or size + SPLIT_BYTES > PIECE_BYTES:
            self._complete(stream, parts)

    def _complete(self, stream: LogStream, parts: list[_Part]) -> None:
        text = b"".join(part.text for part in parts)
        first, last = parts[0], parts[-1]
        for start in range(0, max(1, len(text)), PIECE_BYTES):
            chunk = text[start : start + PIECE_BYTES]
            line = LogLine(time_ns=first.mark.time_ns, stream=stream, text=chunk)
            self.ready.append(_Ready(last.number, last.mark, line))
        parts.clear()


def _rebase(mark: LogPosition, start: LogPosition) -> LogPosition:
    """Return `mark` with its count offset by `start`, if both have the same timestamp."""
    is_same = mark.time_ns == start.time_ns
    return LogPosition(mark.time_ns, mark.count + start.count) if is_same else mark


def _parse_message(data: bytes, default_ns: int) -> tuple[int, bytes]:
    """Return a message's timestamp and text, using `default_ns` if it has no timestamp."""
    stamp, space, text = data.partition(b" ")
    time_ns = parse_time_ns(stamp.decode("ascii", "replace")) if space else None
    return (default_ns, data) if time_ns is None else (time_ns, text)
