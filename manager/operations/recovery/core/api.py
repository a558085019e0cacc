"""Retries a recovery, and ends the pause that follows it."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.backups import SETTINGS_ID, BackupSettings
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.operations import (
    Operation,
    OperationKind,
    OperationPhase,
)
from skep.domain.rows.recovery import (
    ContinueRecoveryRequest,
    Recovery,
    ResumeClusterRequest,
    ResumeClusterResponse,
)
from skep.errors import invalid_field
from skep.explain.operations import describe_wait
from skep.explain.recovery import describe_down
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core.step import NewId, Step, create
from skep.manager.operations.recovery.core import status, survivors
from skep.manager.operations.recovery.core.database import build_operation
from skep.manager.operations.recovery.core.reverts import discard_newer_state


def continue_recovery(
    tx: Transaction, request: ContinueRecoveryRequest, new_id: NewId
) -> Operation:
    """Retry the images and volumes that are still missing, and return the recovery.

    Raises:
        CallError: The cluster was not restored from a destination.
        Rejected: The number of nodes is negative.
    """
    if request.node_count < 0:
        raise invalid_field("node_count", "must not be negative")
    step = _find_latest(tx, new_id)
    if step is None:
        raise failed_precondition("this cluster was not restored from a backup destination")
    if step.phase is OperationPhase.CANCELED:
        step = create(tx, build_operation(new_id(), step.state), new_id)
    if not step.operation.is_finished:
        count = request.node_count or step.state.node_count
        step.update(node_count=count, image_errors=(), problems=())
        step.enter(OperationPhase.QUEUED)
    return step.operation


def resume_cluster(
    tx: Transaction, request: ResumeClusterRequest, new_id: NewId
) -> ResumeClusterResponse:
    """Take control of the nodes that are ahead or, if there are none, end the pause.

    Raises:
        CallError: That would stop or change a service, or data is being restored.
    """
    down = [
        row.name for row in tx.all(Node) if row.state is not NodeState.READY and not row.is_ahead
    ]
    warnings = [describe_down(down)] if down else []
    if ahead := [node for node in tx.all(Node) if node.is_ahead]:
        effects = discard_newer_state(tx, ahead, new_id, force=request.force)
        names = tuple(node.name for node in ahead)
        return ResumeClusterResponse(problems=(*effects, *warnings), nodes=names)
    settings, step = tx.get(BackupSettings, SETTINGS_ID), _find_latest(tx, new_id)
    active = None if step is None or step.operation.is_finished else step
    wait = None if active is None else status.find_pending_step(active)
    if settings is not None and settings.is_paused:
        if wait is not None:
            raise failed_precondition(
                f"the cluster is still being restored ({describe_wait(wait)}); wait for it with "
                "'skep cluster restore'"
            )
        # Labels attract tasks and their secrets, so a name must not grant them indefinitely.
        tx.update(replace(settings, is_paused=False, node_labels=()))
    problems = () if active is None else status.list_problems(active)
    bypassed = survivors.list_bypassed_copies(tx)[: status.LINES_LIMIT]
    return ResumeClusterResponse(problems=(*problems, *bypassed, *warnings))


def _find_latest(tx: Transaction, new_id: NewId) -> Step[Recovery] | None:
    rows = (row for row in tx.all(Operation) if row.kind is OperationKind.RECOVERY)
    latest = max(rows, key=lambda row: (not row.is_finished, row.created_at_ns), default=None)
    return None if latest is None else Step(tx, latest.id, new_id)
