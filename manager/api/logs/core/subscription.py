"""The state of one log subscription: its tasks, its requests to nodes, and what to send next.

Without follow, once every node has sent a page, the page with the oldest first line is sent. A
client can therefore merge all lines in order while buffering only one page per node. With follow,
pages are sent as they arrive.

Tasks that have a row are requested by ID, and their node reads them from its engine or its retained
logs. All other tasks are found by a `RetainedSearch`, so no task is read twice.

If a node does not respond within `NODE_TIMEOUT_S`, the client is notified that the logs of its
tasks are missing. With follow, the notice is sent once, and the logs resume when the node returns.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable

from skep.domain.base import NodeId, SessionId, TaskId, replace
from skep.domain.logs import LogFilter
from skep.domain.messages.logs import (
    SKIPPED,
    LogEvent,
    LogNotice,
    LogNoticeKind,
    LogReport,
    ReadLogsRequest,
)
from skep.domain.messages.session import LogPage, LogStreamRequest, TaskLogRequest
from skep.domain.principal import Principal
from skep.errors import CallError, Code
from skep.manager.api.logs.core import notices, selector
from skep.manager.api.logs.core.locations import LogLocation, find_exit_time, overlaps
from skep.manager.api.logs.core.node_request import (
    MAX_BUFFERED_PAGES,
    NODE_TIMEOUT_S,
    RETRY_S,
    NodeRequest,
    TaskLog,
    qualify_position,
    split_position,
)
from skep.manager.api.logs.core.retained import POSITION_LENGTH_LIMIT, NodeSearch, RetainedSearch
from skep.manager.api.logs.core.selector import LogAvailability, Selection
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.dispatcher.core.nodes import node_name
from skep.runtime.env import Ids

Sessions = Callable[[NodeId], SessionId | None]
"""Returns a node's current session."""
Locate = Callable[[Collection[str], LogFilter], Iterable[LogLocation]]
"""Returns the nodes that can have retained logs of these owners."""

_OUTAGES = {
    LogAvailability.NODE_GONE: (LogNoticeKind.NODE_REMOVED, "was removed"),
    LogAvailability.NODE_DOWN: (LogNoticeKind.NODE_DOWN, "is down"),
    LogAvailability.AT_NODE: (LogNoticeKind.NODE_UNRESPONSIVE, "is not responding"),
}


