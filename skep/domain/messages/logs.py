"""Control API messages for reading task logs."""

from __future__ import annotations

import enum

from skep.domain.base import Pairs, Struct, TaskId


class LogStream(enum.Enum):
    """The output stream of a log line."""

    STDOUT = "stdout"
    STDERR = "stderr"


class ReadLogsRequest(Struct, frozen=True, kw_only=True):
    """Requests task logs."""

    services: tuple[str, ...] = ()
    """Include all retained tasks of these services."""
    tasks: tuple[str, ...] = ()
    """Include these tasks."""
    tail: int | None = None
    """Number of most recent lines per task. Defaults to all. Setting it excludes tasks that have
    exited and been replaced, unless `include_replaced` is set.
    """
    since_ns: int | None = None
    """Wall time of the oldest line to return."""
    follow: bool = False
    """Keep streaming new lines, including those of tasks and services that are created later."""
    positions: Pairs = ()
    """The position of the last received event, by task ID. These tasks resume from there,
    regardless of `tail` and `since_ns`.
    """
    include_replaced: bool = False
    stacks: tuple[str, ...] = ()
    """Include all retained tasks of all services in these stacks."""
    hide_secrets: bool = False
    """Redact the secrets of each task's variables, for lines that are quoted in an error. This
    also truncates long lines.
    """
    pattern: str = ""
    """Return only the lines that match this regular expression, in RE2 syntax."""
    until_ns: int | None = None
    """Return only the lines that were written before this wall time."""
    revision: int | None = None
    """Return only the logs of this revision of the one service or stack in the request."""


class LogLine(Struct, frozen=True, kw_only=True):
    """One log line, without the line terminator."""

    time_ns: int
    """When the node read the line, accurate to a fraction of a second."""
    stream: LogStream
    text: bytes


class LogEvent(Struct, frozen=True, kw_only=True):
    """A batch of log lines from one task, or an error.

    An event with only a position marks the start of the log. Unless the request follows the logs,
    events are ordered by the time of their first line.
    """

    task_id: TaskId | None = None
    task_name: str = ""
    node_name: str = ""
    lines: tuple[LogLine, ...] = ()
    """The lines, in best-effort write order."""
    problem: str = ""
    """Why the logs of a task or node cannot be read."""
    position: str = ""
    """The position after these lines, for resuming an interrupted stream."""
    reason: str = ""
    """The cause of `problem` without task-specific details, such as "node n1 is down". Several
    tasks may have the same reason.
    """
