"""Rolling updates and rollbacks.

Tasks are replaced a few slots at a time until all slots have the target revision. `reconcile` calls
`advance_update` in every pass over a service, after determining the service's slots and before
restarting or moving individual tasks. Each call:

1. Determines the progress of each slot (`progress`).
2. Records failed slots, and pauses if there are too many.
3. Records whether the new revision has proven healthy.
4. Updates as many additional slots as the policy allows.
5. Returns the final status once every slot is updated.

All of this is derived from the tasks. The service's update status stores only what cannot be
derived, such as which slots failed.

While an update is in progress or paused, slots that it has not reached keep their revision even if
their task is replaced for another reason. An unproven revision is therefore never rolled out faster
than the policy allows.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from skep.domain.base import SECOND_NS, replace
from skep.domain.members import find_leader
from skep.domain.rows.objects import Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.domain.spec.service import FailureAction, UpdateOrder, UpdatePolicy
from skep.domain.tasktext import Text, join_text
from skep.manager.orchestration.orchestrator.core.disruptions import (
    RECHECK_NS,
    Ledger,
    find_blocked_slots,
)
from skep.manager.orchestration.orchestrator.core.following import find_busy_slots
from skep.manager.orchestration.orchestrator.core.plan import Plan
from skep.manager.orchestration.orchestrator.core.progress import (
    HELD_BACK,
    REPLACE_IN_PLACE_NS,
    Phase,
    SlotUpdate,
    effective_order,
    is_crowded,
    is_held_back,
    last_rejected_task,
    slot_update,
)
from skep.manager.orchestration.orchestrator.core.restart import OTHER_SERVICE_RECHECK_NS
from skep.manager.orchestration.orchestrator.core.slots import (
    Slot,
    is_given_up,
    is_live,
    may_get_traffic,
    may_serve,
)
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot

# Maximum number of slots named in a message. The status lists all of them.
NAMED_LIMIT = 5
# How often to re-check whether a slot can be placed.
PLACEMENT_RECHECK_NS = 10 * SECOND_NS
_UNFINISHED = (Phase.OUTDATED, Phase.CROWDED, *HELD_BACK, Phase.IN_FLIGHT)
_EXITED = (TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED)


@dataclass(frozen=True)
class UpdateStep:
    """The result of advancing an update by one pass."""

    handled: frozenset[int] = frozenset()
    """Slots that must not be changed again in this pass."""
    completed: UpdateStatus | None = None
    """Final status of the update, to be written if the pass changes nothing else."""


def advance_update(
    snapshot: Snapshot, slots: Mapping[int, Slot], count: int, plan: Plan
) -> UpdateStep:
    """Take the next step of the service's update or rollback.

    `count` is the desired number of slots. After the update completes, slots that could not be
    placed are still updated once there is capacity.
    """
    status = snapshot.service.update
    if status is None or status.state.is_paused:
        return UpdateStep()
    if not status.state.is_active:
        return _update_late_slots(snapshot, status, slots, plan)
    updates = [slot_update(snapshot, slot, status) for slot in slots.values()]
    is_pending = status.state.is_rollback and any(u.phase is Phase.OUTDATED for u in updates)
    if is_pending and snapshot.awaits_restored_dependency():
        return _await_dependency(snapshot, updates, plan)
    status = _with_failures(snapshot, status, updates)
    if _has_failed(status, updates, count):
        plan.update = _handle_failure(snapshot, status, updates)
        return UpdateStep()
    status = _with_proof(snapshot, status, updates)
    created = count - len(slots)
    changed = _update_next_slots(snapshot, status, updates, plan, created)
    for update in updates:
        if update.recheck_at_ns is not None and update.recheck_at_ns > snapshot.now_ns:
            plan.recheck(update.recheck_at_ns)
    if status != snapshot.service.update:
        plan.update = status
    is_complete = not changed and _is_complete(snapshot, updates, count)
    waiting = {
        update.slot.number
        for update in updates
        if update.phase is Phase.OUTDATED and is_given_up(update.slot.current)
    }
    handled = frozenset(changed | waiting)
    return UpdateStep(handled, _completed_status(snapshot, status) if is_complete else None)


def _await_dependency(snapshot: Snapshot, updates: list[SlotUpdate], plan: Plan) -> UpdateStep:
    """Start no task in outdated slots. Tasks of the restored revision that still run are kept."""
    plan.recheck(snapshot.now_ns + OTHER_SERVICE_RECHECK_NS)
    outdated = (update.slot for update in updates if update.phase is Phase.OUTDATED)
    down = {slot.number for slot in outdated if not slot.is_serving}
    return UpdateStep(frozenset(_revert_slots(snapshot, updates, plan) | down))


def _update_late_slots(
    snapshot: Snapshot, status: UpdateStatus, slots: Mapping[int, Slot], plan: Plan
) -> UpdateStep:
    if snapshot.instances and (missed := [s for s in slots.values() if _was_missed(s, status)]):
        for slot in missed:
            _update_slot(snapshot, slot, status.policy, plan)
        return UpdateStep(frozenset(slot.number for slot in missed))
    if not any(is_held_back(snapshot, s) or is_crowded(snapshot, s) for s in slots.values()):
        return UpdateStep()
    updates = [slot_update(snapshot, slot, status) for slot in slots.values()]
    budget = _free_parallelism(status, updates)
    return UpdateStep(frozenset(_hand_over(snapshot, status, updates, plan, budget)))


def _was_missed(slot: Slot, status: UpdateStatus) -> bool:
    """Return whether a dependent's slot serves an earlier revision, and has not tried the new one.

    Its instance was lost during the update, or its successor was stopped along with an owner.
    """
    last = slot.tasks[-1]
    has_failed = slot.number in status.failed_slots or (
        last.revision == slot.target and last.status.state in _EXITED
    )
    return slot.is_serving and slot.current.revision != slot.target and not has_failed


# ---------------------------------------------------------------------------- overall status


def _with_failures(
    snapshot: Snapshot, status: UpdateStatus, updates: list[SlotUpdate]
) -> UpdateStatus:
    present = {update.slot.number for update in updates}
    # A dependent keeps a slot that has no instance at the moment.
    present.update(() if snapshot.membership is None else snapshot.membership.root_slots)
    failed = {update.slot.number for update in updates if update.phase is Phase.FAILED}
    return replace(status, failed_slots=tuple(sorted(failed | ({*status.failed_slots} & present))))


def _with_proof(
    snapshot: Snapshot, status: UpdateStatus, updates: list[SlotUpdate]
) -> UpdateStatus:
    """Return the update status, marked as proven if the first updated slots have succeeded.

    A slot succeeds by passing its health check or, if it has none, by running for the monitor
    period.
    """
    if not status.is_unproven:
        return status
    done = [update for update in updates if update.phase is Phase.DONE]
    is_late = any(update.phase is Phase.IN_FLIGHT and update.is_busy for update in updates)
    is_monitored = not snapshot.has_health_test and any(update.is_monitored for update in done)
    return replace(status, is_proven=True) if done and not is_late and not is_monitored else status


def _has_failed(status: UpdateStatus, updates: list[SlotUpdate], count: int) -> bool:
    if not status.failed_slots or status.policy.failure_action is FailureAction.CONTINUE:
        return False
    failed = set(status.failed_slots) - _excused_slots(updates)
    return len(failed) / max(count, 1) > status.policy.max_failure_ratio


def _excused_slots(updates: list[SlotUpdate]) -> set[int]:
    """Return a global service's slots whose failure is caused by the node, not the revision.

    These are slots on nodes that cannot prepare the new revision while other nodes can. A single
    rejection is tolerated until the result on a second node shows whether the revision is at fault.
    """
    rejected = {
        update.slot.number for update in updates if last_rejected_task(update.slot) is not None
    }
    phases = {update.phase for update in updates}
    pending_phases = phases & {Phase.OUTDATED, Phase.CROWDED, Phase.IN_FLIGHT, *HELD_BACK}
    is_excused = Phase.DONE in phases or (len(rejected) == 1 and pending_phases)
    return rejected if is_excused else set()


def _handle_failure(
    snapshot: Snapshot, status: UpdateStatus, updates: list[SlotUpdate]
) -> UpdateStatus:
    """Return the status of a failed update."""
    reasons = [update.reason for update in updates if update.reason]
    subjects = (
        join_text("; ", reasons[:NAMED_LIMIT]) or f"slots {_failed_slot_names(snapshot, status)}"
    )
    reason = "failure or early termination of " + subjects
    cause = next((update.cause for update in updates if update.cause is not None), None)
    return _end_as_failed(snapshot, replace(status, reason=reason, cause=cause))


def give_up_update(
    snapshot: Snapshot, status: UpdateStatus, slots: Collection[int], reason: str
) -> UpdateStatus:
    """End an update that cannot reach some slots, and return its status.

    A rollback has nothing left to do if no task of another revision is desired.
    """
    target = snapshot.service.task_revision
    if status.state.is_rollback and all(
        t.revision == target for t in snapshot.tasks if t.is_wanted
    ):
        return _completed_status(snapshot, status)
    failed = tuple(sorted({*status.failed_slots, *slots}))
    status = replace(status, failed_slots=failed, reason=reason)
    if status.policy.failure_action is FailureAction.CONTINUE:
        return _completed_status(snapshot, status)
    return _end_as_failed(snapshot, status)


def _end_as_failed(snapshot: Snapshot, status: UpdateStatus) -> UpdateStatus:
    is_rollback = status.state.is_rollback
    return replace(
        status,
        state=UpdateState.ROLLBACK_PAUSED if is_rollback else UpdateState.PAUSED,
        message=f"{'rollback' if is_rollback else 'update'} paused due to " + status.reason,
        finished_at_ns=snapshot.now_ns,
    )


def _is_complete(snapshot: Snapshot, updates: list[SlotUpdate], count: int) -> bool:
    if len(updates) < count:
        return False
    waiting = (Phase.OUTDATED, Phase.REVERTIBLE, *HELD_BACK, Phase.IN_FLIGHT)
    if any(
        update.phase in waiting or (update.recheck_at_ns or 0) > snapshot.now_ns
        for update in updates
    ):
        return False
    if any(update.phase is Phase.DONE for update in updates):
        return True
    # No slot runs the new revision yet, so unscheduled slots must still be tried.
    unplaced = [update.slot for update in updates if update.phase is Phase.UNPLACED]
    # A dependent's slot has only the tasks of one instance.
    tasks = (t for slot in unplaced for t in snapshot.tasks_in_slot(slot.number))
    return not any(t.node_id and t.desired_state is not DesiredState.REMOVE for t in tasks)


def _completed_status(snapshot: Snapshot, status: UpdateStatus) -> UpdateStatus:
    message: Text
    if status.state is UpdateState.ROLLBACK_STARTED:
        state, message = UpdateState.ROLLBACK_COMPLETED, "rollback completed"
        if status.message:
            message = message + " (" + status.message + ")"
    else:
        state, message = UpdateState.COMPLETED, "update completed"
    if status.failed_slots:
        failed = f"failed slots: {_failed_slot_names(snapshot, status)}"
        message = message + f"; {failed}"
        status = replace(status, reason=join_text("; ", filter(None, (status.reason, failed))))
    return replace(status, state=state, message=message, finished_at_ns=snapshot.now_ns)


def _failed_slot_names(snapshot: Snapshot, status: UpdateStatus) -> str:
    """Return the names of the failed slots, for display."""
    names = {task.slot: task.slot_name for task in snapshot.tasks}
    more = ", ..." if len(status.failed_slots) > NAMED_LIMIT else ""
    return ", ".join(names.get(n, str(n)) for n in status.failed_slots[:NAMED_LIMIT]) + more


# ----------------------------------------------------------------------------- next steps


def _update_next_slots(
    snapshot: Snapshot, status: UpdateStatus, updates: list[SlotUpdate], plan: Plan, created: int
) -> set[int]:
    """Update as many slots as the policy allows, and return the changed slot numbers.

    `created` is the number of new slots in this pass. They serve as canaries before any serving
    task is replaced.
    """
    changed = _revert_slots(snapshot, updates, plan)
    outdated = [update.slot for update in updates if update.phase is Phase.OUTDATED]
    for slot in outdated:
        if not slot.was_ever_placed:
            # The slot has no running task to lose, and it may need the capacity that updating other
            # slots frees.
            _update_slot(snapshot, slot, status.policy, plan)
            changed.add(slot.number)
    deferred = find_deferred_leader(snapshot, updates)
    unreachable = () if status.ignores_budget else find_unreachable(snapshot, outdated)
    if unreachable:
        plan.recheck(snapshot.now_ns + RECHECK_NS)
    skipped = {deferred, *changed, *unreachable, *_find_paced(status, updates)}
    remaining = [slot for slot in outdated if slot.number not in skipped]
    on_trial = created if status.is_unproven else 0
    budget = _share_parallelism(snapshot, status, updates, plan, on_trial)
    handed_over = _hand_over(snapshot, status, updates, plan, budget)
    changed |= handed_over
    budget = None if budget is None else max(budget - len(handed_over), 0)
    if status.state is UpdateState.ROLLBACK_STARTED:
        # Slots that the failed update took down are restored regardless of parallelism.
        down = sum(1 for slot in remaining if not slot.is_serving)
        budget = None if budget is None else max(budget, down)
    held_back = sum(1 for u in updates if u.phase in HELD_BACK and u.slot.number != deferred)
    chosen = _next_slots(snapshot, status.policy, remaining, budget, held_back - len(handed_over))
    chosen += find_stranded(snapshot, status, remaining)
    for slot in {slot.number: slot for slot in chosen}.values():
        _update_slot(snapshot, slot, status.policy, plan)
        changed.add(slot.number)
    return changed


def _share_parallelism(
    snapshot: Snapshot, status: UpdateStatus, updates: list[SlotUpdate], plan: Plan, handled: int
) -> int | None:
    """Return `_free_parallelism`, less the slots that are busy only because of other members."""
    if snapshot.membership is None:
        return _free_parallelism(status, updates, handled)
    busy = find_busy_slots(snapshot, snapshot.membership)
    own = {update.slot.number for update in updates if update.is_busy}
    if busy is None or busy - own:
        # The end of another member's delay does not trigger a pass.
        plan.recheck(snapshot.now_ns + OTHER_SERVICE_RECHECK_NS)
    return 0 if busy is None else _free_parallelism(status, updates, handled + len(busy - own))


def _find_paced(status: UpdateStatus, updates: list[SlotUpdate]) -> set[int]:
    """Return the slots that an update leaves alone while replacements are paced, unless forced.

    Updating the lost slots would bypass the pacing, and the serving slots carry all of the load.
    """
    slots = [update.slot for update in updates]
    if status.ignores_budget or not any(slot.current.awaits_pacing for slot in slots):
        return set()
    return {slot.number for slot in slots if slot.current.awaits_pacing or slot.is_serving}


def _next_slots(
    snapshot: Snapshot,
    policy: UpdatePolicy,
    outdated: list[Slot],
    budget: int | None,
    preparing: int,
) -> list[Slot]:
    """Choose which outdated slots to update next.

    Slots that are not serving come first, and slots that will be removed come last. With
    stop-first, up to `parallelism` serving slots are also prepared in advance, including the
    `preparing` slots that already are. They keep serving until their turn.
    """
    down: list[Slot] = []
    serving: list[Slot] = []
    leaving: list[Slot] = []
    for slot in outdated:
        is_unfit = _unfit_reason(snapshot, slot) is not None
        (leaving if is_unfit else serving if slot.is_serving else down).append(slot)
    # The budget may keep an unready task until the slots that have no running task are restored.
    down.sort(key=lambda slot: is_live(slot.current))
    serving.sort(key=lambda slot: slot.is_complete)
    if effective_order(snapshot, policy) is UpdateOrder.START_FIRST:
        return [*down, *serving, *leaving][: None if budget is None else max(budget - preparing, 0)]
    ahead = serving[: max(policy.parallelism - preparing, 0)] if policy.parallelism else serving
    return (down if serving or preparing else [*down, *leaving])[:budget] + ahead


def _hand_over(
    snapshot: Snapshot,
    status: UpdateStatus,
    updates: list[SlotUpdate],
    plan: Plan,
    budget: int | None,
) -> set[int]:
    """Stop the old tasks that have a ready successor, and return the changed slot numbers.

    `budget` is the number of slots that may change now, or None if there is no limit.
    """
    held_back = [update.slot for update in updates if is_held_back(snapshot, update.slot)]
    if any(slot.current.node_id is None for slot in held_back):
        # Nothing notifies us when other services free capacity.
        plan.recheck(snapshot.now_ns + PLACEMENT_RECHECK_NS)
    if held_back and snapshot.awaits_predecessor():
        plan.recheck(snapshot.now_ns + OTHER_SERVICE_RECHECK_NS)
    for slot in held_back:
        if (slot.current.start_at_ns or 0) > snapshot.now_ns:
            plan.recheck(slot.current.start_at_ns or 0)
    crowded = [update.slot for update in updates if update.phase is Phase.CROWDED]
    for slot in crowded:
        _replace_crowded(snapshot, slot, plan)
    deferred = find_deferred_leader(snapshot, updates)
    skipped = {deferred, *_find_paced(status, updates)}
    due = [u.slot for u in updates if u.phase is Phase.PREPARED and u.slot.number not in skipped]
    # `enforce_budget` drops these stops, so they must not keep unavailable slots from their turn.
    blocked = set(find_blocked_slots(snapshot, due))
    due.sort(key=lambda slot: (slot.is_serving, slot.number in blocked, slot.is_complete))
    if budget is not None and status.state is UpdateState.ROLLBACK_STARTED:
        budget = max(budget, sum(1 for slot in due if not slot.is_serving))
    for slot in due[:budget]:
        decision = plan.decide()
        for old in slot.predecessors:
            decision.stop(old, "its successor is ready")
    # The old task terminated before the slot's turn, so it is replaced at the old revision.
    early = [] if budget is None else [slot for slot in due[budget:] if not slot.is_serving]
    for slot in early:
        reason = "its predecessor terminated while other slots are being updated"
        plan.decide().stop(slot.current, reason)
    return {slot.number for slot in (*due[:budget], *early, *crowded)} - blocked


def _replace_crowded(snapshot: Snapshot, slot: Slot, plan: Plan) -> None:
    """Schedule an in-place replacement for a task that does not fit alongside its predecessor."""
    old, decision = slot.current, plan.decide()
    new = snapshot.new_task(slot.number, old.revision, old.pinned_node_id)
    new = replace(new, desired_state=DesiredState.READY, start_at_ns=REPLACE_IN_PLACE_NS)
    reason = "no node has capacity for both it and its predecessor"
    decision.stop(old, reason)
    decision.create(replace(new, attempt=old.attempt), reason)


def _free_parallelism(
    status: UpdateStatus, updates: Collection[SlotUpdate], handled: int = 0
) -> int | None:
    """Return how many more slots may change now, or None if there is no limit.

    `handled` slots have already been changed in this pass. Until the new revision has proven
    healthy, slots that run it count as busy even if they are healthy.
    """
    if status.policy.parallelism == 0:
        return None
    trial_phases = (Phase.DONE,) if status.is_unproven else ()
    busy = sum(1 for update in updates if update.is_busy or update.phase in trial_phases)
    return max(status.policy.parallelism - busy - handled, 0)


def _revert_slots(snapshot: Snapshot, updates: list[SlotUpdate], plan: Plan) -> set[int]:
    """Revert to the tasks of the target revision that still run, and stop their replacements.

    Return the changed slot numbers.
    """
    target = snapshot.service.task_revision
    slots = [update.slot for update in updates if update.phase is Phase.REVERTIBLE]
    for slot in slots:
        decision = plan.decide()
        for task in slot.tasks:
            if task.is_wanted and task.revision != target:
                decision.stop(task, f"reverting to revision {target}")
    return {slot.number for slot in slots}


def _update_slot(snapshot: Snapshot, slot: Slot, policy: UpdatePolicy, plan: Plan) -> None:
    """Create a task of the target revision in a slot, and stop the tasks that are not serving.

    If the slot is pinned to a node that cannot run that revision, remove the slot instead. For a
    dependent, this removes the whole group from the node, so the revision must work elsewhere.
    """
    target = snapshot.service.task_revision
    decision = plan.decide()
    unfit_reason = _unfit_reason(snapshot, slot)
    is_removable = not snapshot.instances or snapshot.has_left(slot.current.pinned_node_id)
    if unfit_reason is not None and is_removable:
        for task in slot.tasks:
            decision.stop(task, unfit_reason, remove=True)
        return
    # The latest serving task runs until its successor is healthy or, with stop-first, ready.
    candidates = (task for task in reversed(slot.tasks) if _is_serving(snapshot, task))
    serving = max(candidates, key=may_serve, default=None)
    for task in reversed(slot.tasks):
        if task is not serving:
            decision.stop(task, f"replaced by revision {target}")
    new = snapshot.new_task(slot.number, target, slot.current.pinned_node_id)
    is_stop_first = effective_order(snapshot, policy) is UpdateOrder.STOP_FIRST
    is_waiting = (
        (is_stop_first and serving is not None)
        or snapshot.is_blocked(new)
        or any(snapshot.is_stopping(decision.updated.get(task.id, task)) for task in slot.tasks)
    )
    new = replace(
        new,
        desired_state=DesiredState.READY if is_waiting else DesiredState.RUNNING,
    )
    decision.create(new, "replaces another revision")


def _is_serving(snapshot: Snapshot, task: Task) -> bool:
    return may_get_traffic(task) and snapshot.loss_reason(task) is None


def _unfit_reason(snapshot: Snapshot, slot: Slot) -> str | None:
    """Return why a pinned slot's node cannot run the target revision.

    Return None if it can, or if the slot is not pinned.
    """
    node_id = slot.current.pinned_node_id
    if node_id is None:
        return None
    return snapshot.unfit_reason(
        snapshot.nodes[node_id], snapshot.service.task_revision, is_placed=False
    )


def find_deferred_leader(snapshot: Snapshot, updates: Sequence[SlotUpdate]) -> int | None:
    """Return the leader's slot if it must wait for other slots, so that leadership changes once.

    This is decided in every pass, because leadership moves during the update.
    """
    leader = find_leader(snapshot.tasks)
    if leader is None or not leader.is_wanted or not leader.is_available:
        return None
    others = (update for update in updates if update.slot.number != leader.slot)
    return leader.slot if any(update.phase in _UNFINISHED for update in others) else None


def find_stranded(snapshot: Snapshot, status: UpdateStatus, outdated: Sequence[Slot]) -> list[Slot]:
    """Return the members that are replaced regardless of the policy's parallelism.

    These members were never available, or were unavailable before the update started. If readiness
    requires a quorum, a fix that reached them one at a time would never become ready. The budget
    still limits the stops of members that are running, unless it is overridden.
    """
    if not outdated or snapshot.budget() is None:
        return []

    def is_stranded(task: Task) -> bool:
        since_ns = task.ready_changed_at_ns if task.status.is_unready else task.updated_at_ns
        return task.healthy_at_ns is None or since_ns <= status.started_at_ns

    return [slot for slot in outdated if not slot.is_serving and is_stranded(slot.current)]


def find_unreachable(snapshot: Snapshot, outdated: Sequence[Slot]) -> frozenset[int]:
    """Return the slots on lost nodes that an update must leave alone for now.

    These members may only be cut off from the managers, and cannot be replaced on another node. If
    more of them were told to stop than the budget allows, they would all stop on reconnecting.
    """

    def may_be_serving(task: Task) -> bool:
        is_lost = task.node_id in snapshot.nodes and snapshot.loss_reason(task) is not None
        if not (is_lost and task.is_wanted and task.status.is_up and task.status.is_healthy):
            return False
        return snapshot.forbids_overlap(task) and snapshot.is_pinned(task)

    if not outdated or snapshot.budget() is None:
        return frozenset()
    lost = frozenset(slot.number for slot in outdated if any(map(may_be_serving, slot.tasks)))
    return lost if lost and Ledger(snapshot).is_exceeded else frozenset()
