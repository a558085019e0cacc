"""The state machine of a restore.

`advance` makes the transitions that depend only on the database. `find_work` returns the job that
the node must run next, and `record_result` stores its result. All state is in the row, so a new
leader continues with the same job.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service
from skep.domain.rows.restores import Restore, RestorePhase, RestoreTarget
from skep.domain.rows.states import TaskState
from skep.errors import CallError
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import act_for
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.catalog import mark_damaged
from skep.manager.operations.restores.core import outcomes, runs, startup
from skep.manager.operations.restores.core.outcomes import TEXT_LIMIT, enter, has_displaced_data
from skep.manager.operations.restores.core.placement import get_volume, place
from skep.manager.workloads.authorization.core import permissions
from skep.manager.workloads.resources.core import holds

NewId = Callable[[], str]

# How long services may take to stop, and a run may take to pull its image and become healthy.
WAIT_LIMIT_NS = 900 * SECOND_NS
# The exit code of a task that did not stop within its grace period.
KILLED = 137

_FILE_PHASES = (
    RestorePhase.STAGING,
    RestorePhase.SWAPPING,
    RestorePhase.COMMITTING,
    RestorePhase.REVERTING,
)
_CLEANUP_PHASES = (RestorePhase.COMMITTING, RestorePhase.REVERTING)


class Work(NamedTuple):
    """Identifies a job of a restore."""

    phase: RestorePhase
    part_index: int


class JobResult(NamedTuple):
    """The outcome of a job."""

    error: str = ""
    is_interrupted: bool = False
    """Whether the job did not start or was cut off, so that it should be repeated."""
    is_corrupt: bool = False
    """Whether the node reports that the backup is corrupt."""
    output: str = ""


def advance(tx: Transaction, restore_id: str, new_id: NewId) -> None:
    """Make the next transition of a restore, if one is due."""
    restore = tx.get(Restore, restore_id)
    if restore is None or restore.is_finished:
        return
    if restore.node_id is not None and tx.get(Node, restore.node_id) is None:
        cause = "" if restore.phase is RestorePhase.COMMITTING else "the node was removed"
        outcomes.abandon(tx, replace(restore, error=restore.error or cause), "it was removed")
        return
    step = Transaction(tx, tx.now_ns)
    try:
        _TRANSITIONS[restore.phase](step, restore, new_id)
    except CallError as error:
        outcomes.fail(tx, restore, error.message)
    else:
        tx.caller = step.caller
        tx.merge(step)


def find_work(view: View, restore: Restore) -> Work | None:
    """Return the job that a restore is waiting for, if any."""
    if restore.phase is RestorePhase.REVERTING and _find_writer(view, restore):
        return None
    is_command = restore.phase in (RestorePhase.LOADING, RestorePhase.CHECKING)
    if is_command or (restore.phase in _FILE_PHASES and _has_parts_left(restore)):
        return Work(restore.phase, restore.part_index)
    return None


def claim_load(tx: Transaction, restore_id: str) -> bool:
    """Return whether the current dump may be sent. If it was sent before, fail the restore."""
    restore = tx.get(Restore, restore_id)
    if restore is None or restore.phase is not RestorePhase.LOADING:
        return False
    if restore.is_load_started:
        outcomes.fail(tx, restore, "loading the dump was interrupted; run the command again")
    else:
        tx.update(replace(restore, is_load_started=True))
    return not restore.is_load_started


def record_result(tx: Transaction, restore_id: str, work: Work, result: JobResult) -> None:
    """Store the result of a job, unless the restore is no longer waiting for it."""
    restore = tx.get(Restore, restore_id)
    if restore is None or Work(restore.phase, restore.part_index) != work:
        return
    restore = replace(restore, output=(restore.output + result.output)[-TEXT_LIMIT:])
    if result.error:
        _record_failure(tx, restore, result)
    elif restore.phase in _FILE_PHASES:
        tx.update(replace(restore, part_index=restore.part_index + 1, message=""))
    elif restore.phase is RestorePhase.LOADING and restore.check:
        enter(tx, restore, RestorePhase.CHECKING, restore.part_index)
    else:
        enter(tx, restore, RestorePhase.FLUSHING, restore.part_index)


def _record_failure(tx: Transaction, restore: Restore, result: JobResult) -> None:
    if result.is_corrupt:
        mark_damaged(tx, restore.parts[restore.part_index].backup_id)
    must_succeed = restore.phase is RestorePhase.REVERTING and has_displaced_data(restore)
    if result.is_interrupted or must_succeed:
        _wait(tx, restore, f"retrying: {result.error}")
    elif restore.phase in _CLEANUP_PHASES:
        outcomes.abandon(tx, restore, result.error)
    else:
        outcomes.fail(tx, restore, result.error)


def check_runs(tx: Transaction, restore: Restore, new_id: NewId) -> None:
    """Raise CallError if a run that a placed restore needs could not be created now."""
    for part in restore.parts:
        if runs.needs_run(restore, part):
            runs.start_run(Transaction(tx, tx.now_ns), restore, part, new_id)


def check_holds(tx: Transaction, restore: Restore) -> None:
    """Raise CallError unless a restore's author may now stop the services that it holds."""
    user = permissions.limited_user(tx, act_for(Transaction(tx, tx.now_ns), restore.author))
    if user is not None:
        permissions.check_rows(tx, user, holds.held_services(tx, restore.id))


