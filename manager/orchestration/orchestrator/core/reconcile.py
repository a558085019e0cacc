"""Keeps the slots of a replicated or global service running.

The orchestrator calls `reconcile` whenever the service, one of its tasks, or one of their nodes
changes. Each pass:

1. Removes surplus slots and creates missing slots (`desired_slots`).
2. Takes the next step of an update or rollback (`rollout`).
3. Restarts, moves or replaces tasks in all other slots.
4. Defers the stops that would exceed the disruption budget, or that have yet to pass their
   safe-to-stop check (`disruptions`).

During a canary or blue-green release, these steps run once for each revision (`canary`). For a
dependent, they apply within each instance of its group (`following`).

No state is kept between passes. Step 3 depends on the slot's current task (see `slots`):

- A running task is left alone, unless its node is lost or it must be evicted.
- A terminated task is replaced according to the restart policy. Eviction does not count as an
  attempt.
- A task that exited and is no longer desired has exhausted the restart policy. It is not replaced
  until the spec changes.

If a task's node is lost, the task is replaced immediately, or in its turn after a mass loss
(`pacing`), but remains desired until its successor is healthy. If the node recovers first, the task
is kept and the successor is stopped. A task that is evicted from a healthy node (drained, or no
longer eligible) also runs until its successor is healthy. Only on a drained node is it stopped
without a successor, after a deadline. A task that forbids overlap (`Snapshot.forbids_overlap`)
stops as soon as its successor is prepared.

A replacement waits with desired state READY until its predecessor has stopped and the restart delay
has elapsed. Unless the predecessor forbids overlap, the wait has a timeout, so that an unresponsive
node cannot block the slot.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Collection, Iterable, Mapping

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.rows.objects import Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import ServiceMode, UpdateOrder
from skep.manager.database.store.core.command import COMMAND_CHANGES_LIMIT
from skep.manager.orchestration.orchestrator.core import following
from skep.manager.orchestration.orchestrator.core.canary import (
    Track,
    advance_canary,
    split_tracks,
    stop_retired,
)
from skep.manager.orchestration.orchestrator.core.desired_slots import (
    DesiredSlots,
    desired_slots,
    revision_for_new_slots,
)
from skep.manager.orchestration.orchestrator.core.disruptions import enforce_budget
from skep.manager.orchestration.orchestrator.core.eviction import (
    awaits_listener,
    build_successor,
    cancel_move,
    is_moving,
    move_deadline_ns,
    move_slot,
    replace_lost,
)
from skep.manager.orchestration.orchestrator.core.holds import stop_held_slots
from skep.manager.orchestration.orchestrator.core.membership import Membership
from skep.manager.orchestration.orchestrator.core.plan import Decision, Plan
from skep.manager.orchestration.orchestrator.core.progress import (
    effective_order,
    is_held_back,
    is_kept_until_proven,
)
from skep.manager.orchestration.orchestrator.core.restart import (
    OTHER_SERVICE_RECHECK_NS,
    continue_restart,
    mark_steady_when_due,
    may_restart,
    next_start_at_ns,
    start_when_due,
)
from skep.manager.orchestration.orchestrator.core.rollout import (
    PLACEMENT_RECHECK_NS,
    UpdateStep,
    advance_update,
    give_up_update,
)
from skep.manager.orchestration.orchestrator.core.slots import (
    Slot,
    is_done,
    is_live,
    is_progressing,
    is_up_to_date,
    slots_of,
    supersedes,
)
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot
from skep.manager.orchestration.services.demand import awaits_wake

# At most this many fit into one transaction. The next pass creates the rest.
CREATED_LIMIT = COMMAND_CHANGES_LIMIT
_COMPLETED = (UpdateState.COMPLETED, UpdateState.ROLLBACK_COMPLETED)

# A change to a volume does not trigger a pass.
RECHECK_NS = SECOND_NS


def reconcile(snapshot: Snapshot) -> Plan:
    """Compute the next changes for a service.

    Any change takes precedence over the provisional tasks, and first removes them.
    """
    plan = keep_diverged_tasks(snapshot, _reconcile(snapshot))
    if snapshot.provisional and not plan.is_empty:
        plan = Plan()
        for task in snapshot.provisional:
            plan.decide().stop(task, "the service is changing")
    if snapshot.membership is not None:
        following.stop_dependents(snapshot.membership, plan)
    return plan


def _reconcile(snapshot: Snapshot) -> Plan:
    plan = Plan(budget_wait="" if snapshot.service.budget_wait else None)
    if snapshot.service.is_removing:
        for task in snapshot.tasks:
            if task.desired_state is not DesiredState.REMOVE:
                plan.decide().stop(task, "service removed", remove=True)
        return plan
    if snapshot.service.queued_at_ns is not None:
        return _wait_for_turn(snapshot, snapshot.service.queued_at_ns)
    if snapshot.service.is_stopped:
        for task in snapshot.tasks:
            if task.is_wanted:
                plan.decide().stop(task, "service stopped")
        return plan
    if stop_retired(snapshot, plan) or awaits_wake(snapshot.service):
        return plan
    return _reconcile_running(snapshot, plan)


def _reconcile_running(snapshot: Snapshot, plan: Plan) -> Plan:
    if (membership := snapshot.membership) is not None:
        if following.stop_ownerless(snapshot, membership, plan):
            return plan
        if membership.owner_name:
            return _reconcile_dependent(snapshot, membership, plan)
    canary = snapshot.service.canary
    if canary is not None and canary.phase.keeps_stable:
        return _reconcile_canary(snapshot, *split_tracks(snapshot, canary), plan)
    slots = slots_of(snapshot.tasks, snapshot.service.task_revision)
    return _reconcile_track(Track(snapshot, slots, desired_slots(snapshot, slots)), plan)


def _reconcile_canary(snapshot: Snapshot, stable: Track, canary: Track, plan: Plan) -> Plan:
    """Reconcile both revisions of a release. Only the stable one has a disruption budget."""
    advance_canary(snapshot, canary, plan)
    if not plan.has_failed:
        unlimited = dataclasses.replace(canary.snapshot, budget=lambda: None)
        _reconcile_track(stable, plan)
        _reconcile_track(dataclasses.replace(canary, snapshot=unlimited), plan)
        plan.is_settled = False
    return plan


def _reconcile_dependent(snapshot: Snapshot, membership: Membership, plan: Plan) -> Plan:
    """Reconcile a dependent in each instance. Only the primary instances take part in updates."""
    slots = slots_of(snapshot.tasks, snapshot.service.task_revision)
    snapshot = _remove_surplus(snapshot, slots, desired_slots(snapshot, slots), plan)
    if any(number in snapshot.surplus for number in membership.instances):
        return plan  # The next pass fills these slots again.
    tracks = following.split_instances(snapshot, membership)
    primary, *others = following.follow_owners(snapshot, membership, tracks, plan)
    for track in others:
        held = stop_held_slots(track.snapshot, track.slots, plan)
        for slot in track.slots.values():
            if slot.number not in held:
                _reconcile_slot(track.snapshot, slot, plan, 0)
    is_expected = membership.root_slots or (
        snapshot.spec.mode.is_counted and snapshot.spec.replicas
    )
    if is_expected and not primary.slots and not plan.decisions:
        # An update must not complete without having run anywhere.
        return _await_owners(snapshot, membership, membership.root_slots, plan)
    plan = _reconcile_track(primary, plan)
    plan.is_settled = plan.is_settled and not others
    is_completed = plan.update is not None and plan.update.state in _COMPLETED
    if is_completed and (unreached := following.list_unreached_slots(snapshot, membership)):
        plan.update = None
        return _await_owners(snapshot, membership, unreached, plan)
    return plan


def _await_owners(
    snapshot: Snapshot, membership: Membership, slots: Collection[int], plan: Plan
) -> Plan:
    """Keep a dependent's update open for some slots, unless an owner is not going to run there."""
    status = snapshot.service.update
    if status is None or not status.state.is_active:
        return plan
    if (owner := following.find_idle_owner(snapshot, membership, slots)) is None:
        # Changes to the stack's update do not trigger a pass.
        plan.recheck(snapshot.now_ns + PLACEMENT_RECHECK_NS)
        return plan
    problem = "is stopped" if owner.is_stopped else "has exited and is not restarted"
    reason = f"no owner: {owner.name} {problem}; to start it: skep restart service/{owner.name}"
    plan.update = give_up_update(snapshot, status, slots, reason)
    return plan


