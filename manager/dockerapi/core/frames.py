"""Output of tasks in the form of Docker's streams.

Each frame has a header of eight bytes: the number of the stream, three zeros, and the length of the
rest. Services with a terminal have one stream, which comes without headers.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from urllib.parse import quote

from skep.domain.messages.logs import LogEvent, LogLine, LogStream
from skep.domain.rows.objects import Task
from skep.listing.docker import timestamp
from skep.manager.store.core.tables import View

_HEADER = struct.Struct(">BxxxI")
_STDOUT, _STDERR = 1, 2
_BOTH = frozenset(LogStream)


@dataclass(frozen=True, kw_only=True)
class LogForm:
    """How a client wants lines: of which `streams`, each with its time, and with the details by
    which it finds the task; none that are later than `until_ns` (wall time). `is_raw` is for
    services with a terminal."""

    streams: frozenset[LogStream] = _BOTH
    has_times: bool = False
    has_details: bool = False
    is_raw: bool = False
    until_ns: int | None = None

    def has(self, line: LogLine) -> bool:
        """Whether the client wants this line."""
        is_late = self.until_ns is not None and line.time_ns > self.until_ns
        return line.stream in self.streams and not is_late


def frame(data: bytes, *, is_error: bool = False) -> bytes:
    """Some output of one stream."""
    return _HEADER.pack(_STDERR if is_error else _STDOUT, len(data)) + data


def log_chunk(view: View, event: LogEvent, form: LogForm) -> bytes:
    """The lines of an event, each in a frame; b"" if there is nothing to show.

    With details, lines of tasks whose row is gone are left out: clients look up each task, and end
    if one is missing. A problem is a line of the error output. Its time is that of the last change
    of the task, which is marked when its node is lost.
    """
    task = None if event.task_id is None else view.get(Task, event.task_id)
    if form.has_details and task is None:
        return b""
    context = _context(task) if form.has_details and task is not None else b""
    lines = event.lines
    if event.problem:
        text = f"skep: {event.problem}".encode()
        time_ns = 0 if task is None else task.updated_ns
        lines = (*lines, LogLine(time_ns=time_ns, stream=LogStream.STDERR, text=text))
    return b"".join([_line(line, context, form) for line in lines if form.has(line)])


def _line(line: LogLine, context: bytes, form: LogForm) -> bytes:
    time = f"{timestamp(line.time_ns)} ".encode() if form.has_times else b""
    data = b"".join((time, context, line.text, b"\n"))
    return data if form.is_raw else frame(data, is_error=line.stream is LogStream.STDERR)


def _context(task: Task) -> bytes:
    """The details that clients need before each line."""
    details = {
        "com.docker.swarm.node.id": task.node_id or "",
        "com.docker.swarm.service.id": task.service_id,
        "com.docker.swarm.task.id": task.id,
    }
    text = ",".join(f"{name}={quote(value, safe='')}" for name, value in details.items())
    return f"{text} ".encode()
