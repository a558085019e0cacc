"""The state machine of a move. Each step is one transaction, so any leader can continue it.

Exactly one node's copy is the volume at any time. The other is listed in `Ledger.old_copies`, which
keeps tasks away from it. The two change places after the final pass, and change back only if it is
certain that no task has started on the target.
"""

from __future__ import annotations

import functools

from skep.domain.base import SECOND_NS, NodeId, TaskId, replace
from skep.domain.rows.copies import Handover, RetainedCopy
from skep.domain.rows.moves import VolumeMove
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task, TaskRole, Volume
from skep.domain.rows.operations import OperationClaim, OperationPhase, OperationWait, WaitReason
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.tasktext import Text
from skep.explain.conditions import explain_status
from skep.explain.operations import describe_wait
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import NewId, Step, list_states
from skep.manager.operations.moves.core import planning
from skep.manager.orchestration import ledger
from skep.manager.orchestration.orchestrator.core.slots import is_live
from skep.manager.orchestration.scheduler.core.members import (
    find_root_task,
    list_bound,
    name_root,
)
from skep.manager.orchestration.stops import stop_task
from skep.manager.workloads.authorization.core.data import restriction_of_files
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.volumes import delete_old_copy, set_expiry

PHASES = (
    OperationPhase.QUEUED,
    OperationPhase.CHECKING,
    OperationPhase.PREPARING,
    OperationPhase.COPYING,
    OperationPhase.STOPPING,
    OperationPhase.SYNCING,
    OperationPhase.STARTING,
)
"""Services are down from STOPPING until STARTING."""
_JOB_PHASES = (OperationPhase.CHECKING, OperationPhase.COPYING, OperationPhase.SYNCING)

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


def list_claims(view: View, move: VolumeMove) -> list[OperationClaim]:
    """Return what a move needs from start to finish."""
    volumes = planning.list_volumes(view, move)
    locations = (at for row in volumes for at in planning.locations_on(row, move.source_id))
    names = {row.service_name for row in planning.list_companions(view, move)}
    return [
        *map(claims.on_node, (move.source_id, move.target_id)),
        *map(claims.on_volume, move.names),
        *map(claims.on_service, sorted(names.union(at.service_name for at in locations))),
    ]


def advance(step: Step[VolumeMove]) -> None:
    """Take the next step of a move, if that step needs no work by the nodes."""
    if step.phase is OperationPhase.STARTING:
        _await_start(step)
    elif problem := planning.find_node_problem(step.tx, step.state):
        fail(step, problem)
    elif step.phase is OperationPhase.QUEUED:
        _dequeue(step)
    elif step.phase is OperationPhase.PREPARING:
        _await_trials(step)
    elif step.phase is OperationPhase.STOPPING:
        _await_stop(step)
    elif step.elapsed_ns > WAIT_NS + _copy_ns(step):
        fail(step, f"timed out while {step.phase.value}")


def _copy_ns(step: Step[VolumeMove]) -> int:
    copy_ns = step.state.size_bytes * SECOND_NS // SLOWEST_BYTES_PER_S
    return copy_ns if step.phase is OperationPhase.SYNCING else PREPARE_NS + 10 * copy_ns


def find_job(step: Step[VolumeMove]) -> OperationPhase | None:
    """Return the current phase if it consists of work by the nodes."""
    return step.phase if step.phase in _JOB_PHASES else None


def record_replaced(step: Step[VolumeMove], name: str, size_bytes: int) -> None:
    """Record that the target is about to set aside the files that it has under a volume's name."""
    tx, move = step.tx, step.state
    volume = find(tx, Volume, name)
    old_copy = volume.ledger.old_copy_on(move.target_id)
    copy = RetainedCopy(
        id=step.id,
        node_id=move.target_id,
        engine=dict(move.volumes)[name],
        retained_at_ns=tx.now_ns,
        size_bytes=size_bytes,
        is_partial=old_copy is not None and old_copy.is_partial,
        restriction=restriction_of_files(tx, volume, move.target_id),
    )
    tx.update(ledger.retain(volume, set_expiry(copy, tx.now_ns, expires=True)))


def finish_job(step: Step[VolumeMove], size_bytes: int) -> None:
    """Continue after the nodes have done the work of the CHECKING, COPYING or SYNCING phase."""
    step.update(size_bytes=size_bytes)
    tx, move = step.tx, step.state
    if problem := planning.find_problem(tx, move):
        fail(step, problem)
    elif step.phase is OperationPhase.CHECKING:
        _record_copies(tx, move, move.target_id, is_partial=True)
        _create_trials(tx, move, step.new_id)
        step.enter(OperationPhase.PREPARING)
    elif step.phase is OperationPhase.COPYING:
        step.enter(OperationPhase.STOPPING)
    else:
        _switch(step)


