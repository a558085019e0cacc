"""The state machine of a restore.

`advance` makes the transitions that depend only on the database. `find_job` returns the job that
the node must run next, and `record_result` stores its result. All state is in the row, so a new
leader continues with the same job.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from skep.domain.base import SECOND_NS, replace
from skep.domain.fairness import ConcurrencyLimiter
from skep.domain.identity import Role
from skep.domain.messages.backups import RetainedFiles
from skep.domain.principal import DataRestriction, merge_restrictions
from skep.domain.rows.backups import Backup
from skep.domain.rows.copies import RetainedCopy
from skep.domain.rows.ledger import Binding
from skep.domain.rows.nodes import Node, RemovedVolume
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.operations import OperationPhase, OperationWait, WaitReason
from skep.domain.rows.problems import Phase
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.domain.rows.states import TaskState
from skep.domain.tasktext import Text
from skep.explain.copies import advise_use
from skep.explain.operations import describe_wait
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import act_for, principal_of
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.catalog import (
    mark_damaged,
    record_restore,
    record_succession,
    record_verification,
)
from skep.manager.operations.core.step import TEXT_LIMIT, Step, list_states
from skep.manager.operations.restores.core import admission, runs
from skep.manager.operations.restores.core.admission import (
    describe_split,
    drop_claims,
    get_replaced,
    get_volume,
    is_node_down,
)
from skep.manager.orchestration import ledger
from skep.manager.orchestration.stops import stop_task
from skep.manager.orchestration.volumes.copies import incomplete_reason
from skep.manager.workloads.authorization.core import permissions
from skep.manager.workloads.authorization.core.data import restriction_of_volume
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.status import service_view
from skep.manager.workloads.resources.core.volume_users import VolumeUsers
from skep.manager.workloads.resources.core.volumes import set_expiry, volume_views

PHASES = (
    OperationPhase.QUEUED,
    OperationPhase.STAGING,
    OperationPhase.STOPPING,
    OperationPhase.SWAPPING,
    OperationPhase.PREPARING,
    OperationPhase.LOADING,
    OperationPhase.CHECKING,
    OperationPhase.FLUSHING,
    OperationPhase.STARTING,
    OperationPhase.COMMITTING,
)
"""Files are staged while the services keep running. From PREPARING to FLUSHING, a one-off run loads
a dump or executes a check. A failure before COMMITTING leads to REVERTING.
"""

# How long services may take to stop, and a run may take to pull its image and become healthy.
WAIT_LIMIT_NS = 900 * SECOND_NS
# Concurrent downloads per node. Each restic process takes about 100 MB of memory.
DOWNLOADS_LIMIT = 2
# How long a phase that waits for tasks checks them frequently.
URGENT_NS = 30 * SECOND_NS

_FILE_PHASES = (
    OperationPhase.STAGING,
    OperationPhase.SWAPPING,
    OperationPhase.COMMITTING,
    OperationPhase.REVERTING,
)

# Without a health check, a server that rejects its files is RUNNING until it exits.
MONITOR_NS = 5 * SECOND_NS
# In addition to the time that the health check allows. It covers a database's crash recovery.
START_LIMIT_NS = 600 * SECOND_NS
# A service wakes after its dependencies have started.
WAKE_LIMIT_NS = 120 * SECOND_NS
# A task may fail once or twice while the services that it connects to are starting.
FAILURES_LIMIT = 3


class Work(NamedTuple):
    """Identifies a job of a restore."""

    phase: OperationPhase
    part_index: int


class JobResult(NamedTuple):
    """The outcome of a job."""

    error: Text = ""
    is_interrupted: bool = False
    """Whether the job did not start or was cut off, so that it should be repeated."""
    is_corrupt: bool = False
    """Whether the node reports that the backup is corrupt."""
    output: Text = ""
    must_discard: bool = False
    """Whether nothing was staged, because the previous files must be deleted first."""
    has_previous_files: bool = False
    """Whether a revert has found that they were not deleted after all."""
    retained: RetainedFiles | None = None
    restriction: DataRestriction | None = None
    """Limits who may read what `error` quotes."""


def advance(step: Step[Restore]) -> None:
    """Make the next transition of a restore, if one is due. Raises CallError if it has failed."""
    if step.phase is OperationPhase.QUEUED:
        admission.dequeue(step)
    elif step.tx.get(Node, step.state.node_id or "") is None:
        if step.phase is not OperationPhase.COMMITTING:
            step.write(error=step.operation.error or "the node was removed")
        _abandon(step, "it was removed")
    else:
        _TRANSITIONS[step.phase](step)


def find_job(step: Step[Restore]) -> Work | None:
    """Return the job that a restore is waiting for, if any."""
    phase, restore = step.phase, step.state
    if phase is OperationPhase.REVERTING and _find_writer(step):
        return None
    if phase is OperationPhase.STAGING and not _can_download(step):
        return None
    is_command = phase in (OperationPhase.LOADING, OperationPhase.CHECKING)
    is_command |= phase is OperationPhase.FLUSHING and runs.needs_load_check(step.tx, restore)
    if is_command or (phase in _FILE_PHASES and _has_parts_left(restore)):
        return Work(phase, restore.part_index)
    return None


def is_urgent(step: Step[Restore]) -> bool:
    """Return whether a restore has recently started to wait for tasks."""
    has_started = step.phase is not OperationPhase.QUEUED
    return has_started and step.elapsed_ns < URGENT_NS and find_job(step) is None


def start_load(step: Step[Restore]) -> bool:
    """Return whether the current dump may be sent. If it was sent before, fail the restore."""
    if step.state.is_load_started:
        revert(step, "loading the dump was interrupted; run the command again")
        return False
    step.update(is_load_started=True)
    return True


def record_result(step: Step[Restore], result: JobResult) -> None:
    """Store the result of the current job."""
    restore = step.state
    step.restrict(result.restriction)
    step.update(output=(restore.output + result.output)[-TEXT_LIMIT:])
    if result.is_corrupt:
        mark_damaged(step.tx, restore.parts[restore.part_index].backup_id)
    if result.is_interrupted:
        _wait(step, OperationWait(reason=WaitReason.RETRY, detail=result.error))
    elif result.error:
        fail(step, result.error)
    elif step.phase in _FILE_PHASES:
        parts, index = list(restore.parts), restore.part_index
        if step.phase in admission.CLEANUP_PHASES:
            _record_retained(step, parts[index], result.retained)
            if result.has_previous_files:
                parts[index] = replace(parts[index], discards_previous=False)
        elif result.must_discard and restore.no_retain:
            parts[index] = replace(parts[index], discards_previous=True)
        step.update(parts=tuple(parts), part_index=index + 1)
        _wait(step, None)
    elif step.phase is OperationPhase.FLUSHING:
        step.update(is_load_checked=True)
    elif step.phase is OperationPhase.LOADING and restore.check and not restore.has_dumps_left:
        enter(step, OperationPhase.CHECKING, restore.part_index)
    else:
        enter(step, OperationPhase.FLUSHING, restore.part_index)


def fail(step: Step[Restore], error: Text) -> None:
    """Respond to an error. Putting the previous data back is retried until it succeeds."""
    if step.phase is OperationPhase.REVERTING and step.state.has_displaced_data:
        _wait(step, OperationWait(reason=WaitReason.RETRY, detail=error))
    elif step.phase in admission.CLEANUP_PHASES:
        _abandon(step, error)
    else:
        revert(step, error)


def check_holds(step: Step[Restore], services: Iterable[Service]) -> None:
    """Raise CallError unless a restore's author may now stop these services."""
    tx = step.tx
    user = permissions.limited_user(tx, act_for(Transaction(tx, tx.now_ns), step.operation.author))
    if user is not None:
        permissions.check_rows(tx, user, services)


