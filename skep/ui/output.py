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
from skep.ui.calls import Given, Wrong, number, text
from skep.ui.core.viewmodels import seconds

# Number of lines shown initially. Use `skep service logs` to read more.
TAIL = 200
TAIL_LIMIT = 5000
# Number of context lines on each side of a linked line, and the time windows to search for them.
# The longer windows are for services that rarely log.
AROUND = 100
AROUND_S = (60, 3600, 86400)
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


async def follow(cluster: Cluster, given: Given) -> AsyncGenerator[Lines, None]:
    """Stream the logs of a service, task or stack, including tasks that start later.

    The stream starts with the most recent lines, or with the last `since` seconds if that parameter
    is set.

    Raises:
        ClientError: The logs cannot be read.
    """
    since_s = number(given, "since")
    events = cluster.logs(
        **_whose(given),
        tail=TAIL if since_s is None else TAIL_LIMIT,
        since_ns=None if since_s is None else cluster.clock.wall() - since_s * SECOND_NS,
        follow=True,
        # Skip replaced tasks when showing a stack, because there can be many.
        include_replaced=not given.get("stack"),
    )
    async with aclosing(events):
        async for event in events:
            yield _shown(event, event.lines)


async def around(cluster: Cluster, given: Given) -> dict[str, object]:
    """Return the log line identified by `line` ("TASK-MARK") with its surrounding lines.

    In the result, `place` is the index of the line in `lines`, or None if the line is no longer
    retained.

    Raises:
        BadRequest: `line` is malformed.
        ClientError: The logs cannot be read.
    """
    task, _, mark = text(given, "line").partition("-")
    time_ms, _, checksum = mark.partition("-")
    if not time_ms.isdecimal():
        raise Wrong("invalid log line link")
    collector = _Around(task, int(time_ms), checksum)
    for span_s in AROUND_S:
        collector.clear()
        start_ns = collector.time_ms * 10**6 - span_s * SECOND_NS
        async with aclosing(cluster.logs(**_whose(given), since_ns=start_ns)) as events:
            async for event in events:
                if not collector.take(event):
                    break
        if len(collector.before) >= AROUND:
            break
    return {"place": collector.place, "lines": [*collector.before, *collector.after[: AROUND + 1]]}


class _Around:
    """Collects the lines before and after a target line."""

    def __init__(self, task: str, time_ms: int, checksum: str) -> None:
        self.time_ms = time_ms
        self._wanted = (task, checksum)
        self.clear()

    def clear(self) -> None:
        """Discard the collected lines."""
        self.before: deque[Lines] = deque(maxlen=AROUND)
        self.after: list[Lines] = []
        self.place: int | None = None

    def take(self, event: LogEvent) -> bool:
        """Add the lines of a log event, and return whether more are needed."""
        for line in event.lines:
            # Older lines are stored with less precise timestamps, which may be later than the
            # original.
            is_late = line.time_ns // 10**6 >= self.time_ms
            is_target = (event.task_id, _mark(line).partition("-")[2]) == self._wanted
            if self.place is None and is_late and is_target:
                self.before.extend(self.after)
                self.after = []
                self.place = len(self.before)
            destination = self.after if is_late or self.place is not None else self.before
            destination.append(_shown(event, (line,)))
            if len(self.after) > (AROUND if self.place is not None else TAIL_LIMIT):
                return False
        return True


def _whose(given: Given) -> dict[str, Any]:
    """Return the `Cluster.logs` arguments that select the requested task, stack or service."""
    for name in ("task", "stack"):
        if given.get(name):
            return {f"{name}s": (text(given, name),)}
    return {"services": (text(given, "service"),)}


def _mark(line: LogLine) -> str:
    """Return an ID for a line within its task: a timestamp in milliseconds and a checksum.

    The checksum distinguishes lines that were written together and share a timestamp.
    """
    return f"{line.time_ns // 10**6}-{crc32(line.text):x}"


def _shown(event: LogEvent, lines: tuple[LogLine, ...]) -> Lines:
    return Lines(
        task=event.task_id or "",
        name=event.task_name,
        node=event.node_name,
        lines=tuple(
            Line(
                time=seconds(line.time_ns),
                text=_ESCAPES.sub("", line.text.decode(errors="replace")),
                mark=_mark(line),
                is_error=line.stream is LogStream.STDERR,
            )
            for line in lines
        ),
        problem=event.problem,
    )
