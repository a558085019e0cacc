"""Task output in Docker's stream format.

Each frame has an eight-byte header: the stream number, three zero bytes and the payload length.
Services with a TTY have a single raw stream without headers.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from urllib.parse import quote

from skep.domain.messages.logs import LogEvent, LogLine, LogStream
from skep.domain.rows.objects import Task
from skep.listing.docker import timestamp
from skep.manager.database.store.core.tables import View

_HEADER = struct.Struct(">BxxxI")
_STDOUT, _STDERR = 1, 2
_BOTH = frozenset(LogStream)


@dataclass(frozen=True, kw_only=True)
class LogFormat:
    """Filtering and formatting options of a log request."""

    streams: frozenset[LogStream] = _BOTH
    """Streams to include."""
    timestamps: bool = False
    """Whether to prefix each line with its timestamp."""
    details: bool = False
    """Whether to prefix each line with the attributes that identify its task."""
    is_raw: bool = False
    """Whether to omit frame headers, as for services with a TTY."""
    until_ns: int | None = None
    """Wall time after which lines are omitted."""

    def includes(self, line: LogLine) -> bool:
        """Return whether the client requested this line."""
        is_late = self.until_ns is not None and line.time_ns > self.until_ns
        return line.stream in self.streams and not is_late


def frame(data: bytes, *, is_error: bool = False) -> bytes:
    """Wrap data in a stdout or stderr frame."""
    return _HEADER.pack(_STDERR if is_error else _STDOUT, len(data)) + data


def log_chunk(view: View, event: LogEvent, log_format: LogFormat) -> bytes:
    """Return the framed lines of a log event, or b"" if there are none.

    When details are requested, lines of deleted tasks are dropped, because clients look up each
    task and exit if one is missing. Errors are reported as lines on stderr, timestamped with the
    task's last update, which records when the node was lost.
    """
    task = None if event.task_id is None else view.get(Task, event.task_id)
    if log_format.details and task is None:
        return b""
    context = _task_details(task) if log_format.details and task is not None else b""
    lines = event.lines
    if event.problem:
        text = f"skep: {event.problem}".encode()
        time_ns = 0 if task is None else task.updated_at_ns
        lines = (*lines, LogLine(time_ns=time_ns, stream=LogStream.STDERR, text=text))
    return b"".join(
        [_format_line(line, context, log_format) for line in lines if log_format.includes(line)]
    )


def _format_line(line: LogLine, context: bytes, log_format: LogFormat) -> bytes:
    time = f"{timestamp(line.time_ns)} ".encode() if log_format.timestamps else b""
    data = b"".join((time, context, line.text, b"\n"))
    return data if log_format.is_raw else frame(data, is_error=line.stream is LogStream.STDERR)


def _task_details(task: Task) -> bytes:
    """Return the attributes that clients expect in front of each line."""
    details = {
        "com.docker.swarm.node.id": task.node_id or "",
        "com.docker.swarm.service.id": task.service_id,
        "com.docker.swarm.task.id": task.id,
    }
    text = ",".join(f"{name}={quote(value, safe='')}" for name, value in details.items())
    return f"{text} ".encode()