def _wait(step: Step[Restore], wait: OperationWait | None) -> None:
    """Record a wait. If the node is down, that is the cause, and a recovery may cancel it."""
    if is_node_down(step.tx, step.state):
        name = find(step.tx, Node, step.state.node_id or "").name
        wait = OperationWait(reason=WaitReason.NODE, subject=name)
    step.wait(wait)


def _await_job(step: Step[Restore]) -> None:
    wait = step.operation.waiting_for
    _wait(step, wait if wait is not None and wait.reason is WaitReason.RETRY else None)


def _has_parts_left(restore: Restore) -> bool:
    return any(part.has_data for part in restore.parts[restore.part_index :])


def _is_overdue(step: Step[Restore]) -> bool:
    return step.elapsed_ns > WAIT_LIMIT_NS


def _can_download(step: Step[Restore]) -> bool:
    if not step.state.parts[0].backup_id:
        return True
    staging = sorted(
        (row.phase_started_at_ns, row.id, row.author)
        for row, other in list_states(step.tx, Restore)
        if row.phase is OperationPhase.STAGING
        and other.node_id == step.state.node_id
        and other.parts[0].backup_id
    )
    limiter = ConcurrencyLimiter("downloads", DOWNLOADS_LIMIT)
    for _, operation_id, author in staging:
        account = author if author.startswith(f"{Role.DEPLOYER.value} ") else ""
        if limiter.count_available(account):
            limiter.charge(account, 1)
            if operation_id == step.id:
                return True
    return False