def _reconcile_track(track: Track, plan: Plan) -> Plan:
    snapshot, slots, desired = track.snapshot, track.slots, track.desired
    retained = desired.retained
    snapshot = _remove_surplus(snapshot, slots, desired, plan)
    _create_missing(snapshot, desired, plan)
    step = (
        UpdateStep(stop_held_slots(snapshot, retained, plan))
        if snapshot.is_held
        else advance_update(snapshot, retained, desired.count, plan)
    )
    if plan.has_failed:
        # The release may restore another spec, so do not start anything for the current one.
        return Plan(update=plan.update)
    # Most slots need no action.
    unconverged = [slot for slot in retained.values() if not _is_converged(snapshot, slot)]
    moving = sum(1 for slot in unconverged if is_moving(snapshot, slot))
    for slot in unconverged:
        if slot.number not in step.handled:
            moving += _reconcile_slot(snapshot, slot, plan, moving)
    blocked = enforce_budget(snapshot, retained, plan)
    is_outdated = any(task.revision != snapshot.service.task_revision for task in blocked)
    if step.completed is not None and not plan.decisions and not is_outdated:
        # Don't complete the update while decisions remain. They may not all fit into this pass, and
        # a slot left over from them would get a task of the old revision.
        plan.update = step.completed
    plan.is_settled = _is_settled(snapshot, retained, unconverged, plan)
    return plan


