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
from skep.domain.principal import DataRestriction
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.operations import OperationPhase, OperationWait, WaitReason
from skep.domain.rows.restores import Restore, RestoreTarget
from skep.domain.tasktext import Text
from skep.explain.operations import describe_wait
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import act_for
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.catalog import mark_damaged
from skep.manager.operations.core.step import TEXT_LIMIT, Step, list_states
from skep.manager.operations.restores.core import admission, outcomes, retained, runs, startup
from skep.manager.operations.restores.core.outcomes import enter
from skep.manager.operations.restores.core.placement import get_replaced, get_volume, is_node_down
from skep.manager.workloads.authorization.core import permissions
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.find import find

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
        outcomes.abandon(step, "it was removed")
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
        outcomes.revert(step, "loading the dump was interrupted; run the command again")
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
            retained.record(step, parts[index], result.retained)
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
        outcomes.abandon(step, error)
    else:
        outcomes.revert(step, error)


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
    if blocker := outcomes.find_hold_blocker(step):
        _wait_to_stop(step, replace(blocker, is_preemptible=True))
        return
    outcomes.hold_users(step)
    services = holds.held_services(tx, step.id)
    check_holds(step, services)
    step.update(services=tuple(sorted(service.name for service in services)))
    users = startup.list_user_names(tx, step.state) | startup.list_failed_names(tx, step.state)
    users |= startup.list_sleeper_names(tx, step.state)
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
            was_partial |= restore.discards_previous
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
        outcomes.activate(step)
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
    elif name := startup.find_starting_service(step):
        _wait(step, OperationWait(reason=WaitReason.TASK_HEALTH, subject=name))
    else:
        gone = tuple(sorted(set(restore.unconfirmed) - startup.list_user_names(tx, restore)))
        if gone:
            step.warn(f"{gone[0]} stopped before it was healthy with the restored data")
        step.update(unconfirmed=gone)
        enter(step, OperationPhase.COMMITTING)


def _finish_commit(step: Step[Restore]) -> None:
    if _has_parts_left(step.state):
        _await_job(step)
    else:
        outcomes.finish(step)


def _finish_revert(step: Step[Restore]) -> None:
    tx, restore = step.tx, step.state
    runs.stop_run(tx, restore)
    holds.stop_preview_runs(tx, step.id)
    if not _has_parts_left(restore):
        outcomes.finish(step)
    elif is_node_down(tx, restore) and not restore.has_displaced_data:
        outcomes.abandon(step, "it is down")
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
