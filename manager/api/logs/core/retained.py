"""The part of a log subscription that searches the nodes for the logs of removed tasks.

The leader does not know these tasks. It sends each node the authorized scopes, and accepts only
what lies within them.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from skep.domain.base import NodeId, TaskId, replace
from skep.domain.logs import LogOrigin, LogScope
from skep.domain.messages.logs import (
    SKIPPED,
    LogEvent,
    LogNotice,
    LogNoticeKind,
    LogReport,
    ReadLogsRequest,
    RetainedLogsRequest,
)
from skep.domain.messages.session import LogPage
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import TaskState, order
from skep.errors import CallError, Code, Rejected
from skep.manager.api.logs.core import notices
from skep.manager.api.logs.core.locations import LogLocation
from skep.manager.api.logs.core.node_request import NodeRequest, qualify_position, split_position
from skep.manager.api.logs.core.selector import Selection, includes_removed
from skep.manager.database.store.core.tables import View
from skep.runtime.env import ID_LENGTH

# To resume a followed stream, the leader keeps a position for each removed task that it has shown.
FOLLOWED_TASKS_LIMIT = 2000
# Positions come from the client, and are sent on a node's session.
POSITIONS_PER_NODE_LIMIT = 10_000
POSITION_LENGTH_LIMIT = 128
_NAME = re.compile(r"[\w.-]{1,256}", re.ASCII)
_REVISION_LIMIT = 1 << 31


@dataclass(eq=False)
class NodeSearch:
    """The search of one node."""

    location: LogLocation
    missing_since: float
    request_at: float
    positions: dict[str, str] = field(default_factory=dict)
    request: NodeRequest | None = None
    is_done: bool = False
    is_reported: bool = False
    is_full: bool = False
    listed: set[TaskId] = field(default_factory=set)
    """The tasks on the node that are read by their ID."""


class RetainedSearch:
    """Tracks the searches of all nodes, and adds the notices about them to `events`."""

    def __init__(
        self, request: ReadLogsRequest, selection: Selection, events: deque[LogEvent]
    ) -> None:
        self._request = request
        self._selection = selection
        self._events = events
        self._scopes: tuple[LogScope, ...] = ()
        self._owner_ids: frozenset[str] = frozenset()
        self._expected = [] if request.positions else list(selection.expectations)
        self._losses: dict[LogNoticeKind, notices.LossSummary] = {}
        self._removed_nodes: list[str] = []
        self._positions = parse_positions(request)
        self.nodes: dict[NodeId, NodeSearch] = {}
        self.error: CallError | None = None
        """Set once it is known that a requested service or task does not exist."""

    @property
    def _is_latest_only(self) -> bool:
        """Whether the client wants recent lines, rather than those of every task that has run."""
        request = self._request
        is_recent = request.follow and request.since_ns is None and request.revision is None
        return not request.include_replaced and (request.tail is not None or is_recent)

    def plan(self, view: View, tasks: Collection[Task]) -> frozenset[str]:
        """Choose the scopes, given the selected tasks. Return the IDs of their owners."""
        started = {
            (task.service_name, task.revision)
            for task in tasks
            if order(task.status.state) >= order(TaskState.STARTING)
        }

        def has_tasks(scope: LogScope) -> bool:
            return not scope.task_prefixes and any(
                scope.has_version(name, number, number) for name, number in started
            )

        self._expected = [entry for entry in self._expected if not has_tasks(entry.scope)]
        scopes = list(self._selection.scopes) if includes_removed(self._request) else []
        if self._is_latest_only:
            scopes = [part for scope in scopes for part in _split_by_service(view, scope)]
            scopes = [scope for scope in scopes if not has_tasks(scope)]
            if self._request.follow and self._request.positions:
                scopes = []
        self._scopes = (*dict.fromkeys(scopes), *self._list_interrupted(view))
        self._owner_ids = frozenset(id_ for scope in self._scopes for id_ in scope.owner_ids)
        return self._owner_ids

    def _list_interrupted(self, view: View) -> list[LogScope]:
        """Return a scope for the tasks that were removed while the client was reconnecting."""
        task_ids = tuple(
            task_id
            for positions in self._positions.values()
            for task_id, position in positions.items()
            if position != SKIPPED and view.get(Task, task_id) is None
        )[:FOLLOWED_TASKS_LIMIT]
        owner_ids = {id_ for scope in self._selection.scopes for id_ in scope.owner_ids}
        if not (task_ids and self._is_latest_only and includes_removed(self._request)):
            return []
        return [LogScope(owner_ids=tuple(sorted(owner_ids)), task_prefixes=task_ids)]

    def start(self, now: float, locations: Iterable[LogLocation]) -> None:
        """Set the nodes to search."""
        for location in locations:
            positions = self._positions.get(location.node_id, {})
            self.nodes[location.node_id] = NodeSearch(location, now, now, positions)

    def build_request(self, search: NodeSearch) -> RetainedLogsRequest:
        """Return the request to a node, without the tasks that are read by their ID."""
        positions = search.positions | dict.fromkeys(sorted(search.listed), SKIPPED)
        return RetainedLogsRequest(
            scopes=self._scopes,
            positions=tuple(positions.items()),
            is_latest_only=self._is_latest_only,
        )

    def has_shown(self, task: Task) -> bool:
        """Return whether a task's node has sent its log as that of a removed task."""
        search = None if task.node_id is None else self.nodes.get(task.node_id)
        return search is not None and task.id in search.positions

    def exclude(self, task: Task) -> None:
        """Keep the search of its node from repeating the log of a task that is read by its ID."""
        search = None if task.node_id is None else self.nodes.get(task.node_id)
        if search is not None and not search.is_done:
            search.listed.add(task.id)

    def check_origin(self, page: LogPage, origin: LogOrigin) -> None:
        """Raise CallError unless a node's page is within the request."""
        is_valid = (
            origin.task_id == page.task_id
            and all(map(_NAME.fullmatch, (origin.task_id, origin.task_name, origin.service_name)))
            and origin.task_name.startswith(f"{origin.service_name}.")
            and 0 <= origin.revision < _REVISION_LIMIT
        )
        if not (is_valid and any(scope.includes(origin) for scope in self._scopes)):
            raise CallError(Code.PERMISSION_DENIED, "retained log is not part of this request")

    def consume_page(self, node_id: NodeId, page: LogPage, origin: LogOrigin) -> LogEvent | None:
        """Return the event for a page of a removed task, or None if it exceeds the limit."""
        search = self.nodes[node_id]
        node_name = search.location.node_name
        position = SKIPPED if page.is_last else page.position[:POSITION_LENGTH_LIMIT]
        if self._request.follow:
            is_new = page.task_id not in search.positions
            if is_new and len(search.positions) >= FOLLOWED_TASKS_LIMIT:
                if not search.is_full:
                    self._events.append(notices.report_task_limit(node_name, FOLLOWED_TASKS_LIMIT))
                search.is_full = True
                return None
            search.positions[page.task_id] = position
        title = f"{origin.task_name}.{origin.task_id}"
        return LogEvent(
            task_id=page.task_id,
            task_name=origin.task_name,
            service_name=origin.service_name,
            revision=origin.revision,
            node_name=node_name,
            lines=page.lines,
            position=qualify_position(node_id, position),
            problem=page.problem and f"node {node_name}: {title}: {page.problem}",
            notice=LogNotice(kind=page.problem_kind) if page.problem else None,
        )

    def consume_report(self, request: NodeRequest, report: LogReport) -> None:
        """Record the end of a node's search."""
        if request.message.retained is None:
            return
        self.nodes[request.node_id].is_done = True
        if report.is_unreadable:
            reason = f"node {request.node_name} cannot read its log directory"
            kind = LogNoticeKind.UNREADABLE
            self._events.append(notices.report_node(request.node_name, kind, reason))
        indexes = {index for index in report.found_scopes if 0 <= index < len(self._scopes)}
        scopes = {self._scopes[index] for index in indexes}
        self._expected = [entry for entry in self._expected if entry.scope not in scopes]
        for loss in report.losses:
            is_known = loss.kind in notices.LOSS_TEXTS and loss.owner_id in self._owner_ids
            if is_known and _NAME.fullmatch(loss.service_name):
                self._losses.setdefault(loss.kind, notices.LossSummary(loss.kind)).add(loss)

    def report_unavailable(self, search: NodeSearch, kind: LogNoticeKind, reason: str) -> None:
        """Record that a node cannot be searched. While following, it is searched if it returns."""
        is_removed = kind is LogNoticeKind.NODE_REMOVED
        search.is_done |= is_removed or not (self._request.follow and search.location.is_in_range)
        if search.location.is_in_range and not search.is_reported:
            if is_removed:
                self._removed_nodes.append(search.location.node_name)
            else:
                self._events.append(notices.report_node(search.location.node_name, kind, reason))
        search.is_reported = True

    def summarize(self) -> None:
        """Add the notices that concern all nodes, once none is being searched."""
        if not (self._losses or self._removed_nodes or self._expected):
            return
        if not all(search.is_done or search.is_reported for search in self.nodes.values()):
            return
        self._events.extend(summary.to_event() for summary in self._losses.values())
        if self._removed_nodes:
            self._events.append(notices.report_removed_nodes(self._removed_nodes))
        if error := next((entry.error for entry in self._expected if entry.error), None):
            self.error = CallError(Code.NOT_FOUND, error)
        elif names := [entry.scope.service_name for entry in self._expected]:
            self._events.append(notices.report_unknown_revision(self._request.revision or 0, names))
        self._losses, self._removed_nodes, self._expected = {}, [], []


