"""Messages for reading task logs, from clients to the leader and from the leader to nodes."""

from __future__ import annotations

import enum

from skep.domain.base import Pairs, Struct, TaskId
from skep.domain.logs import LogScope

SEARCH_TIME_LIMIT_S = 60.0
"""How long a node searches for a pattern, not counting the time that it waits for the client."""
REPORTED_LOSSES_LIMIT = 1000
SCOPES_LIMIT = 10_000
SKIPPED = "-"
"""The position of a task that has nothing more to send. Real positions are longer."""


class LogStream(enum.Enum):
    """The output stream of a log line."""

    STDOUT = "stdout"
    STDERR = "stderr"


class ReadLogsRequest(Struct, frozen=True, kw_only=True):
    """Requests task logs."""

    services: tuple[str, ...] = ()
    """Include these services. A service that was removed from its stack needs its full name."""
    tasks: tuple[str, ...] = ()
    """Include these tasks. A removed task needs its ID, or the prefix that Skep displays."""
    tail: int | None = None
    """Number of most recent matching lines per task. Defaults to all. Setting it excludes tasks
    that have exited and been replaced, unless `include_replaced` is set.
    """
    since_ns: int | None = None
    """Wall time of the oldest line to return."""
    follow: bool = False
    """Keep streaming new lines, including those of tasks and services that are created later.
    Setting it excludes removed tasks, unless `since_ns`, `revision` or `include_replaced` is set.
    """
    positions: Pairs = ()
    """The position of the last received event, by task ID. These tasks resume from there,
    regardless of `tail`.
    """
    include_replaced: bool = False
    stacks: tuple[str, ...] = ()
    """Include all current and former services of these stacks."""
    hide_secrets: bool = False
    """Redact the secrets of each task's variables, for lines that are quoted in an error. This
    also truncates long lines, and implies `exclude_removed`. A caller who may not read these
    secrets gets a problem instead of the lines.
    """
    pattern: str = ""
    """Return only the lines that match this regular expression, in RE2 syntax."""
    until_ns: int | None = None
    """Return only the lines that were written before this wall time. Excludes `follow`."""
    revision: int | None = None
    """Return only the logs of this revision of the one service or stack in the request. These are
    the tasks that have its definition, even if an earlier revision or a rollback started them.
    """
    exclude_removed: bool = False
    """Return only the logs of tasks that the managers still list."""


class LogLine(Struct, frozen=True, kw_only=True):
    """One log line, without the line terminator."""

    time_ns: int
    """When the node read the line, accurate to a fraction of a second."""
    stream: LogStream
    text: bytes


class LogNoticeKind(enum.Enum):
    """Why logs are missing from a response."""

    NODE_DOWN = "node down"
    NODE_REMOVED = "node removed"
    NODE_UNRESPONSIVE = "node unresponsive"
    UNREADABLE = "unreadable"
    EXPIRED = "expired"
    SIZE_LIMIT = "size limit"
    DISK_PRESSURE = "disk pressure"
    ROTATED = "rotated"
    NOT_COPIED = "not copied"
    CORRUPT = "corrupt"
    CUT_SHORT = "cut short"
    """The search reached a limit. A narrower request returns the rest."""
    UNKNOWN_REVISION = "unknown revision"
    """The history no longer shows which earlier tasks belong to the requested revision."""


class LogNotice(Struct, frozen=True, kw_only=True):
    """The machine-readable form of `LogEvent.problem`."""

    kind: LogNoticeKind
    since_ns: int | None = None
    """Wall time of the first missing line, if it is known."""
    until_ns: int | None = None
    """Wall time of the last missing line, if it is known."""


class LogEvent(Struct, frozen=True, kw_only=True):
    """A batch of log lines from one task, or a notice that logs are missing.

    An event with only a position marks the start of the log. Unless the request follows the logs,
    events are ordered by the time of their first line.
    """

    task_id: TaskId | None = None
    task_name: str = ""
    node_name: str = ""
    lines: tuple[LogLine, ...] = ()
    """The lines, in best-effort write order."""
    problem: str = ""
    """Which logs are missing and why. Without a `task_id`, it concerns removed tasks or the whole
    search.
    """
    position: str = ""
    """The position after these lines, for resuming an interrupted stream."""
    reason: str = ""
    """The cause of `problem` without task-specific details, such as "node n1 is down". Several
    tasks may have the same reason.
    """
    notice: LogNotice | None = None
    """Set whenever `problem` is."""
    service_name: str = ""
    revision: int = 0
    """The revision that introduced the task's definition. A stack and its services share one
    sequence of numbers.
    """


class RetainedLogsRequest(Struct, frozen=True, kw_only=True):
    """Requests the logs of the tasks that the managers no longer list from one node."""

    scopes: tuple[LogScope, ...]
    positions: Pairs = ()
    """Where to resume, by task ID. The tasks that the managers list are `SKIPPED`."""
    is_latest_only: bool = False
    """Of the tasks that no scope names, send only the last one of each slot."""


class MissingLogs(Struct, frozen=True, kw_only=True):
    """Logs within the requested range that a node no longer has."""

    owner_id: str
    service_name: str
    kind: LogNoticeKind
    task_count: int
    since_ns: int
    until_ns: int


class LogReport(Struct, frozen=True, kw_only=True):
    """The outcome of a search on one node."""

    losses: tuple[MissingLogs, ...] = ()
    found_scopes: tuple[int, ...] = ()
    """The indexes of the scopes for which the node has or had a log, in any time range."""
    is_unreadable: bool = False
    """Whether the node failed to list its retained logs."""
    cut_short_at_ns: int | None = None
    """Set if the search reached its time limit. All lines before this wall time were searched."""