def _wait_for_turn(snapshot: Snapshot, queued_at_ns: int) -> Plan:
    """Delay a stop, start or restart until it is the service's turn, or the deadline has passed."""
    due_ns = snapshot.timeline.add(queued_at_ns, snapshot.spec.update.healthy_deadline_ns)
    is_overdue = snapshot.now_ns >= due_ns
    if is_overdue or not snapshot.queue_blocker():
        # Act in the same transaction. Until then, stopped tasks look like slots that gave up.
        service = replace(snapshot.service, queued_at_ns=None)
        plan = _reconcile(dataclasses.replace(snapshot, service=service))
        plan.is_dequeued, plan.is_settled = True, False
        return plan
    return Plan(recheck_at_ns=snapshot.now_ns + OTHER_SERVICE_RECHECK_NS)


def _is_converged(snapshot: Snapshot, slot: Slot) -> bool:
    """Return whether a slot has exactly one task, and that task is up to date and healthy."""
    return len(slot.tasks) == 1 and is_up_to_date(snapshot, slot.tasks[0])


def _is_settled(
    snapshot: Snapshot, retained: Mapping[int, Slot], unconverged: Iterable[Slot], plan: Plan
) -> bool:
    """Return whether routine task status changes can be ignored after this plan is written.

    This requires that no task is waiting for another task or for an update, and that the plan only
    creates initial tasks that can start immediately. `unconverged` lists the retained slots that
    have not converged.
    """
    if plan.update is not None or plan.recheck_at_ns is not None or snapshot.is_held:
        return False
    for decision in plan.decisions:
        if decision.updated:
            return False
        if any(task.slot in retained or not is_progressing(task) for task in decision.created):
            return False
    if snapshot.spec.mode is ServiceMode.GLOBAL and any(
        task.is_wanted and task.node_id is None and task.status.error
        for member in snapshot.dependents.values()
        for task in member.tasks
    ):
        return False  # The slot is removed once the dependent runs on another node.
    status = snapshot.service.update
    is_changing = status is not None and (status.state.is_active or status.state.is_paused)
    max_per_node = snapshot.spec.task.placement.max_replicas_per_node
    return (
        not is_changing
        and max_per_node is None
        and all(slot.needs_no_action for slot in unconverged)
    )


# ------------------------------------------------------------------------ slot membership


def _remove_surplus(
    snapshot: Snapshot, slots: Mapping[int, Slot], desired: DesiredSlots, plan: Plan
) -> Snapshot:
    """Remove the slots that the service shouldn't have, and return a snapshot that lists them."""
    for number, reason in desired.surplus.items():
        for task in slots[number].tasks:
            # Make a separate decision for each task, oldest first. If they do not all fit into the
            # transaction, the slot keeps its latest task until the next pass.
            plan.decide().stop(task, reason, remove=True)
    return dataclasses.replace(snapshot, surplus=desired.surplus) if desired.surplus else snapshot


