"""The output of tasks, as the page shows it."""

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

# What a page shows at first; more is read by `skep service logs`.
TAIL = 200
TAIL_LIMIT = 5000
# The lines shown on each side of one that a link leads to. Of a service that writes little, they
# are looked for in longer times.
AROUND = 100
AROUND_S = (60, 3600, 86400)
# Colours and movements of a terminal's cursor.
_ESCAPES = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|[@-_])")


class Line(Struct, frozen=True, kw_only=True):
    """One line of a task's output. With the task's id, its `mark` finds it again; see `around`."""

    time: float
    text: str
    mark: str
    is_error: bool = False


class Lines(Struct, frozen=True, kw_only=True):
    """Some lines of one task, or the `problem` why they can't be read."""

    task: str = ""
    name: str = ""
    node: str = ""
    lines: tuple[Line, ...] = ()
    problem: str = ""


async def follow(cluster: Cluster, given: Given) -> AsyncGenerator[Lines, None]:
    """The last lines of a service, or of a task or a stack if `given` names one, or the lines of
    the last `since` seconds; and then new ones, also of tasks that are added later. Raises
    ClientError."""
    since_s = number(given, "since")
    events = cluster.logs(
        **_whose(given),
        tail=TAIL if since_s is None else TAIL_LIMIT,
        since_ns=None if since_s is None else cluster.clock.wall() - since_s * SECOND_NS,
        is_follow=True,
        # A stack has many ended tasks.
        has_replaced=not given.get("stack"),
    )
    async with aclosing(events):
        async for event in events:
            yield _shown(event, event.lines)


async def around(cluster: Cluster, given: Given) -> dict[str, object]:
    """A `line`, as "TASK-MARK", and those of the same service, task or stack around it, in their
    order; `place` is where it is among them, or null if it isn't kept any more. Raises
    ClientError."""
    task, _, mark = text(given, "line").partition("-")
    time_ms, _, checksum = mark.partition("-")
    if not time_ms.isdecimal():
        raise Wrong("this link leads to no line of output")
    seen = _Around(task, int(time_ms), checksum)
    for span_s in AROUND_S:
        seen.clear()
        begin_ns = seen.time_ms * 10**6 - span_s * SECOND_NS
        async with aclosing(cluster.logs(**_whose(given), since_ns=begin_ns)) as events:
            async for event in events:
                if not seen.take(event):
                    break
        if len(seen.before) >= AROUND:
            break
    return {"place": seen.place, "lines": [*seen.before, *seen.after[: AROUND + 1]]}


class _Around:
    """The lines around one, as far as they are read."""

    def __init__(self, task: str, time_ms: int, checksum: str) -> None:
        self.time_ms = time_ms
        self._wanted = (task, checksum)
        self.clear()

    def clear(self) -> None:
        """Begin anew."""
        self.before: deque[Lines] = deque(maxlen=AROUND)
        self.after: list[Lines] = []
        self.place: int | None = None

    def take(self, event: LogEvent) -> bool:
        """Take the next lines; False if no more are needed."""
        for line in event.lines:
            # Times of old lines are kept less exactly: they may have become later.
            is_late = line.time_ns // 10**6 >= self.time_ms
            is_it = (event.task_id, _mark(line).partition("-")[2]) == self._wanted
            if self.place is None and is_late and is_it:
                self.before.extend(self.after)
                self.after = []
                self.place = len(self.before)
            to = self.after if is_late or self.place is not None else self.before
            to.append(_shown(event, (line,)))
            if len(self.after) > (AROUND if self.place is not None else TAIL_LIMIT):
                return False
        return True


def _whose(given: Given) -> dict[str, Any]:
    """Whose output is wanted, as arguments of `Cluster.logs`."""
    for name in ("task", "stack"):
        if given.get(name):
            return {f"{name}s": (text(given, name),)}
    return {"services": (text(given, "service"),)}


def _mark(line: LogLine) -> str:
    """Distinguishes the lines of a task: a time in ms, and a checksum, since lines that are
    written together have the same time."""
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
