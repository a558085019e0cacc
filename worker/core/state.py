"""The agent's persisted state: the highest accepted leader term, assignments and statuses.

Every status is saved with its counter before it is reported. Any counter that a leader has seen is
therefore on disk, and a restarted agent never reuses one.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from skep.domain.base import ClusterId, NodeId, Struct, TaskId
from skep.domain.messages.session import Assignment, TaskReport
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.positions import StatePosition

STATE_FORMAT = 2
OLDEST_STATE_FORMAT = 2


class StateHeader(Struct, frozen=True, kw_only=True):
    """The first record of the state file."""

    format: int
    cluster_id: ClusterId
    node_id: NodeId


class Change(Struct, frozen=True, kw_only=True):
    """A change to the state. Removals are applied before additions."""

    term: int | None = None
    removed: tuple[TaskId, ...] = ()
    assignments: tuple[Assignment, ...] = ()
    statuses: tuple[TaskReport, ...] = ()
    position: StatePosition | None = None
    resets_term: bool = False
    """Whether `term` replaces a higher term."""


@dataclass
class AgentState:
    """The state that results from applying all changes."""

    term: int = 0
    assignments: dict[TaskId, Assignment] = field(default_factory=dict)
    statuses: dict[TaskId, TaskStatus] = field(default_factory=dict)
    position: StatePosition = field(default_factory=StatePosition)

    def apply(self, change: Change) -> None:
        """Apply a change. The term decreases only if it is reset."""
        if change.term is not None:
            self.term = change.term if change.resets_term else max(self.term, change.term)
        self.position = change.position or self.position
        for task_id in change.removed:
            self.assignments.pop(task_id, None)
            self.statuses.pop(task_id, None)
        for assignment in change.assignments:
            self.assignments[assignment.task.id] = assignment
        for report in change.statuses:
            self.statuses[report.task_id] = report.status

    def snapshot(self) -> Change:
        """Return a single change that recreates the current state from scratch."""
        return Change(
            term=self.term,
            position=self.position,
            assignments=tuple(self.assignments.values()),
            statuses=tuple(
                TaskReport(task_id=task_id, status=status)
                for task_id, status in self.statuses.items()
            ),
        )
