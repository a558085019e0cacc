"""Orders log lines and summarizes missing logs, for both `skep logs` and the web UI."""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from skep.domain.base import TaskId, replace
from skep.domain.messages.logs import LogEvent, LogLine, LogNoticeKind
from skep.explain.text import pluralize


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
    """Merges notices about missing logs into one warning per cause.

    A notice that is repeated, for example by a resumed stream, counts once.
    """

    task_ids: set[TaskId] = field(default_factory=set)
    """The tasks that a notice has named, other than for rotation, which is routine."""
    is_cut_short: bool = False
    """Whether the search stopped before it had read all logs."""
    _by_cause: dict[str, list[LogEvent]] = field(default_factory=dict)

    def add(self, event: LogEvent) -> None:
        """Record an event that reports a problem."""
        kind = None if event.notice is None else event.notice.kind
        if event.task_id is not None and kind is not LogNoticeKind.ROTATED:
            self.task_ids.add(event.task_id)
        self.is_cut_short |= kind is LogNoticeKind.CUT_SHORT
        events = self._by_cause.setdefault(event.reason or event.problem, [])
        events.append(replace(event, lines=()))

    def report(self, event: LogEvent) -> str | None:
        """Record any event while following logs, and return its warning if it is new.

        An outage is over, and can be reported again, once its node sends logs.
        """
        if event.lines:
            self._by_cause = {
                cause: events
                for cause, events in self._by_cause.items()
                if events[0].node_name != event.node_name
            }
        if not event.problem:
            return None
        is_new = (event.reason or event.problem) not in self._by_cause
        self.add(event)
        if not is_new:
            return None
        is_shared = event.reason and event.task_id is not None
        return f"{event.reason}: logs of its tasks are unavailable" if is_shared else event.problem

    def lines(self) -> list[str]:
        """Return one warning per cause."""
        return [_summarize(cause, events) for cause, events in self._by_cause.items()]


def _summarize(cause: str, events: Sequence[LogEvent]) -> str:
    task_ids = {event.task_id for event in events}
    if len(task_ids) == 1 or not events[0].reason:
        return events[0].problem
    # A notice without a task concerns all removed tasks of a node.
    subject = "its tasks" if None in task_ids else pluralize(len(task_ids), "task")
    return f"{cause}: logs of {subject} are unavailable"
