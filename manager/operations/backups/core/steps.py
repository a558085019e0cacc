"""The steps of a backup that need no I/O: leaving the queue, undoing, and finishing.

A queued backup holds no claims while it waits for a slot, a node, a task or a disruption budget.
Once it has started, it never waits for a node or a budget, but fails or returns to the queue.
"""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.rows.backups import BackupRun, BackupSeries
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import (
    OperationClaim,
    OperationPhase,
    OperationWait,
    WaitReason,
)
from skep.domain.rows.pool import POOL_ID, StoragePool
from skep.domain.spec.storage import SHARED
from skep.domain.tasktext import Text
from skep.errors import CallError
from skep.manager.database.store.core.tables import View
from skep.manager.operations.backups.core import catalog, queue, runs, sources
from skep.manager.operations.backups.core.coverage import VolumeCopy
from skep.manager.operations.backups.core.runs import BackupFailed
from skep.manager.operations.backups.core.series import find_copy
from skep.manager.operations.backups.core.sources import NoDumpTask, NotReady
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import Step
from skep.manager.orchestration.dispatcher.core.nodes import node_name
from skep.manager.workloads.authorization.core.ownership import denied
from skep.manager.workloads.authorization.core.permissions import limited_user

PHASES = (
    OperationPhase.QUEUED,
    OperationPhase.PREPARING,
    OperationPhase.STOPPING,
    OperationPhase.COPYING,
    OperationPhase.STARTING,
    OperationPhase.CHECKING,
)
# Long enough for a node to reconnect, or for another member to rejoin after its backup.
READY_LIMIT_NS = 120 * SECOND_NS
INTERRUPTIONS_LIMIT = 3

_VOLUMES_FIRST = OperationWait(reason=WaitReason.RUN, subject="the backups of volumes")


def advance(step: Step[BackupRun]) -> None:
    """Start a queued backup if it can start. Its job takes all later steps."""
    if step.phase is not OperationPhase.QUEUED:
        return
    tx, series = step.tx, catalog.get_series(step.tx, step.state.series_id)
    step.update(service=series.service)
    if not step.state.requested_at_ns and not queue.is_due(series, tx.now_ns):
        step.write(canceled_by=step.operation.author)
        step.finish("it is no longer due")
    elif not series.volume and queue.must_wait_for_volumes(tx, series, step.state, tx.now_ns):
        wait_in_queue(step, _VOLUMES_FIRST)
    elif wait := queue.find_wait(tx, step.state, step.operation):
        wait_in_queue(step, wait)
    else:
        _dequeue(step, series)


def wait_in_queue(step: Step[BackupRun], wait: OperationWait) -> None:
    """Wait without claims, and without a deadline."""
    step.claim(())
    step.update(blocked_at_ns=0)
    step.wait(wait)


def _dequeue(step: Step[BackupRun], series: BackupSeries) -> None:
    tx, copy = step.tx, find_copy(step.tx, series)
    if series.policy is None or (series.volume and copy is None):
        fail(step, "no service uses the volume anymore")
        return
    node_id, is_connected = step.leader.node_id, step.leader.is_connected
    try:
        if copy is not None:
            copy = copy._replace(absent_services=step.state.absent_services)
            node_id = sources.plan_job(tx, copy, tx.now_ns, is_connected).node_id
        store_id = runs.select_store(tx, series, node_id)
        if store_id is not None and not is_connected(store_id):
            name = node_name(tx, store_id)
            message = f"node {name}, which stores the backups, is not connected"
            raise NotReady(message, WaitReason.NODE, name)
    except (BackupFailed, CallError) as problem:
        store_id = None if series.repository is None else series.repository.node_id
        wanted = list_claims(tx, copy, (store_id,))
        error = wait_until_ready(step, copy, wanted, problem)
        if error and copy is not None and _give_up_dump(step, copy, problem):
            _dequeue(step, series)
        elif error:
            fail(step, error)
        return
    if start(step, copy, list_claims(tx, copy, (node_id, store_id)), node_id):
        previous = queue.find_predecessor(tx, step.id)
        batch_at_ns = tx.now_ns if previous is None else previous.batch_started_at_ns
        step.update(store_id=store_id, batch_started_at_ns=batch_at_ns)
        runs.apply_retention(tx, series.id)