def _find_writer(step: Step[Restore]) -> str:
    """Return the name of a task that must exit before files are replaced, or ""."""
    view, restore = step.tx, step.state
    task = runs.get_task(view, restore)
    tasks = [task] if task is not None and not task.is_terminal else []
    if step.phase is OperationPhase.STOPPING or restore.has_displaced_data:
        tasks += holds.running_tasks(view, step.id)
        if restore.target is RestoreTarget.EXISTING:
            # A task on an unreachable node may still be writing.
            tasks += holds.find_users(view, *get_replaced(view, restore))
    return min((task.name for task in tasks if task.node_id is not None), default="")


def _finish_staging(step: Step[Restore]) -> None:
    if not _has_parts_left(step.state):
        enter(step, OperationPhase.STOPPING)
        if step.state.target is RestoreTarget.EXISTING:
            _hold_users(step)
    elif _can_download(step):
        _await_job(step)
    else:
        _wait(step, OperationWait(reason=WaitReason.CAPACITY, subject="downloads on its node"))


def _hold_users(step: Step[Restore]) -> None:
    """Stop the users of an existing volume, or wait until that is allowed."""
    tx, part, node_id = step.tx, step.state.parts[0], step.state.node_id
    if admission.locate_copy(tx, step.state) != node_id:
        raise failed_precondition(f"volume {part.volume} was recovered on another node")
    if blocker := find_hold_blocker(step):
        _wait_to_stop(step, replace(blocker, is_preemptible=True))
        return
    _hold_volume(step)
    services = holds.held_services(tx, step.id)
    check_holds(step, services)
    step.update(services=tuple(sorted(service.name for service in services)))
    users = _list_user_names(tx, step.state) | _list_failed_names(tx, step.state)
    users |= _list_sleeper_names(tx, step.state)
    step.update(unconfirmed=tuple(sorted(users)))
    step.enter(OperationPhase.STOPPING)


def _await_stop(step: Step[Restore]) -> None:
    tx, restore = step.tx, step.state
    is_in_place, volume = restore.target is RestoreTarget.EXISTING, get_volume(tx, restore.parts[0])
    if is_in_place and not (volume.lock and volume.lock.is_held):
        if step.operation.waiting_for is None:
            # Another operation has borrowed the volume, and may have deleted the staged files.
            enter(step, OperationPhase.STAGING)
        else:
            _hold_users(step)
    elif name := _find_writer(step):
        wait = OperationWait(reason=WaitReason.TASK_EXIT, subject=name)
        budgets = (service.budget_wait for service in holds.held_services(tx, step.id))
        if is_in_place and (budget := next(filter(None, budgets), "")):
            wait = OperationWait(reason=WaitReason.BUDGET, detail=budget, is_preemptible=True)
        _wait_to_stop(step, wait)
    else:
        if is_in_place:
            partial = volume.ledger.partial_nodes
            was_partial = restore.node_id in partial if volume.ledger.usable else bool(partial)
            step.update(parts=(replace(restore.parts[0], was_partial=was_partial),))
        step.update(is_swapped=True)
        enter(step, OperationPhase.SWAPPING)