def _wait(tx: Transaction, restore: Restore, message: str) -> None:
    if restore.message != message[:TEXT_LIMIT]:
        tx.update(replace(restore, message=message[:TEXT_LIMIT]))


def _has_parts_left(restore: Restore) -> bool:
    return any(part.backup_id for part in restore.parts[restore.part_index :])


def _is_overdue(tx: Transaction, restore: Restore) -> bool:
    return tx.now_ns - restore.phase_at_ns > WAIT_LIMIT_NS


def _find_writer(view: View, restore: Restore) -> str:
    """Return the name of a task that must exit before files are replaced, or ""."""
    task = runs.get_task(view, restore)
    tasks = [task] if task is not None and not task.is_terminal else []
    if restore.phase is RestorePhase.STOPPING or has_displaced_data(restore):
        tasks += holds.running_tasks(view, restore.id)
        if restore.target is RestoreTarget.EXISTING:
            # A task on an unreachable node may still be writing.
            volume = get_volume(view, restore.parts[0])
            tasks += holds.find_users(view, volume, startup.get_held_node(volume, restore))
    return min((task.name for task in tasks if task.node_id is not None), default="")


def _place(tx: Transaction, restore: Restore, new_id: NewId) -> None:
    for part in restore.parts:
        if not any(lost.node_name == part.lost_node for lost in get_volume(tx, part).lost):
            raise failed_precondition(f"volume {part.volume} has been recovered in another way")
    attempt = Transaction(tx, tx.now_ns)
    try:
        placed = place(attempt, restore)
    except CallError as error:
        _wait(tx, restore, error.message)
    else:
        check_runs(attempt, placed, new_id)
        tx.merge(attempt)


def _finish_staging(tx: Transaction, restore: Restore, new_id: NewId) -> None:
    if not _has_parts_left(restore):
        if restore.target is RestoreTarget.EXISTING:
            restore = outcomes.hold_users(tx, restore)
            users = startup.list_user_names(tx, restore) | startup.list_failed_names(tx, restore)
            users |= startup.list_sleeper_names(tx, restore)
            restore = replace(restore, unconfirmed=tuple(sorted(users)))
            check_holds(tx, restore)
        enter(tx, restore, RestorePhase.STOPPING)


def _await_stop(tx: Transaction, restore: Restore, new_id: NewId) -> None:
    if not (name := _find_writer(tx, restore)):
        enter(tx, replace(restore, is_swapped=True), RestorePhase.SWAPPING)
    elif _is_overdue(tx, restore):
        raise failed_precondition(f"{name} did not stop in time")
    else:
        _wait(tx, restore, f"waiting for {name} to exit")


def _finish_swapping(tx: Transaction, restore: Restore, new_id: NewId) -> None:
    if not _has_parts_left(restore):
        _start_next_run(tx, restore, 0, new_id)


def _start_next_run(tx: Transaction, restore: Restore, first: int, new_id: NewId) -> None:
    """Start the run of the next part that needs one, or else put the data to use."""
    for index, part in enumerate(restore.parts[first:], first):
        if runs.needs_run(restore, part):
            enter(tx, runs.start_run(tx, restore, part, new_id), RestorePhase.PREPARING, index)
            return
    if restore.target is not RestoreTarget.SCRATCH:
        outcomes.activate(tx, restore)
    is_in_place = restore.target is RestoreTarget.EXISTING
    enter(tx, restore, RestorePhase.STARTING if is_in_place else RestorePhase.COMMITTING)


