"""One subscription to logs: which tasks it still wants, which requests nodes have, and what is sent
next.

Without follow, the page with the oldest first line is sent first, once every node has sent one: so
a client can put all lines in order while it holds one page of each node. With follow, pages are
sent as they come.

A node has `PATIENCE_S` to answer. Then the client gets a notice that its tasks' output is missing;
with follow only once, and the output continues when the node is back.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace

from skep.domain.base import NodeId, SessionId, TaskId, lookup
from skep.domain.messages.logs import LogEvent, LogLine, LogsRequest
from skep.domain.messages.session import LogPage, LogStreamRequest, LogWanted
from skep.domain.rows.objects import Task
from skep.manager.dispatcher.core.nodes import node_name
from skep.manager.logs.core.selector import (
    Selection,
    Standing,
    is_over,
    replaced,
    standing,
    tasks_of,
)
from skep.manager.store.core.tables import View
from skep.runtime.env import Ids

# A worker answers within milliseconds, and within a second or two where the leader has changed.
PATIENCE_S = 5.0
# Of one request. Two, so that one can come while the other goes; each has some 32 KiB.
PAGES_WAITING = 2
# Before a node is asked again that broke off: whatever made it will mostly still be there.
RETRY_S = 0.5
# The position in tasks that are left out. Those that workers give have more characters.
LEFT_OUT = "-"


@dataclass(eq=False)
class NodeRequest:
    """The request to one node for the output of some tasks. It is closed once no more pages may
    come."""

    message: LogStreamRequest
    node_id: NodeId
    session_id: SessionId
    pages: deque[LogPage] = field(default_factory=deque)
    quiet_since: float = 0.0
    is_open: bool = False
    is_closed: bool = False
    left: set[TaskId] = field(default_factory=set)
    """The tasks whose last page has not come."""

    @property
    def is_spent(self) -> bool:
        """Whether all its pages were sent, and no more can come."""
        return not self.pages and (self.is_closed or not self.left)

    @property
    def has_room(self) -> bool:
        """Whether another page may come."""
        return len(self.pages) < PAGES_WAITING


@dataclass(eq=False)
class _Wanted:
    """One task of a subscription."""

    task: Task
    node_name: str
    position: str
    missing_since: float
    request_at: float
    is_from_beginning: bool = False
    """It came into being while it was followed: neither `tail` nor `since_ns` is about it."""
    request: NodeRequest | None = None
    is_done: bool = False
    is_reported: bool = False
    """The reader knows that its output can't be had at present."""

    @property
    def title(self) -> str:
        return self.task.full_name