def _wait_to_stop(step: Step[Restore], wait: OperationWait) -> None:
    if _is_overdue(step):
        raise failed_precondition(f"the services did not stop in time: {describe_wait(wait)}")
    _wait(step, wait)


def _finish_swapping(step: Step[Restore]) -> None:
    if _has_parts_left(step.state):
        _await_job(step)
    else:
        _start_next_run(step, 0)


def _start_next_run(step: Step[Restore], first: int) -> None:
    """Start the run of the next part that needs one, or else put the data to use."""
    restore = step.state
    for index, part in enumerate(restore.parts[first:], first):
        if runs.needs_run(restore, part):
            runs.start_run(step, part)
            enter(step, OperationPhase.PREPARING, index)
            return
    if restore.target is not RestoreTarget.SCRATCH:
        _activate(step)
    can_revert = restore.target is RestoreTarget.EXISTING and not restore.discards_previous
    enter(step, OperationPhase.STARTING if can_revert else OperationPhase.COMMITTING)


def _watch_run(step: Step[Restore]) -> None:
    restore = step.state
    task, run = runs.get_task(step.tx, restore), step.tx.get(Service, restore.run_id)
    part = restore.parts[restore.part_index]
    subject = f"the temporary task of {restore.loader}"
    if task is None or run is None or run.one_off is None:
        raise failed_precondition(f"{subject} was removed")
    if task.is_terminal or not task.is_wanted:
        reason = run.one_off.failure or task.status.error or "it exited"
        raise failed_precondition(f"{subject} failed: " + reason)
    if step.phase is not OperationPhase.PREPARING:
        _await_job(step)
    elif task.status.is_available:
        phase = OperationPhase.LOADING if part.is_dump else OperationPhase.CHECKING
        enter(step, phase, restore.part_index)
    elif _is_overdue(step):
        raise failed_precondition(f"{subject} did not become healthy in time")
    else:
        _wait(step, OperationWait(reason=WaitReason.TASK_HEALTH, subject=run.name))


def _await_flush(step: Step[Restore]) -> None:
    tx, restore = step.tx, step.state
    task, name = runs.get_task(tx, restore), restore.loader
    if not runs.stop_run(tx, restore):
        if _is_overdue(step) and is_node_down(tx, restore):
            raise failed_precondition("the node is down")
        subject = f"the temporary task of {name}"
        _wait(step, OperationWait(reason=WaitReason.TASK_EXIT, subject=subject))
        return
    if not runs.has_exited_cleanly(task) and restore.target is not RestoreTarget.SCRATCH:
        raise failed_precondition(
            f"{name} did not shut down cleanly after loading the dump, so the data may be "
            "incomplete; check its stop_signal and stop_grace_period"
        )
    if runs.needs_load_check(tx, restore):
        _await_job(step)
        return
    runs.remove_run(tx, restore)
    if restore.has_dumps_left:
        runs.start_run(step, restore.parts[restore.part_index], restore.dump_index + 1)
        enter(step, OperationPhase.PREPARING, restore.part_index)
    else:
        _start_next_run(step, restore.part_index + 1)


def _await_start(step: Step[Restore]) -> None:
    tx, restore = step.tx, step.state
    if is_node_down(tx, restore):
        _wait(step, None)
    elif name := _find_starting_service(step):
        _wait(step, OperationWait(reason=WaitReason.TASK_HEALTH, subject=name))
    else:
        gone = tuple(sorted(set(restore.unconfirmed) - _list_user_names(tx, restore)))
        if gone:
            step.warn(f"{gone[0]} stopped before it was healthy with the restored data")
        step.update(unconfirmed=gone)
        enter(step, OperationPhase.COMMITTING)


def _finish_commit(step: Step[Restore]) -> None:
    if _has_parts_left(step.state):
        _await_job(step)
    else:
        finish(step)


