"""The state machine of a move. Each step is one transaction, so any leader can continue it.

Exactly one node's copy is the volume at any time. The other is listed in `Volume.old_copies`, which
keeps tasks away from it. The two change places after the final pass, and change back only if it is
certain that no task has started on the target.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from skep.domain.base import SECOND_NS, NodeId, TaskId, replace
from skep.domain.rows.moves import MovePhase, VolumeMove
from skep.domain.rows.nodes import JOB_DEADLINE_NS, Availability, Node, NodeState
from skep.domain.rows.objects import OldCopy, Service, Task, TaskRole
from skep.domain.rows.states import DesiredState, TaskState
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.moves.core import planning
from skep.manager.orchestration.orchestrator.core.plan import Decision
from skep.manager.orchestration.orchestrator.core.slots import is_live
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.volumes import delete_old_copy

NewId = Callable[[], str]

# Each move takes two of the leader's streams to nodes.
ACTIVE_LIMIT = 8
# How long a phase may wait for tasks, in addition to their grace periods and health checks.
WAIT_NS = 300 * SECOND_NS
# Preparing a task includes pulling its image.
PREPARE_NS = 1800 * SECOND_NS
# A node that stalls must not keep services stopped forever.
SLOWEST_BYTES_PER_S = 1_000_000
# The scheduler has retried a pending task well within this time, even after a leader change.
SCHEDULING_NS = 15 * SECOND_NS
MESSAGE_LIMIT = 1000


def advance(tx: Transaction, move: VolumeMove) -> None:
    """Take the next step of a move, if that step needs no work by the nodes."""
    if move.phase is MovePhase.STARTING:
        _await_start(tx, move)
    elif problem := planning.find_node_problem(tx, move):
        fail(tx, move, problem)
    elif move.phase is MovePhase.QUEUED:
        _dequeue(tx, move)
    elif move.phase is MovePhase.PREPARING:
        _await_trials(tx, move)
    elif move.phase is MovePhase.STOPPING:
        _await_stop(tx, move)
    elif _is_overdue(tx, move, WAIT_NS + _copy_ns(move)):
        fail(tx, move, f"timed out while {move.phase.value}")


def _copy_ns(move: VolumeMove) -> int:
    copy_ns = move.size_bytes * SECOND_NS // SLOWEST_BYTES_PER_S
    return copy_ns if move.phase is MovePhase.SYNCING else PREPARE_NS + 10 * copy_ns


def finish_work(tx: Transaction, move: VolumeMove, new_id: NewId) -> None:
    """Continue after the nodes have done the work of the CHECKING, COPYING or SYNCING phase."""
    if problem := planning.find_problem(tx, move):
        fail(tx, move, problem)
    elif move.phase is MovePhase.CHECKING:
        _record_copies(tx, move, move.target_id, is_partial=True)
        _create_trials(tx, move, new_id)
        _enter(tx, move, MovePhase.PREPARING)
    elif move.phase is MovePhase.COPYING:
        _enter(tx, move, MovePhase.STOPPING)
    else:
        _switch(tx, move)


def fail(tx: Transaction, move: VolumeMove, reason: str) -> None:
    """End a move while its volumes are on the source, and restart its services there."""
    _remove_tasks(tx, _list_trials(tx, move))
    source = tx.get(Node, move.source_id)
    # If the source never returns, an incomplete copy is better than none.
    is_safe = source is not None and source.is_responsive
    for volume in planning.list_volumes(tx, move) if is_safe else ():
        copy = volume.old_copy_on(move.target_id)
        if copy is not None and copy.is_partial:
            delete_old_copy(tx, volume, copy)
    holds.finish(tx, move.id)
    _enter(tx, move, MovePhase.FAILED, reason)


def drain(tx: Transaction, node: Node, *, ignore_budget: bool) -> None:
    """Drain a node that has no volumes left to move."""
    if node.availability is not Availability.DRAIN:
        node = replace(
            node, jobs_end_at_ns=tx.now_ns + JOB_DEADLINE_NS, ignores_budget=ignore_budget
        )
        tx.update(replace(node, availability=Availability.DRAIN))


def find_hold_blocker(tx: Transaction, move: VolumeMove) -> str:
    """Return why the services of a move may not be stopped now, or "" if they may."""
    reasons = (
        holds.hold_blocker(tx, volume, tx.now_ns, move.source_id, ignore_budget=move.ignore_budget)
        for volume in planning.list_volumes(tx, move)
    )
    return next(filter(None, reasons), "")


def _enter(tx: Transaction, move: VolumeMove, phase: MovePhase, message: str = "") -> None:
    move = replace(move, phase=phase, phase_started_at_ns=tx.now_ns, copied_bytes=0)
    tx.update(replace(move, message=message[:MESSAGE_LIMIT]))


def _is_overdue(tx: Transaction, move: VolumeMove, limit_ns: int) -> bool:
    return tx.now_ns > move.phase_started_at_ns + limit_ns


def _wait(tx: Transaction, move: VolumeMove, reason: str, limit_ns: int) -> None:
    if _is_overdue(tx, move, limit_ns):
        fail(tx, move, f"timed out: {reason}")
    elif reason != move.message:
        tx.update(replace(move, message=reason))


def _dequeue(tx: Transaction, move: VolumeMove) -> None:
    """Start a move once its nodes are idle, so that the check for free space is accurate."""
    moves = (other for other in tx.all(VolumeMove) if not other.is_finished)
    active = [other for other in moves if other.phase is not MovePhase.QUEUED]
    busy = {node_id for other in active for node_id in (other.source_id, other.target_id)}
    if len(active) < ACTIVE_LIMIT and busy.isdisjoint((move.source_id, move.target_id)):
        _enter(tx, move, MovePhase.CHECKING)


def _record_copies(tx: Transaction, move: VolumeMove, node_id: NodeId, *, is_partial: bool) -> None:
    for volume in planning.list_volumes(tx, move):
        engine = dict(move.volumes)[volume.name]
        copy = OldCopy(node_id=node_id, engine=engine, moved_at_ns=tx.now_ns, is_partial=is_partial)
        others = (other for other in volume.old_copies if other.node_id != node_id)
        tx.update(replace(volume, old_copies=(*others, copy)))


# ------------------------------------------------------------------------------- trial tasks


def _create_trials(tx: Transaction, move: VolumeMove, new_id: NewId) -> None:
    """Have the target prepare a task of each running service, which also pulls its image."""
    volumes = planning.list_volumes(tx, move)
    users = (task for row in volumes for task in holds.find_users(tx, row, move.source_id))
    live = (task for task in users if is_live(task) and not task.run and task.origin is None)
    for task in {task.service_id: task for task in live}.values():
        trial = Task(
            id=TaskId(new_id()),
            service_id=task.service_id,
            service_name=task.service_name,
            revision=task.revision,
            slot=task.slot,
            desired_state=DesiredState.READY,
            role=TaskRole.TRIAL,
            target_node_id=move.target_id,
        )
        tx.create(trial)


def _list_trials(view: View, move: VolumeMove) -> list[Task]:
    tasks = view.all(Task) if move.phase is MovePhase.PREPARING else ()
    return [
        task
        for task in tasks
        if task.role is TaskRole.TRIAL and task.target_node_id == move.target_id
    ]


def _await_trials(tx: Transaction, move: VolumeMove) -> None:
    trials = _list_trials(tx, move)
    for task in trials:
        if task.is_wanted and (task.is_terminal or _is_unschedulable(tx, move, task)):
            fail(tx, move, _describe_failure(tx, move, task))
            return
    _remove_tasks(tx, (task for task in trials if task.status.state is TaskState.READY))
    if remaining := [task.name for task in trials if not task.is_terminal]:
        _wait(tx, move, f"waiting for the target to prepare {min(remaining)}", PREPARE_NS)
    else:
        _enter(tx, move, MovePhase.COPYING)


def _remove_tasks(tx: Transaction, tasks: Iterable[Task]) -> None:
    decision = Decision()
    for task in tasks:
        if task.desired_state is not DesiredState.REMOVE:
            decision.set_desired(task, DesiredState.REMOVE, "")
            tx.update(decision.updated[task.id])


def _is_unschedulable(tx: Transaction, move: VolumeMove, task: Task) -> bool:
    return not task.node_id and bool(task.status.error) and _is_overdue(tx, move, SCHEDULING_NS)


def _describe_failure(view: View, move: VolumeMove, task: Task) -> str:
    reason = task.status.error or task.status.message or task.status.state.value
    return f"{task.name} failed on node {find(view, Node, move.target_id).name}: {reason}"


# ------------------------------------------------------------------------------ the handover


def _await_stop(tx: Transaction, move: VolumeMove) -> None:
    volumes = planning.list_volumes(tx, move)
    if not all(volume.lock and volume.lock.is_held for volume in volumes):
        if reason := find_hold_blocker(tx, move):
            _wait(tx, move, reason, WAIT_NS)
            return
        for volume in volumes:
            for node_id in (move.source_id, move.target_id):
                holds.hold_volume(
                    tx, volume.id, move.id, node_id=node_id, ignore_budget=move.ignore_budget
                )
        stopped = tuple(service.id for service in holds.held_services(tx, move.id))
        _enter(tx, replace(move, service_ids=stopped), MovePhase.STOPPING)
    elif tasks := holds.running_tasks(tx, move.id, include_lost=True):
        services = _list_services(tx, move)
        waits = (service.budget_wait for service in services)
        reason = next(filter(None, waits), f"waiting for {tasks[0].name} to exit")
        _wait(tx, move, reason, WAIT_NS + sum(row.spec.task.run.stop_ns for row in services))
    else:
        _enter(tx, move, MovePhase.SYNCING)


def _switch(tx: Transaction, move: VolumeMove) -> None:
    for volume in planning.list_volumes(tx, move):
        moved = planning.relocate(volume, move.source_id, move.target_id)
        tx.update(replace(moved, is_moved=True))
    _record_copies(tx, move, move.source_id, is_partial=False)
    # Other tasks stay off the volumes, so only these services can write to the new copies.
    holds.release(tx, move.id, service_ids=move.service_ids)
    _enter(tx, move, MovePhase.STARTING)


def _list_services(view: View, move: VolumeMove) -> list[Service]:
    return [service for id_ in move.service_ids if (service := view.get(Service, id_))]


def _list_new_tasks(view: View, move: VolumeMove) -> list[Task]:
    """Return the tasks that have been assigned to the new copies or are waiting for them."""
    volumes = planning.list_volumes(view, move)
    locations = (at for row in volumes for at in planning.locations_on(row, move.target_id))
    slots = {(location.service_name, location.slot) for location in locations}
    return [
        task
        for service_id in move.service_ids
        for task in view.tasks_of_service(service_id)
        if (task.service_name, task.slot) in slots
        and task.node_id in (None, move.target_id)
        and (task.is_wanted or task.updated_at_ns > move.phase_started_at_ns)
    ]


def may_have_started(task: Task) -> bool:
    """Return whether a task's node may have started it, whatever the node has reported so far."""
    is_waiting = task.desired_state is DesiredState.READY or task.is_canceled
    return not (task.node_id is None or is_waiting or task.status.state is TaskState.REJECTED)


