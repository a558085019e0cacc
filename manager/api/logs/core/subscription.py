"""The state of one log subscription: its tasks, its requests to nodes, and what to send next.

Without follow, once every node has sent a page, the page with the oldest first line is sent. A
client can therefore merge all lines in order while buffering only one page per node. With follow,
pages are sent as they arrive.

If a node does not respond within `NODE_TIMEOUT_S`, the client is notified that the logs of its
tasks are missing. With follow, the notice is sent once, and the logs resume when the node returns.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace

from skep.domain.base import NodeId, SessionId, TaskId, lookup
from skep.domain.messages.logs import LogEvent, LogLine, ReadLogsRequest
from skep.domain.messages.session import LogPage, LogStreamRequest, TaskLogRequest
from skep.domain.principal import Principal
from skep.domain.rows.objects import Task
from skep.manager.api.logs.core.selector import (
    LogAvailability,
    Selection,
    is_finished,
    log_availability,
    replaced_task_ids,
    selected_tasks,
)
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.dispatcher.core.nodes import node_name
from skep.runtime.env import Ids

# A worker responds within milliseconds, or a second or two after a leader change.
NODE_TIMEOUT_S = 5.0
# Per request. With two, one page can arrive while the other is sent. A page is about 32 KiB.
MAX_BUFFERED_PAGES = 2
# Delay before retrying a node that closed its stream, since the cause is likely to persist.
RETRY_S = 0.5
# The position that marks a skipped task. Real positions from workers are longer.
SKIPPED = "-"


@dataclass(eq=False)
class NodeRequest:
    """A request to one node for the logs of a set of tasks.

    Once closed, it accepts no more pages.
    """

    message: LogStreamRequest
    node_id: NodeId
    session_id: SessionId
    pages: deque[LogPage] = field(default_factory=deque)
    quiet_since: float = 0.0
    is_open: bool = False
    is_closed: bool = False
    pending_tasks: set[TaskId] = field(default_factory=set)
    """Tasks that have not sent their last page yet."""

    @property
    def is_drained(self) -> bool:
        """Whether all pages have been sent and no more can arrive."""
        return not self.pages and (self.is_closed or not self.pending_tasks)

    @property
    def has_capacity(self) -> bool:
        """Whether another page can be buffered."""
        return len(self.pages) < MAX_BUFFERED_PAGES


@dataclass(eq=False)
class _TaskLog:
    """The state of one task in a subscription."""

    task: Task
    node_name: str
    position: str
    missing_since: float
    request_at: float
    from_start: bool = False
    """The task was created while following, so `tail` and `since_ns` do not apply to it."""
    request: NodeRequest | None = None
    is_done: bool = False
    is_reported: bool = False
    """The client has been notified that the logs are currently unavailable."""

    @property
    def title(self) -> str:
        return self.task.full_name


class LogSubscription:
    """Merges the logs of the selected tasks from all their nodes for one client."""

    def __init__(
        self, request: ReadLogsRequest, selection: Selection, principal: Principal, ids: Ids
    ) -> None:
        self._request = request
        self._selection = selection
        self._principal = principal
        self._ids = ids
        self._task_logs: dict[TaskId, _TaskLog] = {}
        self._requests: dict[str, NodeRequest] = {}
        self._notices: deque[LogEvent] = deque()
        self._is_first_poll = True

    @property
    def requests(self) -> tuple[NodeRequest, ...]:
        """The requests that can still produce pages."""
        return tuple(self._requests.values())

    @property
    def hides_secrets(self) -> bool:
        """Whether the client has asked for lines without secrets."""
        return self._request.hide_secrets

    def poll(
        self, now: float, view: View, sessions: Callable[[NodeId], SessionId | None]
    ) -> list[NodeRequest]:
        """Refresh the tasks and request states, and return the new requests to send.

        `sessions` returns a node's current session.
        """
        if self._is_first_poll or self._request.follow:
            self._select(now, view)
        self._is_first_poll = False
        for request in self.requests:
            is_lost = not request.is_closed and sessions(request.node_id) != request.session_id
            if is_lost or self._has_timed_out(now, request):
                self.close(now, request)
        ready: dict[tuple[NodeId, bool], list[_TaskLog]] = {}
        for task_log in self._task_logs.values():
            if task_log.is_done or task_log.request is not None:
                continue
            status = log_availability(view, task_log.task)
            node_id = task_log.task.node_id
            if (
                status is not LogAvailability.AT_NODE
                or node_id is None
                or sessions(node_id) is None
            ):
                self._handle_unavailable(now, task_log, status)
            elif now >= task_log.request_at:
                ready.setdefault((node_id, task_log.from_start), []).append(task_log)
        return [
            self._new_request(now, node_id, status, sessions)
            for (node_id, _), status in ready.items()
        ]

    def _select(self, now: float, view: View) -> None:
        tasks = {task.id: task for task in selected_tasks(view, self._selection)}
        positions = self._request.positions
        if self._is_first_poll:
            self._skip_replaced(now, view, tasks.values())
        for task_id, task in tasks.items():
            task_log = self._task_logs.get(task_id)
            if task_log is None:
                self._task_logs[task_id] = _TaskLog(
                    task,
                    node_name(view, task.node_id),
                    lookup(positions, task_id) or "",
                    missing_since=now,
                    request_at=now,
                    # A resumed request has positions for all tasks that existed when it first
                    # started.
                    from_start=bool(positions) or not self._is_first_poll,
                )
            else:
                task_log.task = task
                task_log.node_name = node_name(view, task.node_id) or task_log.node_name
        for task_id in tuple(self._task_logs):
            if task_id not in tasks and self._task_logs[task_id].request is None:
                del self._task_logs[task_id]

    def _skip_replaced(self, now: float, view: View, tasks: Iterable[Task]) -> None:
        """Skip replaced tasks if only the latest lines were requested.

        When a client resumes, its positions indicate which tasks were skipped.
        """
        request, skipped = self._request, frozenset[TaskId]()
        if request.tail is not None and not request.include_replaced and not request.positions:
            skipped = replaced_task_ids(tasks) - set(self._selection.tasks)
        for task in tasks:
            if task.id in skipped or lookup(request.positions, task.id) == SKIPPED:
                name = node_name(view, task.node_id)
                task_log = _TaskLog(task, name, SKIPPED, missing_since=now, request_at=now)
                self._task_logs[task.id] = replace(task_log, is_done=True)
                if request.follow and task.id in skipped:
                    self._notices.append(self._event(task_log, position=SKIPPED))

    def _handle_unavailable(
        self, now: float, task_log: _TaskLog, availability: LogAvailability
    ) -> None:
        node_label = f"node {task_log.node_name}"
        match availability:
            case LogAvailability.NOTHING:
                task_log.is_done = True
            case LogAvailability.NODE_GONE:
                self._report_unavailable(task_log, f"{node_label} was removed")
                task_log.is_done = True
            case LogAvailability.NODE_DOWN:
                self._report_unavailable(task_log, f"{node_label} is down")
            case LogAvailability.NOT_YET if not self._request.follow:
                task_log.is_done = True
            case LogAvailability.NOT_YET:
                task_log.missing_since = now
            case LogAvailability.AT_NODE if now - task_log.missing_since >= NODE_TIMEOUT_S:
                self._report_unavailable(task_log, f"{node_label} is not responding")

    def _report_unavailable(self, task_log: _TaskLog, reason: str) -> None:
        task_log.is_done |= not self._request.follow
        if not task_log.is_reported:
            task_log.is_reported = True
            subject = "the remaining logs" if task_log.position else "the logs"
            problem = f"{reason}: {subject} of {task_log.title} are unavailable"
            self._notices.append(self._event(task_log, problem=problem, reason=reason))

    def _event(
        self,
        task_log: _TaskLog,
        *,
        lines: tuple[LogLine, ...] = (),
        position: str = "",
        reason: str = "",
        problem: str = "",
    ) -> LogEvent:
        return LogEvent(
            task_id=task_log.task.id,
            task_name=task_log.task.name,
            node_name=task_log.node_name,
            lines=lines,
            position=position,
            problem=problem,
            reason=reason,
        )

    def _has_timed_out(self, now: float, request: NodeRequest) -> bool:
        # An open stream in follow mode can be idle for days.
        has_deadline = not request.is_open or not self._request.follow
        return (
            has_deadline
            and not request.is_closed
            and not request.pages
            and bool(request.pending_tasks)
            and now - request.quiet_since >= NODE_TIMEOUT_S
        )

    def _new_request(
        self,
        now: float,
        node_id: NodeId,
        tasks: list[_TaskLog],
        sessions: Callable[[NodeId], SessionId | None],
    ) -> NodeRequest:
        session_id = sessions(node_id)
        assert session_id is not None
        message = LogStreamRequest(
            stream_id=self._ids.new_id(),
            principal=self._principal,
            tasks=tuple(
                TaskLogRequest(task_id=task_log.task.id, position=task_log.position)
                for task_log in tasks
            ),
            tail=None if tasks[0].from_start else self._request.tail,
            since_ns=None if tasks[0].from_start else self._request.since_ns,
            follow=self._request.follow,
        )
        pending = {task_log.task.id for task_log in tasks}
        request = NodeRequest(message, node_id, session_id, quiet_since=now, pending_tasks=pending)
        self._requests[message.stream_id] = request
        for task_log in tasks:
            task_log.request = request
        return request

    # ------------------------------------------------------------------------------ incoming

    def on_opened(self, now: float, request: NodeRequest) -> None:
        """Record that the node has opened its stream."""
        request.is_open, request.quiet_since = True, now

    def on_page(self, now: float, request: NodeRequest, page: LogPage) -> None:
        """Buffer a page for one of the request's tasks. The request must have capacity."""
        assert request.has_capacity
        request.quiet_since = now
        if request.is_closed or page.task_id not in request.pending_tasks:
            return
        request.pages.append(page)
        if page.is_last:
            request.pending_tasks.discard(page.task_id)

    def close(self, now: float, request: NodeRequest) -> None:
        """Stop accepting pages for a request."""
        request.is_closed = True
        self._release(now, request)

    def _release(self, now: float, request: NodeRequest) -> None:
        """Remove a drained request, so that its unfinished tasks can be requested again."""
        if not request.is_drained:
            return
        self._requests.pop(request.message.stream_id, None)
        for task_log in self._task_logs.values():
            if task_log.request is request:
                task_log.request = None
                task_log.missing_since, task_log.request_at = now, now + RETRY_S
                if not task_log.is_done and not self._request.follow:
                    # Retrying would make the other nodes' logs wait for a node that is failing.
                    failure = "closed the log stream" if request.is_open else "is not responding"
                    self._report_unavailable(task_log, f"node {task_log.node_name} {failure}")

    # ------------------------------------------------------------------------------ outgoing

    def next_event(self, now: float) -> LogEvent | None:
        """Return the next event to send, or None if it is not known yet."""
        if self._notices:
            return self._notices.popleft()
        with_pages = [request for request in self._requests.values() if request.pages]
        if not with_pages:
            return None
        if not self._request.follow:
            if any(
                not request.pages and not request.is_drained for request in self._requests.values()
            ):
                return None
            request = min(with_pages, key=lambda candidate: _first_ns(candidate.pages[0]))
        else:
            request = with_pages[0]
            # Move the request to the end of the queue, so that a noisy node cannot starve the
            # others.
            self._requests[request.message.stream_id] = self._requests.pop(
                request.message.stream_id
            )
        page = request.pages.popleft()
        request.quiet_since = now
        event = self._consume_page(request, page)
        self._release(now, request)
        return event

    def _consume_page(self, request: NodeRequest, page: LogPage) -> LogEvent:
        task_log = self._task_logs[page.task_id]
        task_log.is_reported = False
        task_log.position = page.position or task_log.position
        task_log.is_done |= page.is_last
        problem = page.problem
        never_ran = task_log.task.is_terminal and task_log.task.status.exit_code is None
        if page.is_last and never_ran:
            problem = ""  # The task never ran, so it has no logs.
        if problem:
            problem = f"node {task_log.node_name}: {task_log.title}: {problem}"
        return self._event(task_log, lines=page.lines, position=page.position, problem=problem)

    def is_finished(self, view: View) -> bool:
        """Return whether the subscription can produce no more events."""
        if self._is_first_poll or self._requests or self._notices:
            return False
        if not all(task_log.is_done for task_log in self._task_logs.values()):
            return False
        return not self._request.follow or is_finished(view, self._selection)

    def check_invariants(self) -> None:
        """Assert the internal invariants. Tests call this after every step."""
        for request in self._requests.values():
            assert len(request.pages) <= MAX_BUFFERED_PAGES
            assert not request.is_drained
        for task_log in self._task_logs.values():
            assert task_log.request is None or task_log.request.message.stream_id in self._requests


def _first_ns(page: LogPage) -> int:
    """Return the timestamp of a page's first line. Empty pages sort first."""
    return page.lines[0].time_ns if page.lines else 0