def _finish_revert(step: Step[Restore]) -> None:
    tx, restore = step.tx, step.state
    runs.stop_run(tx, restore)
    holds.stop_preview_runs(tx, step.id)
    if not _has_parts_left(restore):
        finish(step)
    elif is_node_down(tx, restore) and not restore.has_displaced_data:
        _abandon(step, "it is down")
    elif name := _find_writer(step):
        _wait(step, OperationWait(reason=WaitReason.TASK_EXIT, subject=name))
    else:
        _await_job(step)


_TRANSITIONS: Mapping[OperationPhase, Callable[[Step[Restore]], None]] = {
    OperationPhase.STAGING: _finish_staging,
    OperationPhase.STOPPING: _await_stop,
    OperationPhase.SWAPPING: _finish_swapping,
    OperationPhase.PREPARING: _watch_run,
    OperationPhase.LOADING: _watch_run,
    OperationPhase.CHECKING: _watch_run,
    OperationPhase.FLUSHING: _await_flush,
    OperationPhase.STARTING: _await_start,
    OperationPhase.COMMITTING: _finish_commit,
    OperationPhase.REVERTING: _finish_revert,
}


def enter(step: Step[Restore], phase: OperationPhase, part_index: int = 0) -> None:
    """Start a phase, and give up the claims that are no longer needed."""
    step.enter(phase)
    step.update(part_index=part_index)
    drop_claims(step)


def find_hold_blocker(step: Step[Restore]) -> OperationWait | None:
    """Return why the users of an existing volume may not be stopped now, or None if they may."""
    tx, restore = step.tx, step.state
    volume, node_id = get_replaced(tx, restore)
    return holds.find_hold_blocker(
        tx,
        volume,
        tx.now_ns,
        node_id,
        with_dependents=True,
        ignore_budget=restore.ignore_budget,
        is_restore=True,
    )


def _hold_volume(step: Step[Restore], *, force: bool = False) -> None:
    """Stop the users of an existing volume and their dependents.

    Raises:
        CallError: They cannot be stopped now, and `force` is not set.
    """
    volume, node_id = get_replaced(step.tx, step.state)
    holds.hold_volume(
        step.tx,
        volume.id,
        step.id,
        node_id=node_id,
        with_dependents=True,
        ignore_budget=step.state.ignore_budget,
        is_restore=True,
        force=force,
    )


def _activate(step: Step[Restore]) -> None:
    """Make the restored volumes available, and let their services start.

    Raises:
        CallError: A slot's other volumes have been recovered on another node.
    """
    tx, restore = step.tx, step.state
    assert restore.node_id is not None, step.id
    for part in restore.parts:
        node_id = restore.node_id
        volume = ledger.mark_complete(get_volume(tx, part), node_id)
        for old in volume.ledger.retained:
            if old.node_id == node_id and not old.id:
                # The swap has set this old copy aside.
                kept = replace(old, id=step.id, restriction=part.previous_restriction)
                volume = ledger.retain(ledger.delete(volume, old), kept)
        if restore.target is RestoreTarget.LOST:
            if not part.has_data:
                volume = ledger.abandon(volume, part.lost_node)
            has_files = part.has_data and not part.is_emptied
            volume = ledger.choose(
                volume, part.lost_node, node_id, part.engine, has_files=has_files
            )
        elif restore.target is RestoreTarget.NEW and not volume.driver:
            binding = Binding(service_name=part.service, slot=part.slot)
            volume = ledger.fill(volume, binding, node_id, part.engine)
        tx.update(volume)
        backup = tx.get(Backup, part.backup_id)
        if backup is not None and restore.target is not RestoreTarget.EXISTING:
            record_restore(tx, backup, volume, restore.node_id)
        elif backup is not None:
            record_succession(tx, backup, volume)
    for part in restore.parts if restore.target is RestoreTarget.LOST else ():
        if problem := describe_split(tx, part.volume_id, restore.node_id):
            raise failed_precondition(f"{problem}; recover it again")
    step.update(is_activated=True)
    holds.release(tx, step.id)