def _create_missing(snapshot: Snapshot, desired: DesiredSlots, plan: Plan) -> None:
    """Create the first task of each missing slot."""
    for number, node_id in itertools.islice(desired.missing.items(), CREATED_LIMIT):
        new = snapshot.new_task(number, revision_for_new_slots(snapshot), node_id)
        if any(map(snapshot.must_await_exit, snapshot.blockers(new))):
            new = replace(new, desired_state=DesiredState.READY)
        plan.decide().create(new, "slot is empty")


# ------------------------------------------------------------------------------ one slot


def _reconcile_slot(snapshot: Snapshot, slot: Slot, plan: Plan, moving: int) -> int:
    """Take the first applicable step for one slot, leaving any others to the next pass.

    `moving` is the number of slots that are already moving to another node. Return 1 if this slot
    starts moving, or 0 otherwise.
    """
    if continue_restart(snapshot, slot, plan) or cancel_move(snapshot, slot, plan):
        return 0
    current = slot.current
    status = snapshot.service.update
    if is_held_back(snapshot, slot) and status is not None and status.state.is_paused:
        # The update is paused, so the slot keeps its serving task.
        plan.decide().stop(current, "the update is paused")
        return 0
    if _stop_predecessors(snapshot, slot, plan):
        return 0
    if current.is_terminal:
        _replace_terminated(snapshot, slot, plan)
        return 0
    if not current.is_wanted:
        # The current task is stopping and its replacement is gone, so create another one.
        plan.decide().create(build_successor(snapshot, slot), "predecessor is stopping")
        return 0
    loss = snapshot.loss_reason(current)
    if loss is not None:
        replace_lost(snapshot, slot, loss, plan)
        return 0
    reason = snapshot.eviction_reason(current)
    if reason is not None:
        return move_slot(snapshot, slot, reason, plan, moving)
    if current.desired_state is DesiredState.READY and not is_held_back(snapshot, slot):
        if not snapshot.is_deferred(current):
            start_when_due(snapshot, current, snapshot.blockers(current), plan)
    elif current.steady_after_ns and is_live(current) and current.status.is_available:
        mark_steady_when_due(current, snapshot.now_ns, plan)
    return 0


def _stop_predecessors(snapshot: Snapshot, slot: Slot, plan: Plan) -> bool:
    """Stop predecessors once the current task is healthy, or if they cannot keep running.

    Return whether any task was marked to stop. If so, later passes start nothing in the slot until
    that task has stopped.
    """
    current, is_changed = slot.current, False
    for old in slot.predecessors:
        is_succeeded = supersedes(current, old) and snapshot.loss_reason(current) is None
        if is_succeeded and not is_kept_until_proven(snapshot, slot, old):
            reason = "its successor is healthy"
        elif old.is_terminal:
            reason = f"terminated: {old.status.state.value}"
        elif (loss := snapshot.loss_reason(old)) is not None:
            if current.revision == old.revision or _is_start_first(snapshot):
                if old.lost_at_ns is None:
                    plan.decide().mark_lost(old, snapshot.now_ns, loss)
                continue
            reason = loss
        elif (misplaced := snapshot.eviction_reason(old)) is not None:
            if current.revision != old.revision and not _is_late_update(snapshot, slot):
                # To move, the old task needs a successor of the same revision. During an update,
                # wait for the outcome. Afterward, drop a replacement that never became healthy.
                status = snapshot.service.update
                if status is None or not status.state.is_active:
                    plan.decide().stop(current, "its predecessor must move")
                    return True
                continue
            must_stop = _early_stop_reason(snapshot, slot, old, plan)
            if not must_stop:
                continue
            reason = f"{misplaced}, and {must_stop}"
        else:
            continue
        plan.decide().stop(old, reason)
        is_changed = True
    return is_changed


def _early_stop_reason(snapshot: Snapshot, slot: Slot, old: Task, plan: Plan) -> str:
    """Return why an evicted task must stop before its successor is healthy, or "" to keep it."""
    if snapshot.forbids_overlap(old) and snapshot.can_start(slot.current):
        return "its successor is ready"
    if not snapshot.is_draining(old):
        # An incorrect constraint may match no nodes, and must not take down the whole service.
        return ""
    if snapshot.is_held_on_drained_node(old):
        # No successor can start elsewhere, so waiting would only delay the operator.
        return "its data cannot move"
    reboot = snapshot.nodes[old.node_id or NodeId("")].reboot
    if reboot and reboot.may_stop_tasks and not slot.current.node_id and slot.current.status.error:
        return "no other node can run it during the reboot"
    deadline_ns = move_deadline_ns(snapshot, slot, old)
    if snapshot.now_ns < deadline_ns:
        plan.recheck(deadline_ns)
        return ""
    return "" if awaits_listener(snapshot, slot, old) else "no successor became healthy in time"


