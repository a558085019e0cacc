"""The events that tell a client which logs are missing."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime

from skep.domain.base import SECOND_NS
from skep.domain.messages.logs import (
    SEARCH_TIME_LIMIT_S,
    LogEvent,
    LogNotice,
    LogNoticeKind,
    MissingLogs,
)
from skep.explain.text import pluralize

LOSS_TEXTS = {
    LogNoticeKind.EXPIRED: "have expired",
    LogNoticeKind.SIZE_LIMIT: "were dropped or trimmed at the size limit of retained logs",
    LogNoticeKind.DISK_PRESSURE: "were dropped to free disk space",
    LogNoticeKind.ROTATED: "lost their oldest lines to rotation",
    LogNoticeKind.NOT_COPIED: "could not be copied in full",
    LogNoticeKind.CORRUPT: "are corrupt",
}
_NAMES_SHOWN = 3
# Times from nodes are clamped to what a date and the API's integers can represent.
_TIME_LIMIT_NS = 1 << 62
_COUNT_LIMIT = 1 << 31


@dataclass
class LossSummary:
    """The losses of one kind on all nodes."""

    kind: LogNoticeKind
    task_count: int = 0
    since_ns: int = _TIME_LIMIT_NS
    until_ns: int = 0
    service_names: set[str] = field(default_factory=set)

    def add(self, loss: MissingLogs) -> None:
        """Add a loss that a node has reported."""
        self.task_count += min(max(loss.task_count, 1), _COUNT_LIMIT)
        self.since_ns = min(self.since_ns, _clamp(loss.since_ns))
        self.until_ns = max(self.until_ns, _clamp(loss.until_ns))
        if len(self.service_names) <= _NAMES_SHOWN:
            self.service_names.add(loss.service_name)

    def to_event(self) -> LogEvent:
        """Return the notice for the client."""
        tasks = f"{pluralize(self.task_count, 'removed task')} of {_join(self.service_names)}"
        period = f"until {_format(self.until_ns)}"
        if self.since_ns:
            period = f"{_format(self.since_ns)} to {_format(self.until_ns)}"
        notice = LogNotice(kind=self.kind, since_ns=self.since_ns or None, until_ns=self.until_ns)
        problem = f"the logs of {tasks} {LOSS_TEXTS[self.kind]} ({period})"
        return LogEvent(problem=problem, notice=notice)


def report_node(node_name: str, kind: LogNoticeKind, reason: str) -> LogEvent:
    """Return the notice that a node could not be searched."""
    problem = f"{reason}: any logs that it retains of removed tasks are unavailable"
    return LogEvent(
        node_name=node_name, problem=problem, reason=reason, notice=LogNotice(kind=kind)
    )


def report_removed_nodes(names: Collection[str]) -> LogEvent:
    """Return one notice for all removed nodes."""
    if len(names) == 1:
        [name] = names
        return report_node(name, LogNoticeKind.NODE_REMOVED, f"node {name} was removed")
    problem = f"nodes {_join(names)} were removed: any logs that they retained are unavailable"
    return LogEvent(problem=problem, notice=LogNotice(kind=LogNoticeKind.NODE_REMOVED))


def report_time_limit(node_name: str, at_ns: int) -> LogEvent:
    """Return the notice that a node has searched only the lines before `at_ns`."""
    at_ns = _clamp(at_ns)
    lines = f"matches after {_format(at_ns)}" if at_ns else "matches"
    problem = (
        f"node {node_name} stopped searching after {SEARCH_TIME_LIMIT_S:g} s, so {lines} may be "
        "missing; narrow the time range, select one service or revision, or simplify the pattern"
    )
    notice = LogNotice(kind=LogNoticeKind.CUT_SHORT, since_ns=at_ns or None)
    return LogEvent(node_name=node_name, problem=problem, notice=notice)


def report_task_limit(node_name: str, limit: int) -> LogEvent:
    """Return the notice that a node has too many removed tasks to show before following."""
    problem = (
        f"only the first {limit} removed tasks on node {node_name} are shown; narrow the time "
        "range, or read the logs without following them"
    )
    notice = LogNotice(kind=LogNoticeKind.CUT_SHORT)
    return LogEvent(node_name=node_name, problem=problem, notice=notice)


def report_unknown_revision(number: int, service_names: Collection[str]) -> LogEvent:
    """Return the notice that the tasks of a revision could not be identified."""
    problem = (
        f"no logs of {_join(service_names)} were found for revision {number}, and the history no "
        "longer shows whether it kept or restored earlier tasks; select a time range instead"
    )
    return LogEvent(problem=problem, notice=LogNotice(kind=LogNoticeKind.UNKNOWN_REVISION))


def _join(names: Iterable[str]) -> str:
    ordered = sorted(names)
    return ", ".join(ordered[:_NAMES_SHOWN]) + (" and more" if len(ordered) > _NAMES_SHOWN else "")


def _clamp(time_ns: int) -> int:
    return min(max(time_ns, 0), _TIME_LIMIT_NS)


def _format(time_ns: int) -> str:
    """Format a time so that it can be passed to --since."""
    return f"{datetime.fromtimestamp(time_ns // SECOND_NS, UTC):%Y-%m-%dT%H:%M:%SZ}"
