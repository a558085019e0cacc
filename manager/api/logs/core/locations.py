"""Which nodes can have retained logs of a stack or service.

Every manager sees the removal of every task, so this is derived rather than stored. It is complete
for the owners that were created while the manager was running. For the others, any node can have
logs from before the manager started.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from skep.domain.base import ID_SHOWN, SECOND_NS, NodeId
from skep.domain.identity import Role
from skep.domain.logs import LogFilter
from skep.domain.messages.control import WatchAction
from skep.domain.rows.authority import Revocation, identity_id
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.stacks import Stack
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import View

KINDS = (Task, Service, Stack)
"""The rows whose changes `LogLocations` needs."""
CLOCK_SKEW_NS = 2 * SECOND_NS
"""The allowance for comparing a manager's times with those of log lines."""
# Bounds the memory of a cluster that keeps replacing its nodes.
_NODES_PER_OWNER_LIMIT = 4096
# The owner of the tasks that outlived their service's row.
_ANY_OWNER = ""


@dataclass(frozen=True, slots=True)
class LogLocation:
    """A current or removed node that can have retained logs for a request."""

    node_id: NodeId
    node_name: str
    is_in_range: bool
    """Whether its logs can be in the requested time range. Otherwise an outage is ignored."""


@dataclass(slots=True)
class _Span:
    """When the removed tasks of one owner existed on one node."""

    node_name: str
    since_ns: int
    until_ns: int


class LogLocations:
    """An index of the nodes from which each owner's tasks were removed."""

    def __init__(self, now_ns: int) -> None:
        self._started_at_ns = now_ns
        self._spans: dict[str, dict[NodeId, _Span]] = {}
        self._complete_owners: set[str] = set()

    def on_changes(self, view: View, changes: Sequence[Change], now_ns: int) -> None:
        """Record a commit. No changes mean that a snapshot has replaced all rows."""
        if not changes:
            self._started_at_ns, self._spans, self._complete_owners = now_ns, {}, set()
        tasks: list[Task] = []
        removed: dict[str, Service | Stack] = {}
        for change in changes:
            row = change.row
            if change.action is WatchAction.REMOVE:
                if isinstance(row, Task):
                    tasks.append(row)
                elif isinstance(row, Service | Stack):
                    removed[row.id] = row
            elif change.action is WatchAction.CREATE and isinstance(row, Service | Stack):
                self._complete_owners.add(row.id)
        for task in tasks:
            service = view.get(Service, task.service_id) or removed.get(task.service_id)
            owner_id = (
                service.stack_id or service.id if isinstance(service, Service) else _ANY_OWNER
            )
            self._add(view, owner_id, task, now_ns)
        for owner_id in removed:
            self._spans.pop(owner_id, None)
            self._complete_owners.discard(owner_id)

    def _add(self, view: View, owner_id: str, task: Task, now_ns: int) -> None:
        if task.node_id is None:
            return
        spans = self._spans.setdefault(owner_id, {})
        span = spans.pop(task.node_id, None) or _Span(task.node_id[:ID_SHOWN], now_ns, 0)
        if node := view.get(Node, task.node_id):
            span.node_name = node.name
        span.since_ns = min(span.since_ns, task.created_at_ns)
        span.until_ns = max(span.until_ns, find_exit_time(task) or now_ns)
        spans[task.node_id] = span
        if len(spans) > _NODES_PER_OWNER_LIMIT:
            del spans[next(iter(spans))]
            self._complete_owners.discard(owner_id)

    def find(
        self, view: View, owner_ids: Collection[str], lines: LogFilter, expired_at_ns: int
    ) -> list[LogLocation]:
        """Return the nodes to search. Logs from before `expired_at_ns` are no longer retained."""
        since_ns = max(lines.since_ns or 0, expired_at_ns)
        spans = [
            entry
            for owner_id in (*owner_ids, _ANY_OWNER)
            for entry in self._spans.get(owner_id, {}).items()
        ]
        unknown = (id_ for id_ in owner_ids if id_ not in self._complete_owners)
        rows = [row for id_ in unknown if (row := view.get(Stack, id_) or view.get(Service, id_))]
        if rows:
            spans += self._guess(view, min(row.created_at_ns for row in rows))
        locations: dict[NodeId, LogLocation] = {}
        for node_id, span in spans:
            known = locations.get(node_id) or LogLocation(node_id, span.node_name, False)
            is_in_range = overlaps(span.since_ns, span.until_ns, since_ns, lines.until_ns)
            locations[node_id] = LogLocation(
                node_id, known.node_name, known.is_in_range or is_in_range
            )
        return list(locations.values())

    def _guess(self, view: View, created_at_ns: int) -> list[tuple[NodeId, _Span]]:
        """Return when each node can have run tasks from `created_at_ns` to the index's start."""
        spans = []
        for node in view.all(Node):
            down_at_ns = node.state_changed_at_ns if node.state is NodeState.DOWN else 0
            until_ns = min(down_at_ns or self._started_at_ns, self._started_at_ns)
            if node.runs_tasks:
                since_ns = max(created_at_ns, node.created_at_ns)
                spans.append((node.id, _Span(node.name, since_ns, until_ns)))
        prefix = identity_id(Role.WORKER, "")
        for row in view.all(Revocation):
            if row.id.startswith(prefix) and row.created_at_ns > created_at_ns:
                node_id = NodeId(row.id.removeprefix(prefix))
                until_ns = min(row.created_at_ns, self._started_at_ns)
                spans.append((node_id, _Span(node_id[:ID_SHOWN], created_at_ns, until_ns)))
        return spans


def find_exit_time(task: Task) -> int | None:
    """Return when a task exited, or None if it can still be running, as on a lost node."""
    return None if task.status.exit_code is None else task.finished_at_ns


def overlaps(
    first_ns: int, last_ns: int | None, since_ns: int | None, until_ns: int | None
) -> bool:
    """Return whether a period on the managers' clock can overlap a range of log lines."""
    if last_ns is not None and last_ns + CLOCK_SKEW_NS < max(first_ns, since_ns or 0):
        return False
    return until_ns is None or first_ns - CLOCK_SKEW_NS < until_ns
