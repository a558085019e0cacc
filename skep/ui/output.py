"""Task logs for the web UI."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any
from zlib import crc32

from skep.client import Cluster
from skep.domain.base import SECOND_NS, Struct
from skep.domain.messages.logs import LogEvent, LogLine, LogStream
from skep.ui.calls import BadRequest, Params, optional_int, require_str
from skep.ui.core.viewmodels import to_seconds

# Number of lines shown initially. Use `skep service logs` to read more.
TAIL = 200
TAIL_LIMIT = 5000
# Number of context lines on each side of a linked line, and the time windows to search for them.
# The longer windows are for services that rarely log.
CONTEXT_LINES = 100
CONTEXT_WINDOWS_S = (60, 3600, 86400)
# ANSI escape sequences for colors and cursor movement.
_ESCAPES = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|[@-_])")


class Line(Struct, frozen=True, kw_only=True):
    """One log line. `mark` and the task ID together identify it; see `read_context`."""

    time: float
    text: str
    mark: str
    is_error: bool = False


class Lines(Struct, frozen=True, kw_only=True):
    """Log lines from one task, or an error in `problem` if they cannot be read."""

    task: str = ""
    name: str = ""
    node: str = ""
    lines: tuple[Line, ...] = ()
    problem: str = ""


async def follow(cluster: Cluster, params: Params) -> AsyncGenerator[Lines, None]:
    """Stream the logs of a service, task or stack, including tasks that start later.

    The stream starts with the most recent lines, or with the last `since` seconds if that parameter
    is set.

    Raises:
        ClientError: The logs cannot be read.
    """
    since_s = optional_int(params, "since")
    events = cluster.logs(
        **_log_selector(params),
        tail=TAIL if since_s is None else TAIL_LIMIT,
        since_ns=None if since_s is None else cluster.clock.wall() - since_s * SECOND_NS,
        follow=True,
        # Skip replaced tasks when showing a stack, because there can be many.
        include_replaced=not params.get("stack"),
    )
    async with aclosing(events):
        async for event in events:
            yield _build_lines(event, event.lines)


async def read_context(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return the log line identified by `line` ("TASK-MARK") with its surrounding lines.

    In the result, `place` is the index of the line in `lines`, or None if the line is no longer
    retained.

    Raises:
        BadRequest: `line` is malformed.
        ClientError: The logs cannot be read.
    """
    task, _, mark = require_str(params, "line").partition("-")
    time_ms, _, checksum = mark.partition("-")
    if not time_ms.isdecimal():
        raise BadRequest("invalid log line link")
    collector = _ContextCollector(task, int(time_ms), checksum)
    for span_s in CONTEXT_WINDOWS_S:
        collector.clear()
        start_ns = collector.time_ms * 10**6 - span_s * SECOND_NS
        async with aclosing(cluster.logs(**_log_selector(params), since_ns=start_ns)) as events:
            async for event in events:
                if not collector.add(event):
                    break
        if len(collector.before) >= CONTEXT_LINES:
            break
    return {
        "place": collector.index,
        "lines": [*collector.before, *collector.after[: CONTEXT_LINES + 1]],
    }


class _ContextCollector:
    """Collects the lines before and after a target line."""

    def __init__(self, task: str, time_ms: int, checksum: str) -> None:
        self.time_ms = time_ms
        self._target = (task, checksum)
        self.clear()

    def clear(self) -> None:
        """Discard the collected lines."""
        self.before: deque[Lines] = deque(maxlen=CONTEXT_LINES)
        self.after: list[Lines] = []
        self.index: int | None = None

    def add(self, event: LogEvent) -> bool:
        """Add the lines of a log event, and return whether more are needed."""
        for line in event.lines:
            # Older lines are stored with less precise timestamps, which may be later than the
            # original.
            is_late = line.time_ns // 10**6 >= self.time_ms
            is_target = (event.task_id, _line_id(line).partition("-")[2]) == self._target
            if self.index is None and is_late and is_target:
                self.before.extend(self.after)
                self.after = []
                self.index = len(self.before)
            destination = self.after if is_late or self.index is not None else self.before
            destination.append(_build_lines(event, (line,)))
            if len(self.after) > (CONTEXT_LINES if self.index is not None else TAIL_LIMIT):
                return False
        return True


def _log_selector(params: Params) -> dict[str, Any]:
    """Return the `Cluster.logs` arguments that select the requested task, stack or service."""
    for name in ("task", "stack"):
        if params.get(name):
            return {f"{name}s": (require_str(params, name),)}
    return {"services": (require_str(params, "service"),)}


def _line_id(line: LogLine) -> str:
    """Return an ID for a line within its task: a timestamp in milliseconds and a checksum.

    The checksum distinguishes lines that were written together and share a timestamp.
    """
    return f"{line.time_ns // 10**6}-{crc32(line.text):x}"


def _build_lines(event: LogEvent, lines: tuple[LogLine, ...]) -> Lines:
    return Lines(
        task=event.task_id or "",
        name=event.task_name,
        node=event.node_name,
        lines=tuple(
            Line(
                time=to_seconds(line.time_ns),
                text=_ESCAPES.sub("", line.text.decode(errors="replace")),
                mark=_line_id(line),
                is_error=line.stream is LogStream.STDERR,
            )
            for line in lines
        ),
        problem=event.problem,
    )
