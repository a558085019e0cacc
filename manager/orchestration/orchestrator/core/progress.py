"""Derives the progress of an update or rollback in one slot from the slot's tasks.

`rollout` calls `slot_update` for every slot in every pass, and uses the results to decide which
slots to update next. `reconcile` uses the rules about predecessors.
"""

from __future__ import annotations

import enum
import itertools
from collections.abc import Iterator
from dataclasses import dataclass

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.objects import Task
from skep.domain.rows.problems import Cause
from skep.domain.rows.states import EXITS, FAILURES, DesiredState, TaskState
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.domain.spec.service import UpdateOrder, UpdatePolicy
from skep.domain.tasktext import Text
from skep.explain.conditions import explain_status
from skep.explain.instances import describe_wait, is_incomplete, list_awaited
from skep.manager.orchestration.orchestrator.core.slots import (
    Slot,
    is_done,
    is_given_up,
    is_live,
    is_progressing,
    is_running,
    may_serve,
)
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot

STOP_FIRST = UpdateOrder.STOP_FIRST
# Sentinel `start_at_ns` for a task that replaces its predecessor once it is ready, regardless of
# the update order. Used when no node has capacity for both, or when a user restarts the
# predecessor.
REPLACE_IN_PLACE_NS = 0
# The scheduler reassigns freed capacity well within this time.
SCHEDULING_NS = SECOND_NS


class Phase(enum.Enum):
    """The progress of an update in one slot."""

    OUTDATED = "outdated"  # The current task has a different revision.
    REVERTIBLE = "revertible"  # Outdated, but a task of the target revision is still running.
    CROWDED = "crowded"  # No node has capacity for both the current task and its predecessor.
    PREPARING = "preparing"  # The current task is not ready yet; its predecessor keeps running.
    PREPARED = "prepared"  # The current task can start once its predecessor has stopped.
    IN_FLIGHT = "in flight"  # The current task is becoming healthy.
    UNPLACED = "unplaced"  # Unschedulable, possibly for reasons unrelated to the release.
    DONE = "done"  # Healthy, or completed.
    FAILED = "failed"  # Failed during this update, which continues without it.


HELD_BACK = (Phase.PREPARING, Phase.PREPARED)
"""Phases in which a slot's old task keeps running."""


@dataclass(frozen=True)
class SlotUpdate:
    """The state of an update in one slot."""

    slot: Slot
    phase: Phase
    is_busy: bool = False
    """Whether the slot counts toward the policy's parallelism."""
    is_monitored: bool = False
    """Whether the slot is healthy but still within the monitor period."""
    recheck_at_ns: int | None = None
    """Time at which this state must be re-evaluated, even if no event occurs."""
    reason: Text = ""
    cause: Cause | None = None


def effective_order(snapshot: Snapshot, policy: UpdatePolicy) -> UpdateOrder:
    """Return the policy's update order, or stop-first if tasks cannot overlap or share a node.

    A policy without an order means stop-first.
    """
    members = (snapshot, *snapshot.dependents.values())
    if snapshot.has_single_writers or any(
        member.excludes_successor(member.service.task_revision) for member in members
    ):
        return STOP_FIRST
    return policy.order or STOP_FIRST


def slot_update(snapshot: Snapshot, slot: Slot, status: UpdateStatus) -> SlotUpdate:
    """Return a slot's progress in the update described by `status`."""
    target, current = snapshot.service.task_revision, slot.current
    if current.revision != target:
        live = [t for t in slot.predecessors if t.revision == target and not t.is_terminal]
        # Only a task that serves may displace one that does, or the stable task of a canary.
        if any(may_serve(t) or not (slot.is_complete or snapshot.service.canary) for t in live):
            return SlotUpdate(slot, Phase.REVERTIBLE)
        # Leave a failed slot unchanged, since an old task may still be serving there.
        phase = Phase.FAILED if slot.number in status.failed_slots else Phase.OUTDATED
        return SlotUpdate(slot, phase)
    if _is_from_earlier_update(slot, status):
        return SlotUpdate(slot, Phase.OUTDATED)
    if _is_untouched(snapshot, slot, status):
        return SlotUpdate(slot, Phase.DONE)
    # The slot needs its old task to stop, even if an earlier attempt has failed.
    if _may_take_over(snapshot, slot):
        return SlotUpdate(slot, Phase.PREPARED)
    if is_crowded(snapshot, slot):
        return _await_capacity(snapshot, slot, Phase.CROWDED, may_fit=status.may_stop_first)
    failed = _find_failed_task(snapshot, slot, status)
    if failed or slot.number in status.failed_slots:
        return _failed_update(snapshot, slot, status, failed)
    policy = status.policy
    if is_done(snapshot, current):
        since_ns = current.finished_at_ns or snapshot.now_ns
        return _healthy_update(snapshot, slot, since_ns, policy.delay_ns, 0)
    # An older task that is serving has already proven healthy, and is only being moved.
    for task in (current, *slot.predecessors):
        if task.revision == target and _has_succeeded(task, status):
            complete_at_ns = 0 if task.instance is None else task.instance.changed_at_ns
            since_ns = max(task.healthy_at_ns or snapshot.now_ns, complete_at_ns)
            return _healthy_update(snapshot, slot, since_ns, policy.delay_ns, policy.monitor_ns)
    return _pending_update(snapshot, slot, status)


