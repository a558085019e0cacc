"""The state of task rebalancing, and the requests that control it."""

from __future__ import annotations

from skep.domain.base import NodeId, ServiceId, Struct, TaskId
from skep.domain.rows.objects import Object

REBALANCE_ID = "rebalance"


class TaskMove(Struct, frozen=True, kw_only=True):
    """A planned, current or finished move of one task."""

    task_id: TaskId
    task_name: str
    service_id: ServiceId
    source: str
    """Name of the task's node."""
    destination: str
    """Name of the node for its replacement."""
    destination_id: NodeId
    replacement_id: TaskId | None = None
    """Set once the move has started."""
    finished_at_ns: int = 0
    """When the replacement took over or was abandoned, or 0."""
    error: str = ""
    """Why the replacement was abandoned."""


class RebalanceRun(Struct, frozen=True, kw_only=True):
    """A rebalancing run that a user has requested."""

    number: int = 0
    is_active: bool = False
    moved: int = 0
    """The number of tasks that have been moved."""
    failed: tuple[TaskMove, ...] = ()
    error: str = ""
    """Why the run stopped early."""


class Rebalance(Object, frozen=True, kw_only=True):
    """The cluster's rebalancing settings and progress. There is at most one such row."""

    interval_ns: int = 0
    """The minimum time between automatic moves, or 0 if automatic rebalancing is disabled."""
    run: RebalanceRun = RebalanceRun()
    """The latest requested run."""
    current: TaskMove | None = None
    history: tuple[TaskMove, ...] = ()
    """The latest finished moves, oldest first."""


class SkippedService(Struct, frozen=True, kw_only=True):
    """A replicated service that rebalancing leaves in place."""

    name: str
    reason: str


class PlanRebalanceRequest(Struct, frozen=True, kw_only=True):
    """Requests the moves that a run would make."""


class PlanRebalanceResponse(Struct, frozen=True, kw_only=True):
    """The moves that a run would make, in order."""

    moves: tuple[TaskMove, ...] = ()
    skipped: tuple[SkippedService, ...] = ()
    has_more: bool = False
    """Whether `moves` is truncated."""


class GetRebalanceRequest(Struct, frozen=True, kw_only=True):
    """Requests the settings and progress of rebalancing."""

    allow_stale: bool = False


class StartRebalanceRequest(Struct, frozen=True, kw_only=True):
    """Starts a run, unless one is in progress."""

    request_id: str


class CancelRebalanceRequest(Struct, frozen=True, kw_only=True):
    """Cancels the run that is in progress."""

    request_id: str


class SetAutoRebalanceRequest(Struct, frozen=True, kw_only=True):
    """Sets `Rebalance.interval_ns`."""

    request_id: str
    interval_ns: int = 0