class LogSubscription:
    """Merges the logs of the selected tasks from all their nodes for one client."""

    def __init__(
        self,
        request: ReadLogsRequest,
        selection: Selection,
        principal: Principal,
        ids: Ids,
        locate: Locate,
    ) -> None:
        self._request = request
        self._selection = selection
        self._principal = principal
        self._ids = ids
        self._locate = locate
        self._lines = LogFilter(
            pattern=request.pattern, since_ns=request.since_ns, until_ns=request.until_ns
        )
        self._task_logs: dict[TaskId, TaskLog] = {}
        self._requests: dict[str, NodeRequest] = {}
        self._notices: deque[LogEvent] = deque()
        self._retained = RetainedSearch(request, selection, self._notices)
        self._is_first_poll = True

    @property
    def requests(self) -> tuple[NodeRequest, ...]:
        """The requests that can still produce pages."""
        return tuple(self._requests.values())

    @property
    def hides_secrets(self) -> bool:
        """Whether the client has asked for lines without secrets."""
        return self._request.hide_secrets

    def poll(self, now: float, view: View, sessions: Sessions) -> list[NodeRequest]:
        """Refresh the tasks and request states, and return the new requests to send."""
        if self._is_first_poll:
            self._start(now, view)
        elif self._request.follow:
            self._refresh(now, view)
        self._is_first_poll = False
        for request in self.requests:
            is_lost = not request.is_closed and sessions(request.node_id) != request.session_id
            if (is_lost and request.is_pending) or request.has_timed_out(now):
                self.close(now, request)
        ready: dict[tuple[NodeId, bool], list[TaskLog]] = {}
        for task_log in self._task_logs.values():
            self._retained.exclude(task_log.task)
            if self._is_task_ready(now, view, task_log, sessions) and task_log.task.node_id:
                ready.setdefault((task_log.task.node_id, task_log.from_start), []).append(task_log)
        searches = {
            (node_id, False): search
            for node_id, search in self._retained.nodes.items()
            if self._is_search_ready(now, view, search, sessions)
        }
        return [
            self._new_request(now, key, ready.get(key, []), searches.get(key), sessions)
            for key in {**ready, **searches}
        ]

    def _start(self, now: float, view: View) -> None:
        request, positions = self._request, dict(self._request.positions)
        # A followed stream has positions for all tasks that existed when it first started.
        is_resumed = request.follow and bool(positions)
        tasks = selector.selected_tasks(view, self._selection)
        skipped = frozenset[TaskId]()
        if not is_resumed:
            skipped = selector.skipped_task_ids(request, self._selection, tasks)
        for task in tasks:
            node_id, position = split_position(positions.get(task.id, ""))
            position = (
                SKIPPED if task.id in skipped else position if node_id == task.node_id else ""
            )
            task_log = TaskLog(task, node_name(view, task.node_id), position, now, now, is_resumed)
            task_log.is_done = position == SKIPPED
            self._task_logs[task.id] = task_log
            if request.follow and task.id in skipped:
                position = qualify_position(task.node_id, SKIPPED)
                self._notices.append(replace(task_log.to_event(), position=position))
        if owner_ids := self._retained.plan(view, [t for t in tasks if t.id not in skipped]):
            self._retained.start(now, self._locate(owner_ids, self._lines))

    def _refresh(self, now: float, view: View) -> None:
        tasks = {task.id: task for task in selector.selected_tasks(view, self._selection)}
        for task in tasks.values():
            name = node_name(view, task.node_id)
            if task_log := self._task_logs.get(task.id):
                task_log.task, task_log.node_name = task, name or task_log.node_name
            elif not self._retained.has_shown(task):
                self._task_logs[task.id] = TaskLog(task, name, "", now, now, from_start=True)
        for task_id, task_log in tuple(self._task_logs.items()):
            task_log.is_removed = task_id not in tasks
            if task_log.is_removed and task_log.is_done and task_log.request is None:
                del self._task_logs[task_id]

    def _is_task_ready(self, now: float, view: View, task_log: TaskLog, sessions: Sessions) -> bool:
        """Return whether to request a task's log now. Otherwise record why it is unavailable."""
        if task_log.is_done or task_log.request is not None:
            return False
        status, node_id = selector.log_availability(view, task_log.task), task_log.task.node_id
        if status is LogAvailability.NOT_YET and task_log.is_removed:
            # The task may have run and been removed between two polls.
            status = (
                selector.node_availability(view, node_id) if node_id else LogAvailability.NOTHING
            )
        if status is LogAvailability.AT_NODE and node_id and sessions(node_id) is not None:
            return now >= task_log.request_at
        if status in (LogAvailability.NOTHING, LogAvailability.NOT_YET):
            task_log.is_done = status is LogAvailability.NOTHING or not self._request.follow
            task_log.missing_since = now
        elif (
            status is not LogAvailability.AT_NODE or now - task_log.missing_since >= NODE_TIMEOUT_S
        ):
            self._report_unavailable(task_log, *_OUTAGES[status])
        return False

    def _is_search_ready(
        self, now: float, view: View, search: NodeSearch, sessions: Sessions
    ) -> bool:
        """Return whether to search a node now. Otherwise record why it is unavailable."""
        if search.is_done or search.request is not None:
            return False
        location = search.location
        status = selector.node_availability(view, location.node_id)
        if status is LogAvailability.AT_NODE:
            if sessions(location.node_id) is not None:
                return now >= search.request_at
            if location.is_in_range and now - search.missing_since < NODE_TIMEOUT_S:
                return False
        kind, failure = _OUTAGES[status]
        self._retained.report_unavailable(search, kind, f"node {location.node_name} {failure}")
        return False

    def _report_unavailable(self, task_log: TaskLog, kind: LogNoticeKind, failure: str) -> None:
        task, lines = task_log.task, self._lines
        task_log.is_done |= not self._request.follow or kind is LogNoticeKind.NODE_REMOVED
        is_in_range = overlaps(
            task.created_at_ns, find_exit_time(task), lines.since_ns, lines.until_ns
        )
        if is_in_range and not task_log.is_reported:
            task_log.is_reported = True
            reason = f"node {task_log.node_name} {failure}"
            subject = "the remaining logs" if task_log.position else "the logs"
            problem = f"{reason}: {subject} of {task.full_name} are unavailable"
            event = replace(task_log.to_event(), problem=problem, reason=reason)
            self._notices.append(replace(event, notice=LogNotice(kind=kind)))

    def _new_request(
        self,
        now: float,
        key: tuple[NodeId, bool],
        tasks: list[TaskLog],
        search: NodeSearch | None,
        sessions: Sessions,
    ) -> NodeRequest:
        node_id, from_start = key
        session_id = sessions(node_id)
        assert session_id is not None
        message = LogStreamRequest(
            stream_id=self._ids.new_id(),
            principal=self._principal,
            tasks=tuple(
                TaskLogRequest(task_id=log.task.id, position=log.position) for log in tasks
            ),
            tail=None if from_start else self._request.tail,
            lines=self._lines,
            follow=self._request.follow,
            retained=None if search is None else self._retained.build_request(search),
        )
        request = NodeRequest(message, node_id, session_id, quiet_since=now, progress_at=now)
        request.node_name = tasks[0].node_name if tasks else ""
        request.pending_tasks = {task_log.task.id for task_log in tasks}
        request.awaits_report = message.is_search
        self._requests[message.stream_id] = request
        for task_log in tasks:
            task_log.request = request
        if search is not None:
            search.request, request.node_name = request, search.location.node_name
        return request

    # ------------------------------------------------------------------------------ incoming

    def on_opened(self, now: float, request: NodeRequest) -> None:
        """Record that the node has opened its stream, or is still searching."""
        request.is_open, request.quiet_since = True, now

    def on_page(self, now: float, request: NodeRequest, page: LogPage | LogReport) -> None:
        """Buffer a page or the report of a request, which must have capacity.

        Raises:
            CallError: The node was not asked for the page.
        """
        assert request.has_capacity
        request.quiet_since = now
        if request.is_closed:
            return
        if isinstance(page, LogReport):
            if not request.awaits_report:
                return
            request.awaits_report = False
        elif page.origin is not None and request.awaits_report and request.message.retained:
            self._retained.check_origin(page, page.origin)
        elif page.origin is not None or page.task_id not in request.pending_tasks:
            raise CallError(Code.PERMISSION_DENIED, "task is not part of this request")
        elif page.is_last:
            request.pending_tasks.discard(page.task_id)
        request.pages.append(page)

    def close(self, now: float, request: NodeRequest) -> None:
        """Stop accepting pages for a request."""
        request.is_closed = True
        self._release(now, request)

    def _release(self, now: float, request: NodeRequest) -> None:
        """Remove a drained request, so that what is unfinished can be requested again."""
        if not request.is_drained:
            return
        self._requests.pop(request.message.stream_id, None)
        kind = LogNoticeKind.NODE_UNRESPONSIVE
        failure = "closed the log stream" if request.is_open else "is not responding"
        for task_log in self._task_logs.values():
            if task_log.request is request:
                task_log.request = None
                task_log.missing_since, task_log.request_at = now, now + RETRY_S
                if not task_log.is_done and not self._request.follow:
                    # Retrying would make the other nodes' logs wait for a node that is failing.
                    self._report_unavailable(task_log, kind, failure)
        search = self._retained.nodes.get(request.node_id)
        if search is not None and search.request is request:
            search.request, search.missing_since, search.request_at = None, now, now + RETRY_S
            if not search.is_done:
                self._retained.report_unavailable(
                    search, kind, f"node {request.node_name} {failure}"
                )

    # ------------------------------------------------------------------------------ outgoing

    def next_event(self, now: float) -> LogEvent | None:
        """Return the next event to send, or None if it is not known yet.

        Raises:
            CallError: No node has the logs of a removed service or task that was requested.
        """
        while not self._notices and (request := self._next_request()) is not None:
            request.quiet_since = request.progress_at = now
            event = self._consume(request, request.pages.popleft())
            self._release(now, request)
            if event is not None:
                return event
        self._retained.summarize()
        if not self._notices and self._retained.error is not None:
            raise self._retained.error
        return self._notices.popleft() if self._notices else None

    def _next_request(self) -> NodeRequest | None:
        requests = self._requests.values()
        if not self._request.follow:
            is_known = all(request.pages for request in requests)
            return min(requests, key=lambda r: r.next_ns, default=None) if is_known else None
        request = next((request for request in requests if request.pages), None)
        if request is not None:
            # Move the request to the end of the queue, so that a noisy node cannot starve others.
            stream_id = request.message.stream_id
            self._requests[stream_id] = self._requests.pop(stream_id)
        return request

    def _consume(self, request: NodeRequest, page: LogPage | LogReport) -> LogEvent | None:
        if isinstance(page, LogReport):
            self._retained.consume_report(request, page)
            at_ns = page.cut_short_at_ns
            return None if at_ns is None else notices.report_time_limit(request.node_name, at_ns)
        if page.origin is not None:
            # A task that was created after the request is read by its ID.
            if page.task_id in self._task_logs:
                return None
            return self._retained.consume_page(request.node_id, page, page.origin)
        task_log = self._task_logs[page.task_id]
        task, position = task_log.task, page.position[:POSITION_LENGTH_LIMIT]
        task_log.is_reported = False
        task_log.position = position or task_log.position
        task_log.is_done |= page.is_last
        if page.is_last and self._request.follow:
            position = SKIPPED
        position = qualify_position(request.node_id, position)
        event = replace(task_log.to_event(), lines=page.lines, position=position)
        never_ran = task.is_terminal and task.status.exit_code is None
        never_ran |= task_log.is_removed and not task_log.position and not task.status.is_up
        if not page.problem or (page.is_last and never_ran):
            return event
        problem = f"node {task_log.node_name}: {task.full_name}: {page.problem}"
        return replace(event, problem=problem, notice=LogNotice(kind=page.problem_kind))

    def is_finished(self, view: View) -> bool:
        """Return whether the subscription can produce no more events."""
        if self._is_first_poll or self._requests or self._notices:
            return False
        if not all(task_log.is_done for task_log in self._task_logs.values()):
            return False
        if not all(
            search.is_done or search.is_reported for search in self._retained.nodes.values()
        ):
            return False
        return not self._request.follow or selector.is_finished(view, self._selection)

    def check_invariants(self) -> None:
        """Assert the internal invariants. Tests call this after every step."""
        for request in self._requests.values():
            assert len(request.pages) <= MAX_BUFFERED_PAGES
            assert not request.is_drained
        for task_log in self._task_logs.values():
            assert task_log.request is None or task_log.request.message.stream_id in self._requests