def _await_start(tx: Transaction, move: VolumeMove) -> None:
    tasks, services = _list_new_tasks(tx, move), _list_services(tx, move)
    started = list(filter(may_have_started, tasks))
    # Finished tasks are deleted, so the row has to remember that there were any.
    is_gone = len(services) < len(move.service_ids) or tx.get(Node, move.target_id) is None
    has_run = any(task.status.is_up or task.is_terminal or not task.is_wanted for task in started)
    if (has_run or is_gone) and not move.is_committed:
        move = replace(move, is_committed=True)
        tx.update(move)
    problem = _find_start_problem(tx, move, tasks)
    if problem and not (started or move.is_committed) and tx.get(Node, move.source_id):
        _revert(tx, move, tasks, problem)
    elif problem or all(task.status.is_available for task in tasks if task.is_wanted):
        holds.finish(tx, move.id)
        phase = MovePhase.FAILED if problem else MovePhase.COMPLETED
        _enter(tx, replace(move, is_committed=True), phase, problem)
        _drain_if_done(tx, move)


def _find_start_problem(tx: Transaction, move: VolumeMove, tasks: list[Task]) -> str:
    target = tx.get(Node, move.target_id)
    if target is None or target.state is NodeState.DOWN:
        return "the target node was removed" if target is None else f"node {target.name} is down"
    specs = [service.spec for service in _list_services(tx, move)]
    limit_ns = sum(spec.task.run.start_bound_ns + spec.update.healthy_deadline_ns for spec in specs)
    for task in tasks:
        has_failed = task.status.state in (TaskState.REJECTED, TaskState.FAILED)
        if has_failed or _is_unschedulable(tx, move, task):
            return _describe_failure(tx, move, task)
        if task.is_wanted and not task.status.is_available and _is_overdue(tx, move, limit_ns):
            return f"{task.name} did not become ready on node {target.name} in time"
    return ""


def _revert(tx: Transaction, move: VolumeMove, tasks: list[Task], reason: str) -> None:
    for volume in planning.list_volumes(tx, move):
        tx.update(planning.relocate(volume, move.target_id, move.source_id))
    _record_copies(tx, move, move.target_id, is_partial=True)
    # Removed tasks do not count against the restart policy.
    _remove_tasks(tx, (task for task in tasks if task.node_id is not None))
    fail(tx, move, reason)


def _drain_if_done(tx: Transaction, move: VolumeMove) -> None:
    key, source = (move.drain_id, move.source_id), tx.get(Node, move.source_id)
    batch = (other for other in tx.all(VolumeMove) if (other.drain_id, other.source_id) == key)
    if move.drain_id and source and all(other.phase is MovePhase.COMPLETED for other in batch):
        drain(tx, source, ignore_budget=move.ignore_budget)