def _is_late_update(snapshot: Snapshot, slot: Slot) -> bool:
    """Return whether the current task is a delayed update of a slot that was unschedulable.

    In that case, updating the slot also moves it to another node.
    """
    status, current = snapshot.service.update, slot.current
    return (
        status is not None
        and not status.state.is_paused
        and current.revision == snapshot.service.task_revision
        and slot.number not in status.failed_slots
        and (current.node_id is None or not status.state.is_active)
    )


def _is_start_first(snapshot: Snapshot) -> bool:
    status = snapshot.service.update
    policy = snapshot.spec.update if status is None else status.policy
    return effective_order(snapshot, policy) is UpdateOrder.START_FIRST


def _replace_terminated(snapshot: Snapshot, slot: Slot, plan: Plan) -> None:
    """Replace a terminated task, unless the restart policy is exhausted."""
    old = slot.current
    new = _replacement(snapshot, slot)
    if not old.is_wanted and new is None:
        return
    is_restart = new is not None and new.attempt > old.attempt
    if is_restart and old.start_at_ns is not None and snapshot.now_ns < old.start_at_ns:
        # The task failed during preparation, before its restart delay had elapsed.
        plan.recheck(old.start_at_ns)
        return
    decision = plan.decide()
    decision.stop(old, f"terminated: {old.status.state.value}")
    if new is None:
        decision.notes.append(f"task={old.id} slot={old.name} why=restart policy exhausted")
        return
    reason = f"restart, attempt {new.attempt}" if new.attempt > old.attempt else "not a failure"
    decision.create(new, reason)


def _replacement(snapshot: Snapshot, slot: Slot) -> Task | None:
    """Build the replacement for a terminated task, or return None if the policy is exhausted."""
    old, policy = slot.current, snapshot.spec.task.restart
    if old.is_done and is_done(snapshot, old):
        return None
    must_leave = snapshot.loss_reason(old) is not None or snapshot.eviction_reason(old) is not None
    if old.status.state is TaskState.ORPHANED or (old.is_wanted and must_leave):
        return build_successor(snapshot, slot, attempt=old.attempt)
    if old.status.state is TaskState.SHUTDOWN:
        # The task was stopped externally, which may happen again, so apply the restart delay.
        start_at_ns = (
            next_start_at_ns(policy, slot.chain, snapshot.now_ns) if old.is_wanted else None
        )
        return build_successor(snapshot, slot, attempt=old.attempt, start_at_ns=start_at_ns)
    # A power cut is not a failure of the task, whether or not its node was declared lost.
    is_attempt = not (old.is_wanted and old.status.is_exit_unobserved)
    limited = policy if is_attempt else replace(policy, max_attempts=0)
    if not may_restart(limited, slot.chain, snapshot.now_ns):
        return None
    at_ns = next_start_at_ns(policy, slot.chain, snapshot.now_ns)
    return build_successor(snapshot, slot, attempt=old.attempt + is_attempt, start_at_ns=at_ns)


def keep_diverged_tasks(snapshot: Snapshot, plan: Plan) -> Plan:
    """Drop the decisions that would stop a task that must keep running, and return the plan.

    Every plan passes through this function, so it does not matter why a task would be stopped.
    A dropped decision is made again in a later pass, once an administrator has decided.
    """
    if not any(decision.updated for decision in plan.decisions):
        return plan
    tasks = {task.id: task for task in snapshot.tasks}

    def must_keep(task: Task) -> bool:
        dependents = () if task.is_terminal else snapshot.list_dependents(task)
        return snapshot.must_keep(task) or any(member.must_keep(t) for member, t in dependents)

    def is_allowed(decision: Decision) -> bool:
        stopped = (new for new in decision.updated.values() if not new.is_wanted)
        return not any(new.id in tasks and must_keep(tasks[new.id]) for new in stopped)

    allowed = list(filter(is_allowed, plan.decisions))
    if len(allowed) < len(plan.decisions):
        plan.decisions, plan.is_settled = allowed, False
        plan.recheck(snapshot.now_ns + RECHECK_NS)
    return plan