def revert(step: Step[Restore], error: Text) -> None:
    """Start undoing a restore. Services whose data is untouched start again immediately."""
    step.write(error=error)
    if step.phase is OperationPhase.QUEUED:
        finish(step)
        return
    if step.state.has_displaced_data:
        _hold_volume(step, force=True)
    elif step.state.target is RestoreTarget.EXISTING:
        holds.release(step.tx, step.id)
    enter(step, OperationPhase.REVERTING)


def cancel(step: Step[Restore], force: bool) -> None:
    """Revert a restore. `force` ends it at once if its node is down, or it was already reverting.

    Raises:
        CallError: The restore has succeeded, and its node is cleaning up.
    """
    phase, is_down = step.phase, is_node_down(step.tx, step.state)
    if phase is OperationPhase.COMMITTING:
        if not is_down:
            raise failed_precondition(f"the {step.operation.title} has already succeeded")
        _abandon(step, "it went down after the restore had succeeded")
        return
    if phase is not OperationPhase.REVERTING:
        revert(step, f"canceled by {step.operation.canceled_by}")
    if force and not step.operation.is_finished:
        if is_down:
            _abandon(step, "the node is down")
        elif phase is OperationPhase.REVERTING:
            _abandon(step, "the restore was canceled with --force")


def _abandon(step: Step[Restore], reason: Text) -> None:
    """Finish a restore that its node has not cleaned up. No task will use incomplete files."""
    restore = step.state
    if restore.is_swapped and restore.target is not RestoreTarget.SCRATCH:
        # The record is dropped if the node does not find the files.
        for part in restore.parts[restore.part_index :]:
            _record_retained(step, part, RetainedFiles(id=step.id))
    if step.operation.error and step.state.has_displaced_data:
        _mark_partial(step.tx, step.state, step.state.parts[0])
        _stop_users(step.tx, step.state)
        step.warn("the previous data was not put back, so restore the volume again: " + reason)
        finish(step, is_reverted=False)
    else:
        step.warn("temporary files may remain on the node: " + reason)
        finish(step)


def finish(step: Step[Restore], *, is_reverted: bool = True) -> None:
    """Release everything that a restore holds, and record its result.

    `is_reverted` is whether a failed restore has left the previous data in place.
    """
    tx, restore, error = step.tx, step.state, step.operation.error
    part, has_started = restore.parts[0], step.phase is not OperationPhase.QUEUED
    runs.remove_run(tx, restore)
    if is_reverted or not error:
        step.warn(_describe_data(step))
    step.update(load_command="")
    step.finish(error, step.operation.warning)
    backup, is_canceled = tx.get(Backup, part.backup_id), error and step.operation.canceled_by
    if restore.target is RestoreTarget.SCRATCH and backup is not None and not is_canceled:
        record_verification(tx, backup, step.operation.created_at_ns, has_passed=not error)
    volume = tx.get(Volume, part.volume_id)
    if volume is None:
        return
    if restore.target in (RestoreTarget.NEW, RestoreTarget.SCRATCH) and not has_started:
        # The volume was not reserved, so it may have been put to use.
        if not (volume.lock or volume.ledger.bound or VolumeUsers(tx).find(volume.name)):
            tx.remove(Volume, volume.id)
    elif restore.target is RestoreTarget.SCRATCH or (error and restore.target is RestoreTarget.NEW):
        _discard_volume(step, volume)
    elif error and (part.was_partial or (restore.has_displaced_data and part.discards_previous)):
        _mark_partial(tx, restore, part)


def _describe_data(step: Step[Restore]) -> str:
    """Return what the outcome of a restore does not say about its data, or ""."""
    restore, part = step.state, step.state.parts[0]
    if not step.operation.error:
        if suspect := next((part for part in restore.parts if part.anomaly), None):
            return f"{suspect.source} of {suspect.replaces} is suspect: {suspect.anomaly}"
        if restore.target is RestoreTarget.SCRATCH and not restore.check:
            return "the content was not checked; use --check or set x-backup.verify"
        if any(part.is_possibly_inconsistent for part in restore.parts):
            return "the backup is possibly inconsistent, because a task was using the files"
        return ""
    volume = step.tx.get(Volume, part.volume_id)
    if volume and restore.target is RestoreTarget.LOST:
        is_lost = volume.ledger.lost_on(part.lost_node)
        return "the data is still marked as lost" if is_lost else ""
    is_in_place = volume and not volume.ledger.losses and restore.target is RestoreTarget.EXISTING
    if volume is None or not is_in_place:
        return ""
    if restore.is_swapped and restore.discards_previous:
        return f"--no-retain gave up the previous data of {part.volume}, so restore it again"
    is_partial = part.was_partial or incomplete_reason(volume, restore.node_id)
    text = f"{part.volume} {'is still incomplete' if is_partial else 'has its previous data'}"
    if copy := next((copy for copy in volume.ledger.retained if copy.id == step.id), None):
        advice = advise_use(part.volume, copy, "")
        text += f"; the restored data is retained with what was written to it; {advice}"
    return text