def _failed_update(
    snapshot: Snapshot, slot: Slot, status: UpdateStatus, failed: Task | None
) -> SlotUpdate:
    """Return the state of a failed slot, which is busy while a retry may still become healthy."""
    deadline_ns = _deadline_ns(snapshot, slot, status)
    is_trying = not slot.is_complete and (not failed or _is_first_start(slot))
    is_trying = is_trying and snapshot.now_ns < deadline_ns
    return SlotUpdate(
        slot,
        Phase.FAILED,
        is_busy=is_trying,
        recheck_at_ns=deadline_ns if is_trying else None,
        reason=f"{_label(failed)}: " + explain_status(failed.status) if failed else "",
        cause=failed.status.cause if failed else None,
    )


def _has_succeeded(task: Task, status: UpdateStatus) -> bool:
    """Return whether a task serves, or waits only for dependents that were already failing."""
    awaited = () if task.instance is None else task.instance.awaited
    is_excused = bool(awaited) and set(awaited) <= set(status.failing_dependents)
    return is_running(task) or (is_excused and is_live(task) and task.status.is_available)


def _pending_update(snapshot: Snapshot, slot: Slot, status: UpdateStatus) -> SlotUpdate:
    """Return the update state of a slot that has neither succeeded nor seen a task fail."""
    current = slot.current
    if snapshot.awaits_owner(current):
        return _awaiting_update(snapshot, slot, status)
    if _is_unplaceable(snapshot, slot):
        # Another slot may have taken this slot's node and freed a different one.
        may_fit = current.pinned_node_id is None and slot.was_ever_placed
        return _await_capacity(snapshot, slot, Phase.UNPLACED, may_fit=may_fit)
    deadline_ns = _deadline_ns(snapshot, slot, status)
    if snapshot.now_ns >= deadline_ns:
        limit_s = status.policy.healthy_deadline_ns / 1e9
        dependents = _list_judged_dependents(snapshot, current, status)
        unavailable = (task for _, task in dependents if task.is_wanted and not task.is_available)
        waited_for = (t for t in unavailable if not (t.status.is_available and list_awaited(t)))
        if current.status.is_available:
            current = next(waited_for, current)
        detail = describe_wait(current) or explain_status(current.status)
        if _needs_spare_device(snapshot, current, status):
            detail += "; start-first needs a spare device: add one, or update with stop-first"
        is_unready = current.status.is_unready or is_incomplete(current)
        failure = "did not become ready within " if is_unready else "did not become healthy within "
        reason = f"{_label(current)} {failure}{limit_s:g} s (" + detail + ")"
        return SlotUpdate(slot, Phase.FAILED, reason=reason, cause=current.status.cause)
    if current.pinned_node_id is not None and not may_be_placed(current):
        # The new revision has failed only if it does not fit on any other node either.
        return SlotUpdate(slot, Phase.UNPLACED, recheck_at_ns=deadline_ns)
    # A new slot is busy unless the scheduler has found no node for it.
    is_busy = slot.was_ever_placed or not current.status.error
    changing = SlotUpdate(slot, Phase.IN_FLIGHT, is_busy=is_busy, recheck_at_ns=deadline_ns)
    preparing = SlotUpdate(slot, Phase.PREPARING, recheck_at_ns=deadline_ns)
    return preparing if is_held_back(snapshot, slot) else changing