def parse_positions(request: ReadLogsRequest) -> Mapping[NodeId, dict[str, str]]:
    """Return a client's positions by node and task. Raises Rejected if they exceed the limits."""
    by_node: dict[NodeId, dict[str, str]] = {}
    for task_id, text in request.positions:
        if len(task_id) > ID_LENGTH or len(text) > ID_LENGTH + 1 + POSITION_LENGTH_LIMIT:
            raise Rejected("positions: invalid position", field="positions")
        node_id, position = split_position(text)
        by_node.setdefault(node_id, {})[task_id] = position
    for node_id, positions in by_node.items():
        # A stream that is followed for weeks collects the positions of tasks that have expired.
        by_node[node_id] = dict(tuple(positions.items())[-POSITIONS_PER_NODE_LIMIT:])
        if len(positions) > POSITIONS_PER_NODE_LIMIT and not request.follow:
            message = "positions: too many tasks to resume; narrow the time range and try again"
            raise Rejected(message, field="positions")
    return by_node


def _split_by_service(view: View, scope: LogScope) -> Sequence[LogScope]:
    """Return a scope for each current service of a stack, or the whole scope if it is down."""
    if scope.service_name or scope.task_prefixes:
        return [scope]
    services = (view.get(Service, owner_id) for owner_id in scope.owner_ids)
    return [
        replace(scope, owner_ids=(service.stack_id, service.id), service_name=service.name)
        for service in services
        if service is not None and service.stack_id is not None
    ] or [scope]