def fail(step: Step[VolumeMove], reason: Text) -> None:
    """End a move while its volumes are on the source, and restart its services there."""
    tx, move = step.tx, step.state
    for task in _list_trials(step):
        stop_task(tx, task, "the volume move failed", remove=True)
    source = tx.get(Node, move.source_id)
    # If the source never returns, an incomplete copy is better than none. Without its claims, the
    # move must leave the volumes alone.
    is_safe = source is not None and source.is_responsive and step.operation.is_admitted
    for volume in planning.list_volumes(tx, move) if is_safe else ():
        copy = volume.ledger.old_copy_on(move.target_id)
        if copy is not None and copy.is_partial:
            delete_old_copy(tx, volume, copy)
    for volume in planning.list_volumes(tx, move):
        # Nothing has taken the place of the files that the target has set aside.
        for copy in (row for row in volume.ledger.retained if row.id == step.id):
            tx.update(ledger.retain(volume, set_expiry(copy, tx.now_ns, expires=copy.is_partial)))
    step.finish("the data was not moved: " + reason)


def cancel(step: Step[VolumeMove], force: bool) -> None:
    """End a move. Raises CallError if its services are already starting on the target."""
    if step.phase is OperationPhase.STARTING:
        raise failed_precondition(
            f"tasks may already be using the new copy of {', '.join(step.state.names)}; move it "
            "back afterward"
        )
    fail(step, f"canceled by {step.operation.canceled_by}")


def find_hold_blocker(tx: Transaction, move: VolumeMove) -> OperationWait | None:
    """Return why the services of a move may not be stopped now, or None if they may."""
    companions = planning.list_companions(tx, move)
    blockers = (
        holds.find_hold_blocker(
            tx,
            volume,
            tx.now_ns,
            move.source_id,
            ignore_budget=move.ignore_budget,
            companions=companions,
        )
        for volume in planning.list_volumes(tx, move)
    )
    return next(filter(None, blockers), None)


def _wait(step: Step[VolumeMove], wait: OperationWait, limit_ns: int) -> None:
    if step.elapsed_ns > limit_ns:
        fail(step, f"timed out: {describe_wait(wait)}")
    else:
        step.wait(wait)


def _dequeue(step: Step[VolumeMove]) -> None:
    """Start a move once its nodes are idle, so that the check for free space is accurate."""
    if wait := planning.find_eviction_wait(step.tx, step.state):
        step.wait(wait)
        return
    own, nodes = step.operation, {step.state.source_id, step.state.target_id}
    started = 0
    for other, move in list_states(step.tx, VolumeMove):
        has_started = other.phase is not OperationPhase.QUEUED
        is_older = (other.created_at_ns, other.id) < (own.created_at_ns, own.id)
        is_ahead = has_started or (is_older and other.is_admitted)
        if is_ahead and not nodes.isdisjoint((move.source_id, move.target_id)):
            step.wait(replace(claims.wait_for(other, own), is_preemptible=True))
            return
        started += has_started
    if started < ACTIVE_LIMIT:
        step.enter(OperationPhase.CHECKING)
    else:
        step.wait(OperationWait(reason=WaitReason.CAPACITY, subject="moves", is_preemptible=True))


def _record_copies(tx: Transaction, move: VolumeMove, node_id: NodeId, *, is_partial: bool) -> None:
    for volume in planning.list_volumes(tx, move):
        engine = dict(move.volumes)[volume.name]
        copy = RetainedCopy(
            node_id=node_id, engine=engine, retained_at_ns=tx.now_ns, is_partial=is_partial
        )
        tx.update(ledger.retain(volume, copy))


# ------------------------------------------------------------------------------- trial tasks


def _create_trials(tx: Transaction, move: VolumeMove, new_id: NewId) -> None:
    """Have the target prepare a task of each running service, which also pulls its image."""
    volumes = planning.list_volumes(tx, move)
    users = [task for row in volumes for task in holds.find_users(tx, row, move.source_id)]
    users += planning.list_companions(tx, move)
    live = (task for task in users if is_live(task) and not task.run and task.origin is None)
    roots = (find_root_task(tx, task) for task in live)
    for root in {task.service_id: task for task in roots}.values():
        # The members of a group are prepared together, each bound to the trials of its owners.
        bound = (task for task in list_bound(tx, root) if is_live(task) and task.origin is None)
        instance = {task.service_id: task for task in (root, *bound)}.values()
        trial_ids = {task.id: TaskId(new_id()) for task in instance}
        for task in instance:
            if trial_ids.keys() >= set(task.owner_task_ids):
                owner_ids = tuple(trial_ids[owner_id] for owner_id in task.owner_task_ids)
                trial = _build_trial(task, trial_ids[task.id], move.target_id)
                tx.create(replace(trial, owner_task_ids=owner_ids))
            else:
                del trial_ids[task.id]


