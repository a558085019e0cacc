"""Merges and formats the log lines of multiple tasks."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime

from skep.domain.base import ID_SHOWN, SECOND_NS, TaskId
from skep.domain.messages.logs import LogEvent, LogLine

GAP = b"    | "
# Excludes red, which suggests errors, and black and white, which may match the background.
_COLORS = (36, 33, 32, 35, 34, 96, 93, 92, 95, 94)


@dataclass
class LogMerger:
    """Merges log lines in timestamp order.

    Events arrive in the order of their first lines. All lines older than an event's first line are
    therefore final, and at most one event per node is buffered.
    """

    _waiting: list[tuple[int, int, LogEvent, LogLine]] = field(default_factory=list)
    _serial: int = 0

    def add(self, event: LogEvent) -> Iterator[tuple[LogEvent, LogLine]]:
        """Add an event, and yield the lines that are now final."""
        if event.lines:
            yield from self._until(event.lines[0].time_ns)
        for line in event.lines:
            self._serial += 1
            heapq.heappush(self._waiting, (line.time_ns, self._serial, event, line))

    def rest(self) -> Iterator[tuple[LogEvent, LogLine]]:
        """Yield the remaining lines."""
        yield from self._until(None)

    def _until(self, time_ns: int | None) -> Iterator[tuple[LogEvent, LogLine]]:
        while self._waiting and (time_ns is None or self._waiting[0][0] <= time_ns):
            _, _, event, line = heapq.heappop(self._waiting)
            yield event, line


@dataclass
class MissingLogs:
    """Tracks tasks with unavailable logs, grouped by reason.

    A shared reason, such as a node being down, is reported only once.
    """

    task_ids: set[TaskId | None] = field(default_factory=set)
    _by_reason: dict[str, list[LogEvent]] = field(default_factory=dict)

    def add(self, event: LogEvent) -> None:
        """Record an event that reports a problem."""
        self.task_ids.add(event.task_id)
        self._by_reason.setdefault(_shared_reason(event) or event.problem, []).append(event)

    def report(self, event: LogEvent) -> str | None:
        """Return the warning for an event while following logs.

        Returns None if the problem was already reported and the node has sent no logs since.
        """
        reason = _shared_reason(event)
        if event.lines:
            self._by_reason = {
                key: events
                for key, events in self._by_reason.items()
                if events[0].node_name != event.node_name
            }
        if not event.problem:
            return None
        is_new = reason is None or reason not in self._by_reason
        self.add(event)
        if not is_new:
            return None
        return f"{reason}: logs of its tasks are unavailable" if reason else event.problem

    def lines(self) -> list[str]:
        """Return one warning per reason."""
        return [
            f"{reason}: logs of {len(events)} tasks are unavailable"
            if len(events) > 1 and _shared_reason(events[0])
            else events[0].problem
            for reason, events in self._by_reason.items()
        ]


def _shared_reason(event: LogEvent) -> str | None:
    return event.reason or None


@dataclass
class LogFormatter:
    """Formatter for log lines. `prefixes` maps task IDs to prefixes, padded to the same width."""

    raw: bool = False
    timestamps: bool = False
    no_trunc: bool = False
    prefixes: dict[str, str] = field(default_factory=dict)
    _width: int = 0

    def set_prefix(self, task_id: str, name: str, node: str) -> None:
        """Set the prefix for a task's lines."""
        display_id = task_id if self.no_trunc else task_id[:ID_SHOWN]
        self.prefixes[task_id] = f"{name}.{display_id}@{node}"
        self._width = max(self._width, len(self.prefixes[task_id]))

    def line(self, event: LogEvent, line: LogLine, *, escape: bool, use_color: bool) -> bytes:
        """Format a line, including its newline. With `escape`, escape control characters."""
        parts = []
        if self.timestamps:
            parts.append(f"{rfc3339(line.time_ns)} ".encode())
        if not self.raw:
            task_id = event.task_id or ""
            if task_id not in self.prefixes:
                self.set_prefix(task_id, event.task_name, event.node_name)
            title = self.prefixes[task_id]
            prefix = f"{title:{self._width}}"
            if use_color:
                color = _COLORS[sum(title.encode()) % len(_COLORS)]
                prefix = f"\x1b[{color}m{prefix}\x1b[0m"
            parts += [prefix.encode(), GAP]
        parts += [escape_unprintable(line.text) if escape else line.text, b"\n"]
        return b"".join(parts)


def rfc3339(time_ns: int) -> str:
    """Format a wall-clock time in UTC with nanosecond precision."""
    seconds, rest = divmod(time_ns, SECOND_NS)
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}.{rest:09d}Z"


def escape_unprintable(text: bytes) -> bytes:
    """Escape non-printable characters."""
    # Allow Windows line endings.
    decoded = text.removesuffix(b"\r").decode(errors="backslashreplace")
    if decoded.isprintable():
        return decoded.encode()
    escaped = (
        char if char.isprintable() or char == "\t" else char.encode("unicode_escape").decode()
        for char in decoded
    )
    return "".join(escaped).encode()