def _give_up_dump(step: Step[BackupRun], copy: VolumeCopy, problem: Exception) -> bool:
    """Do without a dump that has no task, if it holds up other data. Return whether it does."""
    if not isinstance(problem, NoDumpTask) or problem.wait.subject in copy.absent_services:
        return False
    if sources.find_layout(step.tx, copy).is_dump_only:
        return False
    step.update(absent_services=(*copy.absent_services, problem.wait.subject))
    return True


def list_claims(
    view: View, copy: VolumeCopy | None, node_ids: Iterable[NodeId | None]
) -> list[OperationClaim]:
    """Return the claims for reading a copy, if there is one, using these nodes."""
    if copy is None:
        return [claims.on_node(node_id) for node_id in node_ids if node_id]
    service = claims.on_service(copy.service.name)
    return [*list_volume_claims(view, copy.volume, (copy.node_id, *node_ids)), service]


def list_volume_claims(
    view: View, volume: Volume, node_ids: Iterable[NodeId | None]
) -> list[OperationClaim]:
    """Return the claims on a volume, on these nodes and, if it is shared, on its storage nodes."""
    pool = view.get(StoragePool, POOL_ID) if volume.driver == SHARED else None
    bricks = () if pool is None else (brick.node_id for brick in pool.bricks)
    return [claims.on_volume(volume.name), *list_claims(view, None, (*node_ids, *bricks))]


def wait_until_ready(
    step: Step[BackupRun], copy: VolumeCopy | None, wanted: list[OperationClaim], problem: Exception
) -> str:
    """Wait for a problem to go away. Return an error if that is not expected anymore."""
    operation = replace(step.operation, claims=tuple(wanted))
    holders = claims.ClaimQueue(step.tx).list_holders(operation)
    if not all(claims.is_preemptible(holder, operation) for holder in holders):
        # That operation may be the cause, for example by rebooting the node.
        step.update(blocked_at_ns=0)
        step.claim(wanted)
        return ""
    if not isinstance(problem, NotReady):
        return problem.message if isinstance(problem, CallError) else str(problem)
    step.claim(())
    step.update(blocked_at_ns=step.state.blocked_at_ns or step.tx.now_ns)
    step.wait(problem.wait)
    limit_ns = READY_LIMIT_NS + _keep_awake(step, copy)
    return str(problem) if step.measure_since(step.state.blocked_at_ns) >= limit_ns else ""


def start(
    step: Step[BackupRun],
    copy: VolumeCopy | None,
    wanted: list[OperationClaim],
    node_id: NodeId | None,
) -> bool:
    """Request the claims, and leave the queue if they are granted."""
    step.update(blocked_at_ns=0)
    if not step.claim(wanted):
        return False
    _keep_awake(step, copy)
    step.update(started_at_ns=step.tx.now_ns, node_id=node_id)
    step.enter(OperationPhase.PREPARING)
    return True


def _keep_awake(step: Step[BackupRun], copy: VolumeCopy | None) -> int:
    """Keep the service awake if commands will run in it. Return the time to allow for waking."""
    if copy is None or (policy := copy.service.spec.autoscale) is None or policy.min_replicas:
        return 0
    # The files of a sleeping service are consistent without `before` and `after` commands.
    if copy.spec.dump or not copy.service.is_sleeping:
        step.update(awake_service=copy.service.name)
    return policy.wake_timeout_ns


def find_job(step: Step[BackupRun]) -> str | None:
    """Return the key of the job. One job runs through all phases, and another one undoes them."""
    if step.phase is OperationPhase.QUEUED:
        return None
    action = "undo" if step.phase is OperationPhase.REVERTING else "run"
    return f"{action} {step.state.started_at_ns}"


