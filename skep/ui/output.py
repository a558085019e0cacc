"""Task logs for the web UI."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from itertools import groupby
from typing import Any
from zlib import crc32

from skep.client import Cluster
from skep.domain.base import SECOND_NS, Struct
from skep.domain.messages.logs import LogEvent, LogLine, LogStream
from skep.explain.logs import LogMerger, MissingLogs
from skep.ui.calls import BadRequest, Params, optional_int, require_str
from skep.ui.core.viewmodels import to_seconds

# Number of lines of each task that the live view starts with.
TAIL = 200
# A search stops at either limit, because a browser renders every line.
RESULT_LIMIT_LINES = 2000
RESULT_LIMIT_BYTES = 2 * 1024**2
# The largest time that fits in 64 bits as nanoseconds.
_MAX_TIME_MS = 2**63 // 10**6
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
    is_stderr: bool = False


class SearchEnd(Struct, frozen=True, kw_only=True):
    """How a search ended."""

    is_truncated: bool = False
    next_ms: int | None = None
    """The `from_ms` of a search that continues a truncated one, if that would make progress."""


class Lines(Struct, frozen=True, kw_only=True):
    """One message to the log viewer: lines from one task, notices, or the end of the stream."""

    task: str = ""
    name: str = ""
    node: str = ""
    service: str = ""
    revision: int = 0
    lines: tuple[Line, ...] = ()
    notices: tuple[str, ...] | None = None
    """Everything that is known to be missing, if that has changed."""
    end: SearchEnd | None = None
    problem: str = ""
    """The error that ended the stream."""


async def read_logs(cluster: Cluster, params: Params) -> AsyncGenerator[Lines, None]:
    """Stream the logs of a service, task or stack that match `grep` and `revision`.

    With `follow`, the stream starts with the most recent lines and includes tasks that start later.
    Otherwise it is a search of the last `since` seconds, or from `from_ms` to `until_ms`, and
    includes earlier releases. The pattern ignores case.

    Raises:
        BadRequest: A parameter is invalid.
        ClientError: The logs cannot be read.
    """
    query = _log_selector(params)
    query["revision"] = optional_int(params, "revision")
    if params.get("grep"):
        query["pattern"] = f"(?i){require_str(params, 'grep')}"
    if params.get("follow"):
        # Skip replaced tasks when showing a stack, because there can be many.
        events = cluster.logs(
            **query, tail=TAIL, follow=True, include_replaced=not params.get("stack")
        )
        messages = _follow(events)
    else:
        since_ns, until_ns = _parse_range(params, cluster.clock.wall())
        events = cluster.logs(**query, since_ns=since_ns, until_ns=until_ns)
        messages = _search(events)
    async with aclosing(events), aclosing(messages):
        async for message in messages:
            yield message


def _parse_range(params: Params, now_ns: int) -> tuple[int | None, int | None]:
    """Return the start and end of a search, in nanoseconds."""
    from_ms, until_ms = optional_int(params, "from_ms"), optional_int(params, "until_ms")
    if (since_s := optional_int(params, "since")) is not None:
        from_ms = now_ns // 10**6 - since_s * 1000
    if from_ms is not None and until_ms is not None and until_ms <= from_ms:
        raise BadRequest("the time range must end after it starts")
    since_ns, until_ns = (
        None if time_ms is None else min(max(0, time_ms), _MAX_TIME_MS) * 10**6
        for time_ms in (from_ms, until_ms)
    )
    return since_ns, until_ns


async def _follow(events: AsyncGenerator[LogEvent, None]) -> AsyncGenerator[Lines, None]:
    missing, shown = MissingLogs(), list[str]()
    async for event in events:
        missing.report(event)
        if (notices := missing.lines()) != shown:
            shown = notices
            yield Lines(notices=tuple(notices))
        if event.lines:
            yield _build_lines(event, event.lines)


async def _search(events: AsyncGenerator[LogEvent, None]) -> AsyncGenerator[Lines, None]:
    """Yield the oldest lines up to the result limits, and then the notices and a `SearchEnd`."""
    merger, missing, results = LogMerger(), MissingLogs(), _Results()
    async for event in events:
        if event.problem:
            missing.add(event)
        for batch in results.take(merger.add(event)):
            yield batch
        if results.end.is_truncated:
            break
    else:
        for batch in results.take(merger.rest()):
            yield batch
    yield Lines(notices=tuple(missing.lines()), end=results.end)


class _Results:
    """Applies the result limits to a search."""

    def __init__(self) -> None:
        self.end = SearchEnd()
        self._count = self._size_bytes = 0
        self._first_ms: int | None = None

    def take(self, lines: Iterable[tuple[LogEvent, LogLine]]) -> list[Lines]:
        """Return the lines that are within the limits, in batches."""
        taken = []
        for event, line in lines:
            time_ms = line.time_ns // 10**6
            if self._first_ms is None:
                self._first_ms = time_ms
            if self._count >= RESULT_LIMIT_LINES or self._size_bytes >= RESULT_LIMIT_BYTES:
                next_ms = time_ms if time_ms > self._first_ms else None
                self.end = SearchEnd(is_truncated=True, next_ms=next_ms)
                break
            self._count += 1
            self._size_bytes += len(line.text)
            taken.append((event, line))
        groups = (list(group) for _, group in groupby(taken, lambda pair: pair[0].task_id))
        return [_build_lines(group[0][0], tuple(line for _, line in group)) for group in groups]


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
        service=event.service_name,
        revision=event.revision,
        lines=tuple(
            Line(
                time=to_seconds(line.time_ns),
                text=_ESCAPES.sub("", line.text.decode(errors="replace")),
                mark=_line_id(line),
                is_stderr=line.stream is LogStream.STDERR,
            )
            for line in lines
        ),
    )
