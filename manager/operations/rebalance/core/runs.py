"""The state machine of rebalancing, which plans and makes one move at a time.

Each move is planned (CHECKING), claims its service and nodes (PREPARING), starts a replacement
(STARTING), and waits for the task that is no longer needed to stop (STOPPING). The operation shares
the maintenance claim throughout, because the balance means nothing while a node is out of service.
"""

from __future__ import annotations

from collections.abc import Hashable

from skep.domain.base import SECOND_NS
from skep.domain.rows.objects import Cluster
from skep.domain.rows.operations import (
    Operation,
    OperationKind,
    OperationPhase,
    OperationWait,
    WaitReason,
)
from skep.domain.rows.rebalance import Rebalance, TaskMove
from skep.domain.tasktext import Text
from skep.explain.rebalance import describe_move
from skep.manager.database.store.core.authors import SCHEDULE, author_of
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import NewId, Step, create, list_states
from skep.manager.operations.rebalance.core import steps

LATEST_LIMIT = 50
# So many failures point to a problem that further attempts will not solve.
FAILURES_LIMIT = 10
# How long scheduled operations remember a failed move.
RETRY_AFTER_NS = 3600 * SECOND_NS
PHASES = (
    OperationPhase.QUEUED,
    OperationPhase.CHECKING,
    OperationPhase.PREPARING,
    OperationPhase.STARTING,
    OperationPhase.STOPPING,
)


def start(tx: Transaction, new_id: NewId, is_scheduled: bool) -> Operation:
    """Start rebalancing, or join the operation in progress. A user takes over a scheduled one."""
    for operation, run in list_states(tx, Rebalance):
        step: Step[Rebalance] = Step(tx, operation.id, new_id)
        if run.is_scheduled and not is_scheduled:
            step.update(is_scheduled=False, failed=())
            step.write(author=author_of(tx))
        return step.operation
    operation = Operation(
        id=new_id(),
        kind=OperationKind.REBALANCE,
        author=SCHEDULE if is_scheduled else "",
        claims=(claims.on_maintenance(),),
        rebalance=Rebalance(is_scheduled=is_scheduled),
    )
    return create(tx, operation, new_id).operation


def has_schedule(view: View) -> bool:
    """Return whether automatic rebalancing is on."""
    return any(row.get_interval_ns(OperationKind.REBALANCE.value) for row in view.all(Cluster))


def list_failures(view: View, now_ns: int, run: Rebalance) -> list[TaskMove]:
    """Return the failed moves that a run must not repeat."""
    if not run.is_scheduled:
        return list(run.failed)
    runs = (operation.rebalance for operation in view.all(Operation) if operation.rebalance)
    since_ns = now_ns - RETRY_AFTER_NS
    return [move for other in runs for move in other.failed if move.finished_at_ns > since_ns]


def find_job(step: Step[Rebalance]) -> Hashable | None:
    """Identify the plan that the operation needs now, if any."""
    run = step.state
    is_planning = step.phase is OperationPhase.CHECKING
    return (run.moved, len(run.failed), run.is_scheduled) if is_planning else None


def record_plan(step: Step[Rebalance], move: TaskMove | None) -> None:
    """Claim what the next move needs, or end the operation if there is no move."""
    if move is None:
        _finish(step)
        return
    step.update(current=move)
    step.enter(OperationPhase.PREPARING)
    nodes = claims.on_node(move.source_id), claims.on_node(move.destination_id)
    service = claims.on_service(move.service_name, exclusive=True)
    step.claim((service, *nodes, claims.on_maintenance()))


def advance(step: Step[Rebalance]) -> None:
    """Take the next step, if one is due."""
    move, tx = step.state.current, step.tx
    if step.phase is OperationPhase.QUEUED:
        _plan_next(step)
    elif move is None:
        return
    elif step.phase is OperationPhase.PREPARING:
        if (started := steps.start_move(tx, move, step.new_id)) is None:
            _plan_next(step)
        else:
            step.update(current=started)
            step.enter(OperationPhase.STARTING)
            detail = f"moving {describe_move(move)}"
            reason = WaitReason.TASK_HEALTH
            step.wait(OperationWait(reason=reason, subject=move.task_name, detail=detail))
    elif step.phase is OperationPhase.STARTING:
        if (finished := steps.advance_move(tx, move, step.leader.silent_ns)) is not None:
            _record_outcome(step, finished)
            step.enter(OperationPhase.STOPPING)
            step.wait(OperationWait(reason=WaitReason.TASK_EXIT, subject=move.task_name))
    elif not steps.is_stopping(tx, move):
        # The next move may need the resources of the task that has stopped.
        _plan_next(step)


def fail(step: Step[Rebalance], reason: Text) -> None:
    """End the operation. A task that has not been replaced yet stays on its node."""
    if step.phase is OperationPhase.STARTING and (move := step.state.current) is not None:
        _record_outcome(step, steps.abandon_move(step.tx, move, reason))
    step.update(current=None)
    step.finish(reason)


def cancel(step: Step[Rebalance], force: bool) -> None:
    """End the operation at once. It is never too late."""
    fail(step, f"it was canceled by {step.operation.canceled_by}")


def _plan_next(step: Step[Rebalance]) -> None:
    step.update(current=None)
    run = step.state
    if run.is_scheduled and (run.moved or run.failed) and has_schedule(step.tx):
        _finish(step)
    else:
        step.claim([claims.on_maintenance()])
        step.enter(OperationPhase.CHECKING)


def _record_outcome(step: Step[Rebalance], move: TaskMove) -> None:
    run = step.state
    if move.error:
        step.update(current=move, failed=(*run.failed, move))
    else:
        step.update(current=move, moved=run.moved + 1, latest=(*run.latest, move)[-LATEST_LIMIT:])


def _finish(step: Step[Rebalance]) -> None:
    failed = step.state.failed
    limit = [f"stopped after {len(failed)} failed moves"] if len(failed) >= FAILURES_LIMIT else []
    step.finish("\n".join((*limit, *map(describe_move, failed))))