class LogSubscription:
    """See the module."""

    def __init__(self, request: LogsRequest, selection: Selection, ids: Ids) -> None:
        self._request = request
        self._selection = selection
        self._ids = ids
        self._wanted: dict[TaskId, _Wanted] = {}
        self._requests: dict[str, NodeRequest] = {}
        self._notices: deque[LogEvent] = deque()
        self._is_first_look = True

    @property
    def requests(self) -> tuple[NodeRequest, ...]:
        """The requests that more may come of."""
        return tuple(self._requests.values())

    def look(
        self, now: float, view: View, sessions: Callable[[NodeId], SessionId | None]
    ) -> list[NodeRequest]:
        """Update the tasks and the state of requests. Returns the requests to send. `sessions`
        gives a node's present session."""
        if self._is_first_look or self._request.is_follow:
            self._select(now, view)
        self._is_first_look = False
        for request in self.requests:
            is_lost = not request.is_closed and sessions(request.node_id) != request.session_id
            if is_lost or self._is_silent(now, request):
                self.close(now, request)
        ready: dict[tuple[NodeId, bool], list[_Wanted]] = {}
        for wanted in self._wanted.values():
            if wanted.is_done or wanted.request is not None:
                continue
            of = standing(view, wanted.task)
            node_id = wanted.task.node_id
            if of is not Standing.AT_NODE or node_id is None or sessions(node_id) is None:
                self._judge(now, wanted, of)
            elif now >= wanted.request_at:
                ready.setdefault((node_id, wanted.is_from_beginning), []).append(wanted)
        return [self._new_request(now, node_id, of, sessions) for (node_id, _), of in ready.items()]

    def _select(self, now: float, view: View) -> None:
        tasks = {task.id: task for task in tasks_of(view, self._selection)}
        positions = self._request.positions
        if self._is_first_look:
            self._leave_out(now, view, tasks.values())
        for task_id, task in tasks.items():
            known = self._wanted.get(task_id)
            if known is None:
                self._wanted[task_id] = _Wanted(
                    task,
                    node_name(view, task.node_id),
                    lookup(positions, task_id) or "",
                    missing_since=now,
                    request_at=now,
                    # A request that goes on knows all tasks that were there at its beginning.
                    is_from_beginning=bool(positions) or not self._is_first_look,
                )
            else:
                known.task = task
                known.node_name = node_name(view, task.node_id) or known.node_name
        for task_id in tuple(self._wanted):
            if task_id not in tasks and self._wanted[task_id].request is None:
                del self._wanted[task_id]

    def _leave_out(self, now: float, view: View, tasks: Iterable[Task]) -> None:
        """Take nothing of tasks that are replaced, if only the newest lines are wanted. A reader
        who comes back says which they were."""
        request, left_out = self._request, frozenset[TaskId]()
        if request.tail is not None and not request.has_replaced and not request.positions:
            left_out = replaced(tasks) - set(self._selection.tasks)
        for task in tasks:
            if task.id in left_out or lookup(request.positions, task.id) == LEFT_OUT:
                name = node_name(view, task.node_id)
                wanted = _Wanted(task, name, LEFT_OUT, missing_since=now, request_at=now)
                self._wanted[task.id] = replace(wanted, is_done=True)
                if request.is_follow and task.id in left_out:
                    self._notices.append(self._event(wanted, position=LEFT_OUT))

    def _judge(self, now: float, wanted: _Wanted, of: Standing) -> None:
        where = f"node {wanted.node_name}"
        match of:
            case Standing.NOTHING:
                wanted.is_done = True
            case Standing.NODE_GONE:
                self._cannot(wanted, f"{where} was removed")
                wanted.is_done = True
            case Standing.NODE_DOWN:
                self._cannot(wanted, f"{where} is down")
            case Standing.NOT_YET if not self._request.is_follow:
                wanted.is_done = True
            case Standing.NOT_YET:
                wanted.missing_since = now
            case Standing.AT_NODE if now - wanted.missing_since >= PATIENCE_S:
                self._cannot(wanted, f"{where} does not answer")

    def _cannot(self, wanted: _Wanted, why: str) -> None:
        wanted.is_done |= not self._request.is_follow
        if not wanted.is_reported:
            wanted.is_reported = True
            what = "the rest of the output" if wanted.position else "the output"
            problem = f"{why}: {what} of {wanted.title} can't be had"
            self._notices.append(self._event(wanted, problem=problem, reason=why))

    def _event(
        self,
        wanted: _Wanted,
        *,
        lines: tuple[LogLine, ...] = (),
        position: str = "",
        reason: str = "",
        problem: str = "",
    ) -> LogEvent:
        return LogEvent(
            task_id=wanted.task.id,
            task_name=wanted.task.name,
            node_name=wanted.node_name,
            lines=lines,
            position=position,
            problem=problem,
            reason=reason,
        )

    def _is_silent(self, now: float, request: NodeRequest) -> bool:
        # An open stream that is followed may say nothing for days.
        is_waited_for = not request.is_open or not self._request.is_follow
        return (
            is_waited_for
            and not request.is_closed
            and not request.pages
            and bool(request.left)
            and now - request.quiet_since >= PATIENCE_S
        )

    def _new_request(
        self,
        now: float,
        node_id: NodeId,
        tasks: list[_Wanted],
        sessions: Callable[[NodeId], SessionId | None],
    ) -> NodeRequest:
        session_id = sessions(node_id)
        assert session_id is not None
        message = LogStreamRequest(
            stream_id=self._ids.new_id(),
            tasks=tuple(LogWanted(task_id=of.task.id, position=of.position) for of in tasks),
            tail=None if tasks[0].is_from_beginning else self._request.tail,
            since_ns=None if tasks[0].is_from_beginning else self._request.since_ns,
            is_follow=self._request.is_follow,
        )
        left = {of.task.id for of in tasks}
        request = NodeRequest(message, node_id, session_id, quiet_since=now, left=left)
        self._requests[message.stream_id] = request
        for of in tasks:
            of.request = request
        return request

    # ------------------------------------------------------------------------ what comes

    def opened(self, now: float, request: NodeRequest) -> None:
        """The node has opened its stream."""
        request.is_open, request.quiet_since = True, now

    def arrived(self, now: float, request: NodeRequest, page: LogPage) -> None:
        """A page has come, for which there was room, of a task of this request."""
        assert request.has_room
        request.quiet_since = now
        if request.is_closed or page.task_id not in request.left:
            return
        request.pages.append(page)
        if page.is_last:
            request.left.discard(page.task_id)

    def close(self, now: float, request: NodeRequest) -> None:
        """Nothing more may come of this request."""
        request.is_closed = True
        self._release(now, request)

    def _release(self, now: float, request: NodeRequest) -> None:
        """Once all pages of a request were sent, get what it lacked by another request."""
        if not request.is_spent:
            return
        self._requests.pop(request.message.stream_id, None)
        for wanted in self._wanted.values():
            if wanted.request is request:
                wanted.request = None
                wanted.missing_since, wanted.request_at = now, now + RETRY_S
                if not wanted.is_done and not self._request.is_follow:
                    # Asking again would let others wait for a node that is of no use now.
                    did = "broke off" if request.is_open else "does not answer"
                    self._cannot(wanted, f"node {wanted.node_name} {did}")

    # ------------------------------------------------------------------------ what goes

    def take(self, now: float) -> LogEvent | None:
        """The next thing to send, if that is known."""
        if self._notices:
            return self._notices.popleft()
        with_pages = [request for request in self._requests.values() if request.pages]
        if not with_pages:
            return None
        if not self._request.is_follow:
            if any(
                not request.pages and not request.is_spent for request in self._requests.values()
            ):
                return None
            request = min(with_pages, key=lambda each: _first_ns(each.pages[0]))
        else:
            request = with_pages[0]
            # To the end of the queue, so that one that talks without end leaves others their turn.
            self._requests[request.message.stream_id] = self._requests.pop(
                request.message.stream_id
            )
        page = request.pages.popleft()
        request.quiet_since = now
        gone = self._gone(request, page)
        self._release(now, request)
        return gone

    def _gone(self, request: NodeRequest, page: LogPage) -> LogEvent:
        wanted = self._wanted[page.task_id]
        wanted.is_reported = False
        wanted.position = page.position or wanted.position
        wanted.is_done |= page.is_last
        problem = page.problem
        never_ran = wanted.task.is_terminal and wanted.task.status.exit_code is None
        if page.is_last and never_ran:
            problem = ""  # There is nothing of it because it never ran.
        if problem:
            problem = f"node {wanted.node_name}: {wanted.title}: {problem}"
        return self._event(wanted, lines=page.lines, position=page.position, problem=problem)

    def is_over(self, view: View) -> bool:
        """Whether nothing more can come."""
        if self._is_first_look or self._requests or self._notices:
            return False
        if not all(wanted.is_done for wanted in self._wanted.values()):
            return False
        return not self._request.is_follow or is_over(view, self._selection)

    def check_invariants(self) -> None:
        """Called by tests after every step."""
        for request in self._requests.values():
            assert len(request.pages) <= PAGES_WAITING
            assert not request.is_spent
        for wanted in self._wanted.values():
            assert wanted.request is None or wanted.request.message.stream_id in self._requests


def _first_ns(page: LogPage) -> int:
    """When its first line was written. Pages without lines go first."""
    return page.lines[0].time_ns if page.lines else 0