def _watch_run(tx: Transaction, restore: Restore, new_id: NewId) -> None:
    task, run = runs.get_task(tx, restore), tx.get(Service, restore.run_id)
    part = restore.parts[restore.part_index]
    subject = f"the temporary task of {part.service}"
    if task is None or run is None or run.one_off is None:
        raise failed_precondition(f"{subject} was removed")
    if task.is_terminal or not task.is_wanted:
        reason = run.one_off.failure or task.status.error or "it exited"
        raise failed_precondition(f"{subject} failed: {reason}")
    if restore.phase is not RestorePhase.PREPARING:
        return
    if task.status.is_available:
        phase = RestorePhase.LOADING if part.is_dump else RestorePhase.CHECKING
        enter(tx, restore, phase, restore.part_index)
    elif _is_overdue(tx, restore):
        raise failed_precondition(f"{subject} did not become healthy in time")
    else:
        _wait(tx, restore, f"waiting for {run.name} to become healthy")


def _await_flush(tx: Transaction, restore: Restore, new_id: NewId) -> None:
    task, name = runs.get_task(tx, restore), restore.parts[restore.part_index].service
    if not runs.stop_run(tx, restore):
        if _is_overdue(tx, restore) and _is_node_down(tx, restore):
            raise failed_precondition("the node is down")
        return
    is_clean = (
        task is not None
        and task.status.state in (TaskState.SHUTDOWN, TaskState.COMPLETE)
        and task.status.exit_code != KILLED
    )
    if not is_clean and restore.target is not RestoreTarget.SCRATCH:
        raise failed_precondition(
            f"{name} did not shut down cleanly after loading the dump, so the data may be "
            "incomplete; check its stop_signal and stop_grace_period"
        )
    runs.remove_run(tx, restore)
    _start_next_run(tx, restore, restore.part_index + 1, new_id)


def _await_start(tx: Transaction, restore: Restore, new_id: NewId) -> None:
    if _is_node_down(tx, restore):
        _wait(tx, restore, "the node is down")
    elif name := startup.find_starting_service(tx, restore, tx.now_ns):
        _wait(tx, restore, f"waiting for {name} to become healthy")
    else:
        gone = tuple(sorted(set(restore.unconfirmed) - startup.list_user_names(tx, restore)))
        if gone:
            note = f"{gone[0]} stopped before it was healthy with the restored data\n"
            restore = replace(restore, output=restore.output + note)
        enter(tx, replace(restore, unconfirmed=gone), RestorePhase.COMMITTING)


def _finish_commit(tx: Transaction, restore: Restore, new_id: NewId) -> None:
    if not _has_parts_left(restore):
        outcomes.finish(tx, restore)


def _finish_revert(tx: Transaction, restore: Restore, new_id: NewId) -> None:
    runs.stop_run(tx, restore)
    holds.stop_preview_runs(tx, restore.id)
    if not _has_parts_left(restore):
        outcomes.finish(tx, restore)
    elif _is_node_down(tx, restore) and not has_displaced_data(restore):
        outcomes.abandon(tx, restore, "it is down")
    elif name := _find_writer(tx, restore):
        _wait(tx, restore, f"waiting for {name} to exit")


def _is_node_down(view: View, restore: Restore) -> bool:
    node = view.get(Node, restore.node_id or "")
    return node is None or node.state is NodeState.DOWN


_TRANSITIONS: Mapping[RestorePhase, Callable[[Transaction, Restore, NewId], None]] = {
    RestorePhase.PENDING: _place,
    RestorePhase.STAGING: _finish_staging,
    RestorePhase.STOPPING: _await_stop,
    RestorePhase.SWAPPING: _finish_swapping,
    RestorePhase.PREPARING: _watch_run,
    RestorePhase.LOADING: _watch_run,
    RestorePhase.CHECKING: _watch_run,
    RestorePhase.FLUSHING: _await_flush,
    RestorePhase.STARTING: _await_start,
    RestorePhase.COMMITTING: _finish_commit,
    RestorePhase.REVERTING: _finish_revert,
}