def _awaiting_update(snapshot: Snapshot, slot: Slot, status: UpdateStatus) -> SlotUpdate:
    """Return the update state of a slot whose current task waits for its owners.

    The owners get their own deadlines first. After that, the slot fails only if the revision runs
    nowhere, since it may be the reason that its group cannot be placed.
    """
    current, owners = slot.current, snapshot.list_owners(slot.current)
    is_looping = any(owner.steady_after_ns for owner in owners)
    is_stalled = is_looping or any(not may_be_placed(owner) for owner in owners)
    since_ns = max(status.started_at_ns, 0 if is_looping else current.created_at_ns)
    timeout_ns = status.policy.healthy_deadline_ns
    for service in () if snapshot.membership is None else snapshot.membership.upstream:
        finished_at_ns = 0 if service.update is None else service.update.finished_at_ns
        is_changing = finished_at_ns is None or bool(service.holds)
        resumed_at_ns = max(finished_at_ns or 0, service.hold_ended_at_ns)
        since_ns = max(since_ns, snapshot.now_ns if is_changing else resumed_at_ns)
        timeout_ns += service.spec.task.run.start_bound_ns + service.spec.update.healthy_deadline_ns
    deadline_ns = snapshot.timeline.add(since_ns, timeout_ns)
    is_overdue = snapshot.now_ns >= deadline_ns
    if (is_stalled or is_overdue) and current.revision in snapshot.available_revisions:
        return SlotUpdate(slot, Phase.UNPLACED)
    if is_overdue:
        owner = next(task for task in reversed(owners) if not task.status.is_available)
        reason = f"{_label(current)} could not start because of {_label(owner)} ("
        return SlotUpdate(slot, Phase.FAILED, reason=reason + explain_status(owner.status) + ")")
    if not is_stalled and is_held_back(snapshot, slot):
        # The owner may be waiting for its own turn, and therefore for another of these slots.
        return SlotUpdate(slot, Phase.PREPARING, recheck_at_ns=deadline_ns)
    phase = Phase.UNPLACED if is_stalled else Phase.IN_FLIGHT
    return SlotUpdate(slot, phase, is_busy=not is_stalled, recheck_at_ns=deadline_ns)


def _needs_spare_device(snapshot: Snapshot, new: Task, status: UpdateStatus) -> bool:
    filters = dict(new.status.cause.details) if new.status.cause else {}
    if status.policy.order is not UpdateOrder.START_FIRST or "free devices" not in filters:
        return False
    return any(old.devices and old.is_wanted for old in snapshot.tasks_in_slot(new.slot))


def _await_capacity(snapshot: Snapshot, slot: Slot, phase: Phase, *, may_fit: bool) -> SlotUpdate:
    """Return `phase` for an unschedulable slot, once other slots have no capacity left to free.

    If it `may_fit` there, it is busy until the scheduler has reassigned what stopping tasks held.
    """
    free_at_ns = snapshot.all_stopped_at_ns
    if snapshot.last_finished_at_ns > slot.current.updated_at_ns:
        free_at_ns = max(free_at_ns, snapshot.last_finished_at_ns + SCHEDULING_NS)
    if may_fit and snapshot.now_ns < free_at_ns:
        return SlotUpdate(slot, Phase.IN_FLIGHT, is_busy=True, recheck_at_ns=free_at_ns)
    return SlotUpdate(slot, phase)


def is_held_back(snapshot: Snapshot, slot: Slot) -> bool:
    """Return whether the current task is waiting for the update to stop its predecessor.

    The predecessor, which has a different revision, keeps serving until the current task is ready
    and it is the slot's turn.
    """
    status, current = snapshot.service.update, slot.current
    if status is None or current.desired_state is not DesiredState.READY:
        return False
    takes_place = status.may_stop_first and current.start_at_ns == REPLACE_IN_PLACE_NS
    if not takes_place and effective_order(snapshot, status.policy) is not STOP_FIRST:
        return False
    return any(old.revision != current.revision for old in slot.predecessors)


def is_crowded(snapshot: Snapshot, slot: Slot) -> bool:
    """Return whether the current task can be scheduled only after its predecessor stops.

    Always False unless the update policy allows stop-first.
    """
    status, current = snapshot.service.update, slot.current
    return (
        status is not None
        and current.desired_state is DesiredState.RUNNING
        and current.node_id is None
        and bool(current.status.error)
        and any(is_live(old) and old.revision != current.revision for old in slot.predecessors)
        and (status.may_stop_first or effective_order(snapshot, status.policy) is STOP_FIRST)
        and can_place(snapshot, slot, current.revision)
    )