def begin_attempt(step: Step[BackupRun], attempt_id: str) -> bool:
    """Register the job. If an earlier job was interrupted, start to undo it and return False."""
    if step.state.attempt_id in ("", attempt_id):
        step.update(attempt_id=attempt_id)
        return True
    revert(step, "")
    return False


def revert(step: Step[BackupRun], error: Text) -> None:
    """Stop the job and undo its steps. Without an error, the run may be repeated afterward."""
    step.write(error=step.operation.error or error)
    step.update(successor_id="")
    if step.phase is not OperationPhase.REVERTING:
        step.enter(OperationPhase.REVERTING)


def describe_pending_hooks(run: BackupRun) -> str:
    """Return the warning for a run that ends before its `after` commands have run."""
    names = ", ".join(run.hook_services)
    return names and f"the 'after' command of {names} has not run; run it yourself"


def set_pending_hooks(step: Step[BackupRun], services: tuple[str, ...]) -> None:
    """Record the services in which the `after` command has to run."""
    step.update(hook_services=services)


def start_check(step: Step[BackupRun]) -> bool:
    """Give up the volume and its service. Return whether the backup may be read back now."""
    step.claim(list_claims(step.tx, None, (step.state.store_id,)))
    step.update(awake_service="")
    if step.phase is not OperationPhase.CHECKING and queue.can_read_back(step.tx):
        step.enter(OperationPhase.CHECKING)
    step.wait(None if step.phase is OperationPhase.CHECKING else queue.NO_SLOT)
    return step.phase is OperationPhase.CHECKING


def finish(step: Step[BackupRun], failure: BackupFailed | None) -> None:
    """End a backup. Its error omits the output of commands, which viewers must not see."""
    runs.record_outcome(step.tx, step.state, failure)
    step.finish(failure.message if failure else "", describe_pending_hooks(step.state))


def requeue(step: Step[BackupRun], reason: str) -> None:
    """Repeat a backup that has nothing to undo, unless it keeps being interrupted."""
    run = step.state
    if run.interruptions >= INTERRUPTIONS_LIMIT:
        finish(step, BackupFailed(reason))
        return
    step.claim(())
    step.update(attempt_id="", has_stopped=False, interruptions=run.interruptions + 1)
    step.enter(OperationPhase.QUEUED)


def finish_undo(step: Step[BackupRun], failure: BackupFailed | None) -> None:
    """End or repeat a backup that has been undone. `failure` is that of an `after` command."""
    tx, operation = step.tx, step.operation
    series = catalog.get_series(tx, step.state.series_id)
    if series.repository is not None:
        catalog.add_garbage(tx, series.id, series.repository)
    if operation.canceled_by:
        runs.skip_due(tx, series.id)
        step.finish(
            operation.error, failure.message if failure else describe_pending_hooks(step.state)
        )
    elif failure or operation.error:
        finish(step, failure or BackupFailed(operation.error))
    else:
        requeue(step, "the backup was interrupted by a leader change")


def fail(step: Step[BackupRun], error: Text) -> None:
    """End a backup with an error, after undoing its steps if possible."""
    if step.phase is OperationPhase.QUEUED:
        step.update(started_at_ns=step.tx.now_ns)
        runs.apply_retention(step.tx, step.state.series_id)
        finish(step, BackupFailed(error))
    elif step.phase is OperationPhase.REVERTING:
        finish_undo(step, BackupFailed(error))
    else:
        revert(step, error)


def cancel(step: Step[BackupRun], force: bool) -> None:
    """Cancel a backup. With `force`, its services restart without their `after` commands."""
    if not step.state.volume and limited_user(step.tx, step.tx.caller) is not None:
        raise denied("only admins may cancel the backup of the cluster")
    error = f"canceled by {step.operation.canceled_by}"
    if step.phase is OperationPhase.QUEUED:
        runs.skip_due(step.tx, step.state.series_id)
        step.finish(error)
        return
    revert(step, error)
    if force:
        finish_undo(step, None)