def _mark_partial(tx: Transaction, restore: Restore, part: RestorePart) -> None:
    volume, node_id = get_volume(tx, part), restore.node_id
    is_gone = tx.get(Node, node_id or "") is None and bool(volume.ledger.current)
    if node_id is not None and not is_gone:
        tx.update(ledger.mark_partial(volume, node_id))


def _stop_users(tx: Transaction, restore: Restore) -> None:
    """Stop the tasks on incomplete files. The holds may end before the orchestrator sees them."""
    for task in holds.find_users(tx, *get_replaced(tx, restore)):
        if task.node_id is not None and not (task.run or task.origin):
            stop_task(tx, task, "a restore left its files incomplete")


def _discard_volume(step: Step[Restore], volume: Volume) -> None:
    """Remove a volume that the restore has created.

    A new volume keeps any files, because the node may have had a volume with this name.
    """
    tx, restore = step.tx, step.state
    is_new, node = restore.target is RestoreTarget.NEW, tx.get(Node, restore.node_id or "")
    services = (tx.named(Service, name) for name in sorted(VolumeUsers(tx).find(volume.name)))
    user = next((row for row in services if row is not None and row.one_off is None), None)
    if is_new and user is not None:
        # A service that was deployed in the meantime expects the data.
        name = node.name if node else str(restore.node_id)
        slot = Binding(service_name=user.name, slot=1)
        tx.update(
            ledger.await_data(volume) if volume.driver else ledger.await_data(volume, slot, name)
        )
        return
    tx.remove(Volume, volume.id)
    if node is not None and not volume.driver:
        removed = RemovedVolume(
            id=volume.id,
            name=volume.name,
            principal=principal_of(step.operation.author),
            engine=restore.parts[0].engine,
            owner=volume.owner,
            spares_retained=is_new,
            requires_empty=is_new,
        )
        tx.update(replace(node, removed_volumes=(*node.removed_volumes, removed)))


def _list_user_names(view: View, restore: Restore) -> set[str]:
    """Return the services that should currently be running on the copy that is being replaced."""
    tasks = holds.find_users(view, *get_replaced(view, restore))
    return {task.service_name for task in tasks if task.is_wanted}.intersection(restore.services)


def _list_sleeper_names(view: View, restore: Restore) -> set[str]:
    """Return the services that must be woken to try the restored data."""
    return {row.name for row in holds.find_sleepers(view, *get_replaced(view, restore))}


def _list_failed_names(view: View, restore: Restore) -> set[str]:
    """Return the volume's services that have failed and are no longer being restarted."""
    (volume,) = volume_views(view, [get_volume(view, restore.parts[0])])
    services = filter(None, (view.named(Service, name) for name in volume.services))
    statuses = (service_view(view, replace(service, holds=())) for service in services)
    return {
        status.service.name
        for status in statuses
        if status.phase is Phase.GAVE_UP and status.problems
    }