def _may_take_over(snapshot: Snapshot, slot: Slot) -> bool:
    """Return whether a held-back task may replace its predecessor now.

    That is the case if the task is ready, or if no predecessor is serving.
    """
    current = slot.current
    is_ready = snapshot.can_start(current) and (
        current.start_at_ns is None or current.start_at_ns <= snapshot.now_ns
    )
    return is_held_back(snapshot, slot) and (
        not slot.is_serving or (is_ready and not snapshot.awaits_predecessor())
    )


def _is_first_start(slot: Slot) -> bool:
    """Return whether the current task is the slot's first start attempt for this revision.

    That is the case if all earlier attempts were rejected during preparation.
    """
    current = slot.current
    is_starting = current.healthy_at_ns is None and not current.is_terminal
    return is_starting and all(
        task.status.state is TaskState.REJECTED for task in slot.chain if task is not current
    )


def is_kept_until_proven(snapshot: Snapshot, slot: Slot, old: Task) -> bool:
    """Return whether a predecessor must keep running until the new revision has proven healthy.

    This applies only to tasks without a health check. Otherwise, passing the check is sufficient.
    """
    status = snapshot.service.update
    return (
        status is not None
        and status.is_unproven
        and not snapshot.has_health_test
        and slot.current.revision == snapshot.service.task_revision != old.revision
        # If the current task must move, it already has a successor.
        and snapshot.eviction_reason(slot.current) is None
    )


def can_place(snapshot: Snapshot, slot: Slot, revision: int) -> bool:
    """Return whether a revision is scheduled in the slot or would fit on its last node."""
    if slot.current.node_id is not None and slot.current.revision == revision:
        return True
    last = next((task.node_id for task in reversed(slot.tasks) if task.node_id), None)
    # A dependent may never have run next to its current owners.
    owners = snapshot.list_owners(slot.current)
    node_id = slot.current.pinned_node_id or (owners[0].node_id if owners else last)
    return node_id is not None and snapshot.has_capacity(
        node_id, replace(slot.current, revision=revision)
    )


def _is_unplaceable(snapshot: Snapshot, slot: Slot) -> bool:
    """Return whether the current task is unschedulable for reasons unrelated to its revision.

    This is the case if the previously scheduled revision would not fit either. It is also the case
    for a pinned slot if its node is lost, or is full while other nodes have capacity.
    """
    current, revision = slot.current, slot.current.revision
    is_cut_off = snapshot.loss_reason(current) or snapshot.find_engine_outage(current)
    if current.pinned_node_id is not None and is_cut_off:
        return True
    if may_be_placed(current):
        return False
    if current.pinned_node_id is not None and revision in snapshot.placed_revisions:
        return True
    placed = [task.revision for task in slot.tasks if task.revision != revision and task.node_id]
    previous_revision = placed[-1] if placed else snapshot.base_task_revision or revision
    return not any(can_place(snapshot, slot, number) for number in (revision, previous_revision))


def may_be_placed(task: Task) -> bool:
    """Return whether a task has a node, or the scheduler has not tried to place it yet."""
    return task.node_id is not None or not task.status.error


def last_rejected_task(slot: Slot) -> Task | None:
    """Return the latest task in a pinned slot that the node failed to prepare.

    Return None if the slot is not pinned, or if the node has started another task of the same
    revision.
    """
    target_tasks = [task for task in slot.tasks if task.revision == slot.target]
    rejected = [task for task in target_tasks if task.status.state is TaskState.REJECTED]
    started = (TaskState.RUNNING, TaskState.COMPLETE, TaskState.FAILED)
    if slot.current.pinned_node_id is None or any(
        task.status.state in started for task in target_tasks
    ):
        return None
    return rejected[-1] if rejected else None


def _is_from_earlier_update(slot: Slot, status: UpdateStatus) -> bool:
    """Return whether the current task failed or terminated before this update started.

    An earlier update may have used the same revision, and each update gets a fresh attempt.
    """
    current = slot.current
    if not is_given_up(current) or current.created_at_ns >= status.started_at_ns:
        return False
    return current is not slot.tasks[-1] or current.status.state in FAILURES


def _is_untouched(snapshot: Snapshot, slot: Slot, status: UpdateStatus) -> bool:
    """Return whether a rollback can skip a slot because it still runs the restored revision."""
    if status.state is not UpdateState.ROLLBACK_STARTED:
        return False
    current = slot.current
    if current.created_at_ns < status.started_at_ns:
        # It may be left from an earlier attempt, and have yet to replace another revision's task.
        return current.healthy_at_ns is not None or not any(
            task.revision != current.revision
            for task in slot.tasks
            if task.created_at_ns < current.created_at_ns and is_running(task)
        )
    # The current task may continue a chain of replacements that started before the rollback. The
    # chain does not count if it had already terminated by then, or if it ran alongside a task of
    # another revision.
    tasks = _with_former(snapshot, slot)
    alive = {task.id: task for task in tasks if _was_alive(task, status.started_at_ns)}
    follows_one = any(task.id in alive for task in slot.chain)
    return follows_one and all(task.revision == slot.current.revision for task in alive.values())