def _build_trial(task: Task, trial_id: TaskId, node_id: NodeId) -> Task:
    return Task(
        id=trial_id,
        service_id=task.service_id,
        service_name=task.service_name,
        revision=task.revision,
        slot=task.slot,
        desired_state=DesiredState.READY,
        role=TaskRole.TRIAL,
        target_node_id=node_id,
    )


def _list_trials(step: Step[VolumeMove]) -> list[Task]:
    tasks = step.tx.all(Task) if step.phase is OperationPhase.PREPARING else ()
    trials = (task for task in tasks if task.role is TaskRole.TRIAL)
    return [task for task in trials if task.target_node_id == step.state.target_id]


def _await_trials(step: Step[VolumeMove]) -> None:
    trials = _list_trials(step)
    for task in trials:
        if task.is_wanted and (task.is_terminal or _is_unschedulable(step, task)):
            fail(step, _describe_failure(step.tx, step.state, task))
            return
    # Removing the trial of an owner would end those of its dependents.
    preparing = (
        task for task in trials if task.is_wanted and task.status.state is not TaskState.READY
    )
    busy = {find_root_task(step.tx, task).id for task in preparing}
    for task in trials:
        if task.status.state is TaskState.READY and find_root_task(step.tx, task).id not in busy:
            stop_task(step.tx, task, "its trial has succeeded", remove=True)
    if remaining := [task.name for task in trials if not task.is_terminal]:
        wait = OperationWait(reason=WaitReason.TASK_PREPARATION, subject=min(remaining))
        _wait(step, wait, PREPARE_NS)
    else:
        step.enter(OperationPhase.COPYING)


def _is_unschedulable(step: Step[VolumeMove], task: Task) -> bool:
    return not task.node_id and bool(task.status.error) and step.elapsed_ns > SCHEDULING_NS


def _describe_failure(view: View, move: VolumeMove, task: Task) -> Text:
    reason = explain_status(task.status)
    return f"{task.name} failed on node {find(view, Node, move.target_id).name}: " + reason


# ------------------------------------------------------------------------------ the handover


def _await_stop(step: Step[VolumeMove]) -> None:
    tx, move = step.tx, step.state
    if not all(row.lock and row.lock.is_held for row in planning.list_volumes(tx, move)):
        _hold_services(step)
    elif tasks := holds.running_tasks(tx, step.id, include_lost=True):
        services = _list_services(tx, move)
        wait = OperationWait(reason=WaitReason.TASK_EXIT, subject=tasks[0].name)
        if service := next((row for row in services if row.budget_wait), None):
            wait = OperationWait(
                reason=WaitReason.BUDGET, detail=service.budget_wait, is_preemptible=True
            )
        _wait(step, wait, WAIT_NS + sum(row.spec.task.run.stop_ns for row in services))
    else:
        _record_handover(step)
        step.enter(OperationPhase.SYNCING)


def _record_handover(step: Step[VolumeMove]) -> None:
    """Record what the source will store with its copies, so that a failed move can use them."""
    tx, move = step.tx, step.state
    name = target.name if (target := tx.get(Node, move.target_id)) else ""
    handover = Handover(at_ns=step.operation.created_at_ns, node_name=name)
    for volume in planning.list_volumes(tx, move):
        tx.update(ledger.hand_over(volume, move.source_id, handover))


def _hold_services(step: Step[VolumeMove]) -> None:
    tx, move = step.tx, step.state
    if blocker := find_hold_blocker(tx, move):
        _wait(step, replace(blocker, is_preemptible=True), WAIT_NS)
    elif problem := planning.find_problem(tx, move):
        # Another operation may have borrowed the volumes, and put data on the target.
        fail(step, problem)
    else:
        companions = planning.list_companions(tx, move)
        for volume in planning.list_volumes(tx, move):
            for node_id in (move.source_id, move.target_id):
                holds.hold_volume(
                    tx,
                    volume.id,
                    step.id,
                    node_id=node_id,
                    ignore_budget=move.ignore_budget,
                    companions=companions,
                )
        step.update(service_ids=tuple(row.id for row in holds.held_services(tx, step.id)))
        step.enter(OperationPhase.STOPPING)


def _switch(step: Step[VolumeMove]) -> None:
    tx, move = step.tx, step.state
    for volume in planning.list_volumes(tx, move):
        moved = ledger.move(volume, move.source_id, move.target_id)
        tx.update(replace(moved, is_moved=True))
    _record_copies(tx, move, move.source_id, is_partial=False)
    # Other tasks stay off the volumes, so only these services can write to the new copies.
    holds.release(tx, step.id, service_ids=move.service_ids)
    step.enter(OperationPhase.STARTING)


