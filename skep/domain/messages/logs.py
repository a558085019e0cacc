"""Reading what tasks have written: requests and events of the control API."""

from __future__ import annotations

import enum

from skep.domain.base import Pairs, Struct, TaskId


class LogStream(enum.Enum):
    """The stream to which a task wrote."""

    STDOUT = "stdout"
    STDERR = "stderr"


class LogsRequest(Struct, frozen=True, kw_only=True):
    """Requests the output of tasks: of all kept tasks of `services`, of those of all services of
    `stacks`, and of `tasks`. `tail` is the number of each task's newest lines (absent: all). It
    leaves out tasks of services that have ended and are replaced, unless the request
    `has_replaced`. `since_ns` is the wall time of the oldest line. With `is_follow` the stream
    continues with new lines, also of tasks that the services get meanwhile, and of services that
    the stacks get. `positions` are those of the last received events, by task id: these tasks
    continue from there, whatever `tail` and `since_ns` say."""

    services: tuple[str, ...] = ()
    tasks: tuple[str, ...] = ()
    tail: int | None = None
    since_ns: int | None = None
    is_follow: bool = False
    positions: Pairs = ()
    has_replaced: bool = False
    stacks: tuple[str, ...] = ()


class LogLine(Struct, frozen=True, kw_only=True):
    """One line without its end. `time_ns` is when its node read it, to a fraction of a second."""

    time_ns: int
    stream: LogStream
    text: bytes


class LogEvent(Struct, frozen=True, kw_only=True):
    """Some lines of one task, in the order in which it wrote them as far as that is known; or, in
    `problem`, why lines of a task or node can't be read. `position` is where the lines end, for a
    request that resumes a broken stream. An event with only a position marks where lines begin.
    Without `is_follow`, events come in the order of their first lines' times."""

    task_id: TaskId | None = None
    task_name: str = ""
    node_name: str = ""
    lines: tuple[LogLine, ...] = ()
    problem: str = ""
    position: str = ""
    reason: str = ""
    """The cause of a `problem` with one task, which other tasks may share: "node n1 is down"."""