def _with_former(snapshot: Snapshot, slot: Slot) -> tuple[Task, ...]:
    """Return a slot's tasks, and the stopped tasks from before a dependent got its owner."""
    membership, tasks = snapshot.membership, snapshot.tasks_in_slot(slot.number)
    return *slot.tasks, *(() if membership is None else membership.list_former(tasks))


def _was_alive(task: Task, at_ns: int) -> bool:
    # A task that was stopped before it was placed has no finish time.
    has_ended = task.is_terminal and (task.finished_at_ns or task.updated_at_ns) < at_ns
    return task.created_at_ns < at_ns and not has_ended


def _healthy_update(
    snapshot: Snapshot, slot: Slot, since_ns: int, delay_ns: int, monitor_ns: int
) -> SlotUpdate:
    """Return the state of a slot that has been healthy since `since_ns`.

    The slot is monitored for `monitor_ns`. It is busy for `delay_ns`, and while its old task waits
    for a safe-to-stop check.
    """
    free_at_ns = snapshot.timeline.add(since_ns, delay_ns)
    stable_at_ns = snapshot.timeline.add(since_ns, monitor_ns)
    return SlotUpdate(
        slot,
        Phase.DONE,
        is_busy=snapshot.now_ns < free_at_ns
        or any(map(snapshot.find_check_revision, slot.predecessors)),
        is_monitored=snapshot.now_ns < stable_at_ns,
        recheck_at_ns=min(
            (at for at in (free_at_ns, stable_at_ns) if at > snapshot.now_ns), default=None
        ),
    )


def _find_failed_task(snapshot: Snapshot, slot: Slot, status: UpdateStatus) -> Task | None:
    """Return the task, of the service or of a dependent, that fails the update in a slot."""
    for task in (task for task in slot.tasks if task.revision == slot.target):
        has_exited = _exited_early(snapshot, task, status) or _completed_before_takeover(slot, task)
        if has_exited and (task.finished_at_ns or snapshot.now_ns) >= status.started_at_ns:
            return task
        if failed := _find_failed_dependent(snapshot, task, status):
            return failed
    current = slot.current
    return current if is_given_up(current) and current.status.state in FAILURES else None


def _completed_before_takeover(slot: Slot, task: Task) -> bool:
    """Return whether a task exited with code 0 before it took over from a running task."""
    return task.status.state is TaskState.COMPLETE and any(
        old.revision != task.revision and old.created_at_ns < task.created_at_ns and is_running(old)
        for old in slot.tasks
    )


def _list_judged_dependents(
    snapshot: Snapshot, owner: Task, status: UpdateStatus
) -> list[tuple[Snapshot, Task]]:
    """Return the dependents of a task that must work for its update to succeed."""
    return [
        (member, task)
        for member, task in snapshot.list_dependents(owner)
        if all(
            row.service_name not in status.failing_dependents
            for row in (task, *member.list_owners(task))
        )
    ]


def _find_failed_dependent(snapshot: Snapshot, owner: Task, status: UpdateStatus) -> Task | None:
    """Return a dependent that exited early in an instance that this update has created."""
    if owner.created_at_ns < status.started_at_ns or not is_progressing(owner):
        return None
    for member, task in _list_judged_dependents(snapshot, owner, status):
        update, target = member.service.update, member.service.task_revision
        is_rolled_back = update is not None and update.state.is_rollback and task.revision != target
        if _exited_early(member, task, status) and not is_rolled_back:
            return task
    return None


def _exited_early(snapshot: Snapshot, task: Task, status: UpdateStatus) -> bool:
    """Return whether a task exited before becoming healthy, or within the monitor period.

    A task that has become unhealthy counts too. It will exit soon, but possibly after the monitor
    period.
    """
    has_exited = task.status.state in EXITS and not is_done(snapshot, task)
    is_down = task.is_wanted and task.status.state is TaskState.RUNNING and not is_running(task)
    if not has_exited and not (is_down and task.unhealthy_at_ns is not None):
        return False
    failed_at_ns = task.unhealthy_at_ns or task.finished_at_ns
    if task.healthy_at_ns is None or failed_at_ns is None:
        return True
    return failed_at_ns < snapshot.timeline.add(task.healthy_at_ns, status.policy.monitor_ns)


