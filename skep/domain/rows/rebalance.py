"""The state and the plan of an operation that moves tasks to less crowded nodes."""

from __future__ import annotations

from skep.domain.base import NodeId, ServiceId, Struct, TaskId
from skep.domain.tasktext import Text


class TaskMove(Struct, frozen=True, kw_only=True):
    """A planned, current or finished move of one task."""

    task_id: TaskId
    task_name: str
    service_id: ServiceId
    service_name: str
    source: str
    """Name of the task's node."""
    source_id: NodeId
    destination: str
    """Name of the node for its replacement."""
    destination_id: NodeId
    replacement_id: TaskId | None = None
    """Set once the move has started."""
    finished_at_ns: int = 0
    """When the replacement took over or was abandoned, or 0."""
    error: Text = ""
    """Why the replacement was abandoned."""


class Rebalance(Struct, frozen=True, kw_only=True):
    """The state of an operation that moves one task at a time. At most one is unfinished."""

    is_scheduled: bool = False
    """Whether the leader has started it automatically. It then attempts only one move, or, if
    automatic rebalancing is off, only the moves for services that have `needs_spreading` set.
    """
    current: TaskMove | None = None
    moved: int = 0
    """The number of tasks that have been moved."""
    latest: tuple[TaskMove, ...] = ()
    """The latest successful moves, oldest first."""
    failed: tuple[TaskMove, ...] = ()


class SkippedService(Struct, frozen=True, kw_only=True):
    """A replicated service that rebalancing leaves in place."""

    name: str
    reason: Text


class RebalancePlan(Struct, frozen=True, kw_only=True):
    """The moves that a run would make, in order."""

    moves: tuple[TaskMove, ...] = ()
    skipped: tuple[SkippedService, ...] = ()
    has_more: bool = False
    """Whether `moves` is truncated."""