def _find_starting_service(step: Step[Restore]) -> str:
    """Return the name of a user of the restored volume that is not stable yet, or "".

    Raises:
        CallError: A service keeps failing, or has not become healthy in time.
    """
    view, restore = step.tx, step.state
    volume, node_id = get_replaced(view, restore)
    users = [task for task in holds.find_users(view, volume, node_id) if task.is_wanted]
    # If a quota keeps a service from waking, it remains unconfirmed, and the previous files stay.
    waking = _list_sleeper_names(view, restore).intersection(restore.unconfirmed)
    starting = min(waking) if waking and step.elapsed_ns <= WAKE_LIMIT_NS else ""
    for name in volume_views(view, [volume])[0].services:
        service = view.named(Service, name)
        if service is None or service.spec.mode.is_job:
            continue
        # A broken preview must not revert production's data.
        if holds.is_in_preview(view, service.id, volume):
            continue
        tasks = [task for task in users if task.service_id == service.id]
        failed = [
            task
            for task in view.tasks_of_service(service.id)
            if task.status.state in (TaskState.FAILED, TaskState.REJECTED)
            and (task.finished_at_ns or 0) > step.operation.phase_started_at_ns
            and node_id in (None, task.node_id)
        ]
        if not _is_stable(step, service, tasks, failed):
            starting = name
    return starting


def _is_stable(
    step: Step[Restore], service: Service, tasks: list[Task], failed: list[Task]
) -> bool:
    now_ns = step.tx.now_ns
    if any(task.lost_at_ns is not None for task in tasks):
        # The task may be serving clients, whose writes a revert would discard.
        return False
    if tasks and all(task.status.is_available for task in tasks):
        return all(step.measure_since(task.healthy_at_ns or now_ns) >= MONITOR_NS for task in tasks)
    if failed:
        last = max(failed, key=lambda task: task.finished_at_ns or 0)
        has_given_up = not tasks and step.measure_since(last.finished_at_ns or 0) >= MONITOR_NS
        if has_given_up or sum(task.slot == last.slot for task in failed) >= FAILURES_LIMIT:
            raise failed_precondition(
                f"{last.name} failed with the restored data: " + last.status.error
            )
    limit_ns = START_LIMIT_NS + service.spec.task.run.start_bound_ns
    if tasks and step.elapsed_ns > limit_ns:
        raise failed_precondition(f"{service.name} did not become healthy with the restored data")
    return not (tasks or failed or service.holds)


def is_renamed(volume: Volume, restore: Restore, part: RestorePart) -> bool:
    """Return whether a part's retained copy only has to be moved into place, and is used up."""
    if part.retained is None or not part.retained.id:
        return False
    is_adjacent = (part.retained.node_id, part.retained.engine) == (restore.node_id, part.engine)
    return is_adjacent or not volume.is_per_node


def _record_retained(step: Step[Restore], part: RestorePart, files: RetainedFiles | None) -> None:
    """Record what the node has retained of a part when it committed or reverted it."""
    tx, restore = step.tx, step.state
    if (volume := tx.get(Volume, part.volume_id)) is None or restore.node_id is None:
        return
    is_committed = step.phase is OperationPhase.COMMITTING
    if is_committed and part.retained is not None and is_renamed(volume, restore, part):
        volume = ledger.delete(volume, part.retained)
    earlier = next((copy for copy in volume.ledger.retained if copy.id == step.id), None)
    volume = ledger.delete(volume, earlier) if earlier else volume
    if files is not None:
        restriction = part.previous_restriction
        if restore.is_activated and not is_committed:
            # These are the restored files, unless the node has not confirmed the revert.
            restriction = merge_restrictions(
                restriction_of_volume(tx, volume),
                None if part.retained is None else part.retained.restriction,
                restriction if files.size_bytes is None else None,
            )
        copy = RetainedCopy(
            id=step.id,
            node_id=restore.node_id,
            engine=part.engine,
            retained_at_ns=tx.now_ns,
            size_bytes=files.size_bytes,
            is_partial=(is_committed and part.was_partial) or bool(earlier and earlier.is_partial),
            restriction=restriction,
        )
        # Otherwise, nothing has shown that the volume's new data is usable, or that these files
        # were an earlier version of it. Without a size, the node has not confirmed the outcome.
        is_confirmed = restore.target is RestoreTarget.EXISTING and not restore.unconfirmed
        expires = files.size_bytes is not None and (is_confirmed or not is_committed)
        volume = ledger.retain(volume, set_expiry(copy, tx.now_ns, expires=expires))
    if volume != tx.get(Volume, part.volume_id):
        tx.update(volume)