def _deadline_ns(snapshot: Snapshot, slot: Slot, status: UpdateStatus) -> int:
    """Return the deadline for a slot to become healthy before it counts as failed.

    The timeout starts when this update first changed the slot, but not before the old task has
    stopped, and it starts again after each wait that is not the fault of the revision.
    """
    current, stop_ns = slot.current, 0
    since_ns = max(status.started_at_ns, _unavailable_since_ns(slot, status))
    since_ns = max(since_ns, *_list_waits_ns(snapshot, slot), _budget_wait_ns(snapshot, slot))
    is_waiting = current.node_id is not None and is_held_back(snapshot, slot)
    # `slot` lacks the removed tasks, and those of other instances.
    stopped = (task for task in snapshot.tasks_in_slot(slot.number) if not task.is_wanted)
    for task in (*slot.tasks, *stopped):
        if task.revision != current.revision or task.desired_state is DesiredState.REMOVE:
            since_ns = max(since_ns, task.finished_at_ns or 0)
        # Allow as much time for preparation as if the predecessor were stopping concurrently.
        is_retained = is_waiting and task.is_wanted and task is not current
        if is_retained or snapshot.is_stopping(task):
            since_ns = max(since_ns, task.updated_at_ns)
            stop_ns = max(stop_ns, snapshot.stop_bound_ns(task))
    start_ns = snapshot.start_bound_ns(current) + status.policy.healthy_deadline_ns
    return snapshot.timeline.add(since_ns, stop_ns + start_ns)


def _unavailable_since_ns(slot: Slot, status: UpdateStatus) -> int:
    """Return when a slot's current task stopped being available, or when its attempts began."""
    task = slot.current
    if task.healthy_at_ns is None:
        attempts = itertools.takewhile(lambda t: t.healthy_at_ns is None, reversed(slot.chain))
        # Ignore attempts from before the update was resumed, since it reached the slot later.
        created = (t.created_at_ns for t in attempts if t.created_at_ns >= status.started_at_ns)
        return min(created, default=0)
    unready_at_ns = 0 if task.status.is_ready else task.ready_changed_at_ns
    if task.instance is not None and task.instance.awaited:
        unready_at_ns = max(unready_at_ns, task.healthy_at_ns, task.instance.changed_at_ns)
    return task.unhealthy_at_ns or task.finished_at_ns or unready_at_ns or task.updated_at_ns


def _list_waits_ns(snapshot: Snapshot, slot: Slot) -> Iterator[int]:
    """Yield until when a slot has waited for holds, its group, its nodes and the pacing."""
    current, members = slot.current, (snapshot, *snapshot.dependents.values())
    yield from (member.service.hold_ended_at_ns for member in members)
    yield from (owner.healthy_at_ns or 0 for owner in snapshot.list_owners(current))
    # An earlier owner that has crashed may have left dependents that are still stopping.
    for member in snapshot.dependents.values() if current.healthy_at_ns is not None else ():
        for old in member.tasks_in_slot(slot.number):
            if old.created_at_ns < current.created_at_ns and not old.is_wanted:
                stopped_by_ns = min(snapshot.now_ns, old.updated_at_ns + member.stop_bound_ns(old))
                yield stopped_by_ns if member.is_stopping(old) else old.finished_at_ns or 0
    needs_report = current.healthy_at_ns is None or current.status.is_health_unknown
    if needs_report:
        nodes = (snapshot.nodes.get(task.node_id) for task in slot.chain if task.node_id)
        yield from (node.unresponsive_until_ns for node in nodes if node)
    if current.awaits_pacing or (needs_report and snapshot.is_delayed_by_node(current)):
        yield snapshot.now_ns


def _budget_wait_ns(snapshot: Snapshot, slot: Slot) -> int:
    """Return until when a slot may have waited because of a disruption budget, or 0.

    The wait ends when a lost or drained node changes, or a restart or move stops a healthy task.
    """
    stopped = (t for t in slot.tasks if t.status.state is TaskState.SHUTDOWN and t.healthy_at_ns)
    ends = *map(snapshot.node_changed_at_ns, slot.tasks), *(t.finished_at_ns or 0 for t in stopped)
    return max(ends) if snapshot.budget() else 0


def _label(task: Task) -> str:
    return f"task {task.name} ({task.id[:12]})"
