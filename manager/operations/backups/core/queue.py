"""The order in which backups and cleanups start, and how many run at the same time."""

from __future__ import annotations

from collections.abc import Sequence

from skep.domain.base import SECOND_NS
from skep.domain.rows.backups import BackupRun, BackupSeries
from skep.domain.rows.objects import Service
from skep.domain.rows.operations import Operation, OperationPhase, OperationWait, WaitReason
from skep.manager.database.store.core.tables import View
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import list_states

# Each run has a restic process on the leader, which takes about 100 MB.
RUNS_LIMIT = 3
# One user's slow dumps must not occupy every slot.
RUNS_PER_OWNER = 2
CLUSTER_WAIT_NS = 600 * SECOND_NS
"""How long a scheduled backup of the cluster waits for the backups of volumes."""
NO_SLOT = OperationWait(reason=WaitReason.CAPACITY, subject="backups")


def is_due(series: BackupSeries, now_ns: int) -> bool:
    """Return whether a scheduled run of the series, or its retry, may start."""
    return 0 < series.due_at_ns <= now_ns


def is_running(operation: Operation) -> bool:
    """Return whether an operation has left the queue, and has not finished."""
    return operation.phase is not OperationPhase.QUEUED and not operation.is_finished


def list_runs(view: View, series_id: str) -> list[Operation]:
    """Return the unfinished backups of a series."""
    return [row for row, run in list_states(view, BackupRun) if run.series_id == series_id]


def has_running(view: View, series_id: str) -> bool:
    """Return whether a backup of a series is running."""
    return any(map(is_running, list_runs(view, series_id)))


def build_run(series: BackupSeries) -> BackupRun:
    """Return the initial state of a run of the series."""
    return BackupRun(series_id=series.id, volume=series.volume, service=series.service)


def find_predecessor(view: View, operation_id: str) -> BackupRun | None:
    """Return the run that keeps a service stopped until this operation has taken it over."""
    runs = (run for _, run in list_states(view, BackupRun))
    return next((run for run in runs if run.successor_id == operation_id), None)


def find_wait(
    view: View, run: BackupRun, operation: Operation | None = None
) -> OperationWait | None:
    """Return what a queued run or, without `operation`, a cleanup must wait for, if anything.

    A run that waits for a claim, a node or a budget occupies no slot.
    """
    own_id = "" if operation is None else operation.id
    others = [(row, state) for row, state in list_states(view, BackupRun) if row.id != own_id]
    started = [(row, state) for row, state in others if is_running(row) or _is_waking(row, state)]
    active = [state for _, state in started]
    active += (build_run(row) for row in view.all(BackupSeries) if row.is_cleaning)
    if own_id and any(other.successor_id == own_id for other in active):
        return NO_SLOT if any(other.volume == run.volume for other in active) else None
    for row, state in started:
        if operation is not None and _must_take_turns(run, state):
            return claims.wait_for(row, operation)
    if not _has_capacity(view, run, active):
        return NO_SLOT
    if operation is not None and _is_waking(operation, run):
        return None
    is_behind = any(
        (operation is None or (row.created_at_ns, row.id) < (operation.created_at_ns, operation.id))
        and _awaits_turn(row)
        and (_must_take_turns(run, state) or (_needs_slot(run) and _needs_slot(state)))
        and _has_capacity(view, state, active)
        for row, state in others
    )
    return NO_SLOT if is_behind else None


def _awaits_turn(operation: Operation) -> bool:
    wait = operation.waiting_for
    is_idle = not (is_running(operation) or operation.claims)
    return is_idle and (wait is None or wait.reason in (WaitReason.CAPACITY, WaitReason.OPERATION))


def _is_waking(operation: Operation, run: BackupRun) -> bool:
    wait = operation.waiting_for
    return bool(run.awake_service) and wait is not None and wait.reason is WaitReason.TASK_HEALTH


def _must_take_turns(run: BackupRun, other: BackupRun) -> bool:
    """Return whether two runs share a volume, or a service, in which hooks must not overlap."""
    return run.volume == other.volume or (bool(run.service) and run.service == other.service)


def _needs_slot(run: BackupRun) -> bool:
    return bool(run.volume and run.series_id)


def _has_capacity(view: View, run: BackupRun, active: Sequence[BackupRun]) -> bool:
    def owner_of(state: BackupRun) -> str:
        service = view.named(Service, state.service)
        return "" if service is None else service.owner

    if any(_must_take_turns(run, other) for other in active):
        return False
    others = list(filter(_needs_slot, active))
    return not _needs_slot(run) or (
        len(others) < RUNS_LIMIT
        and sum(owner_of(other) == owner_of(run) for other in others) < RUNS_PER_OWNER
    )


def can_read_back(view: View) -> bool:
    """Return whether another backup may be verified now.

    The volumes of a stopped service are exempt from `RUNS_LIMIT`, but only until it has restarted.
    """
    phases = [operation.phase for operation, _ in list_states(view, BackupRun)]
    return phases.count(OperationPhase.CHECKING) <= RUNS_LIMIT


def must_wait_for_volumes(view: View, cluster: BackupSeries, run: BackupRun, now_ns: int) -> bool:
    """Return whether the cluster's backup should wait, so that its catalog includes new backups."""
    runs = [other for _, other in list_states(view, BackupRun) if _needs_slot(other)]
    if run.requested_at_ns:
        return any(0 < other.requested_at_ns <= run.requested_at_ns for other in runs)
    volumes = (row for row in view.all(BackupSeries) if row.volume)
    return now_ns < cluster.due_at_ns + CLUSTER_WAIT_NS and (
        bool(runs) or any(is_due(row, now_ns) or 0 < row.next_at_ns <= now_ns for row in volumes)
    )
