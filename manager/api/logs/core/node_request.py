"""The leader's state of a log stream from one node, and of the tasks that it reads."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from skep.domain.base import NodeId, SessionId, TaskId
from skep.domain.messages.logs import SEARCH_TIME_LIMIT_S, LogEvent, LogReport
from skep.domain.messages.session import LogPage, LogStreamRequest
from skep.domain.rows.objects import Task

# A worker responds within milliseconds, or a second or two after a leader change.
NODE_TIMEOUT_S = 5.0
# Per request. With two, one page can arrive while the other is sent. A page is about 32 KiB.
MAX_BUFFERED_PAGES = 2
# Delay before retrying a node that closed its stream, since the cause is likely to persist.
RETRY_S = 0.5


@dataclass(eq=False)
class NodeRequest:
    """A request to one node for the logs of a set of tasks, and for its retained logs.

    Once closed, it accepts no more pages.
    """

    message: LogStreamRequest
    node_id: NodeId
    session_id: SessionId
    node_name: str = ""
    pages: deque[LogPage | LogReport] = field(default_factory=deque)
    quiet_since: float = 0.0
    progress_at: float = 0.0
    """When the last page arrived or was sent. Unlike `quiet_since`, it ignores keepalives."""
    is_open: bool = False
    is_closed: bool = False
    pending_tasks: set[TaskId] = field(default_factory=set)
    """Tasks that have not sent their last page yet."""
    awaits_report: bool = False

    @property
    def is_pending(self) -> bool:
        """Whether the node has more to send."""
        return bool(self.pending_tasks) or self.awaits_report

    @property
    def is_drained(self) -> bool:
        """Whether all pages have been sent and no more can arrive."""
        return not self.pages and (self.is_closed or not self.is_pending)

    @property
    def has_capacity(self) -> bool:
        """Whether another page can be buffered."""
        return len(self.pages) < MAX_BUFFERED_PAGES

    @property
    def next_ns(self) -> int:
        """The timestamp of the first buffered line. Pages without lines sort first."""
        page = self.pages[0]
        return page.lines[0].time_ns if isinstance(page, LogPage) and page.lines else 0

    def has_timed_out(self, now: float) -> bool:
        """Return whether the node is silent, or claims to be searching for longer than it may."""
        # An open stream in follow mode can be idle for days.
        has_deadline = not self.is_open or not self.message.follow or self.awaits_report
        if not has_deadline or self.is_closed or self.pages or not self.is_pending:
            return False
        is_overdue = now - self.progress_at >= SEARCH_TIME_LIMIT_S + 2 * NODE_TIMEOUT_S
        return is_overdue or now - self.quiet_since >= NODE_TIMEOUT_S


@dataclass(eq=False)
class TaskLog:
    """The state of one task in a subscription."""

    task: Task
    node_name: str
    position: str
    missing_since: float
    request_at: float
    from_start: bool = False
    """The task was created while following, so `tail` does not apply to it."""
    request: NodeRequest | None = None
    is_done: bool = False
    is_reported: bool = False
    """The client has been notified that the logs are currently unavailable."""
    is_removed: bool = False
    """The task's row is gone. Its node may have retained the rest of its log."""

    def to_event(self) -> LogEvent:
        """Return an empty event of the task."""
        return LogEvent(
            task_id=self.task.id,
            task_name=self.task.name,
            service_name=self.task.service_name,
            revision=self.task.revision,
            node_name=self.node_name,
        )


def qualify_position(node_id: NodeId | None, position: str) -> str:
    """Return a position for the client. It names the node, since it may outlive the task's row."""
    return f"{node_id or ''}:{position}" if position else ""


def split_position(position: str) -> tuple[NodeId, str]:
    """Return the node and the position that `qualify_position` has combined."""
    node_id, _, rest = position.partition(":")
    return NodeId(node_id), rest