def _list_services(view: View, move: VolumeMove) -> list[Service]:
    return [service for id_ in move.service_ids if (service := view.get(Service, id_))]


def _list_new_tasks(step: Step[VolumeMove], *, with_companions: bool) -> list[Task]:
    """Return the tasks that have been assigned to the new copies or are waiting for them.

    `with_companions` adds the other members of their groups, and their partners by affinity.
    """
    view, move = step.tx, step.state
    name_of = functools.cache(lambda name: name_root(view, name) if with_companions else name)
    volumes = planning.list_volumes(view, move)
    locations = (at for row in volumes for at in planning.locations_on(row, move.target_id))
    slots = {(name_of(location.service_name), location.slot) for location in locations}
    with_data = {name for name, _ in slots}

    def is_moved(task: Task) -> bool:
        if (name := name_of(task.service_name)) in with_data:
            return (name, task.slot) in slots
        return with_companions and task.created_at_ns >= step.operation.created_at_ns

    return [
        task
        for service_id in move.service_ids
        for task in view.tasks_of_service(service_id)
        if is_moved(task)
        and task.node_id in (None, move.target_id)
        and (task.is_wanted or task.updated_at_ns > step.operation.phase_started_at_ns)
    ]


def may_have_started(task: Task) -> bool:
    """Return whether a task's node may have started it, whatever the node has reported so far."""
    is_waiting = task.desired_state is DesiredState.READY or task.is_canceled
    return not (task.node_id is None or is_waiting or task.status.state is TaskState.REJECTED)


def _await_start(step: Step[VolumeMove]) -> None:
    tx, move = step.tx, step.state
    tasks, services = _list_new_tasks(step, with_companions=True), _list_services(tx, move)
    started = list(filter(may_have_started, _list_new_tasks(step, with_companions=False)))
    # Finished tasks are deleted, so the row has to remember that there were any.
    is_gone = len(services) < len(move.service_ids) or tx.get(Node, move.target_id) is None
    has_run = any(task.status.is_up or task.is_terminal or not task.is_wanted for task in started)
    if has_run or is_gone:
        step.update(is_committed=True)
    problem = _find_start_problem(step, tasks)
    starting = [task.name for task in tasks if task.is_wanted and not task.status.is_available]
    if problem and not (started or step.state.is_committed) and tx.get(Node, move.source_id):
        _revert(step, tasks, problem)
    elif problem or not starting:
        step.update(is_committed=True)
        # An old copy would keep the services off the node, and holds no application data.
        for volume in (
            planning.list_volumes(tx, move) if move.is_shipped_only and not problem else ()
        ):
            if (copy := volume.ledger.old_copy_on(move.source_id)) is not None:
                delete_old_copy(tx, volume, copy)
        for volume in planning.list_volumes(tx, move) if move.no_retain else ():
            for copy in (row for row in volume.ledger.retained if row.id == step.id):
                tx.update(ledger.retain(volume, replace(copy, is_deleting=True)))
        step.finish(problem and "the data was moved, but " + problem)
    else:
        step.wait(OperationWait(reason=WaitReason.TASK_HEALTH, subject=min(starting)))


def _find_start_problem(step: Step[VolumeMove], tasks: list[Task]) -> Text:
    tx, move = step.tx, step.state
    target = tx.get(Node, move.target_id)
    if target is None or target.state is NodeState.DOWN:
        return "the target node was removed" if target is None else f"node {target.name} is down"
    specs = [service.spec for service in _list_services(tx, move)]
    limit_ns = sum(spec.task.run.start_bound_ns + spec.update.healthy_deadline_ns for spec in specs)
    for task in tasks:
        has_failed = task.status.state in (TaskState.REJECTED, TaskState.FAILED)
        if has_failed or _is_unschedulable(step, task):
            return _describe_failure(tx, move, task)
        if task.is_wanted and not task.status.is_available and step.elapsed_ns > limit_ns:
            return f"{task.name} did not become ready on node {target.name} in time"
    return ""


def _revert(step: Step[VolumeMove], tasks: list[Task], reason: Text) -> None:
    tx, move = step.tx, step.state
    for volume in planning.list_volumes(tx, move):
        tx.update(ledger.move(volume, move.target_id, move.source_id))
    _record_handover(step)
    _record_copies(tx, move, move.target_id, is_partial=True)
    # Removed tasks do not count against the restart policy.
    for task in tasks:
        if task.node_id is not None:
            stop_task(tx, task, "the volume move failed", remove=True)
    fail(step, reason)
