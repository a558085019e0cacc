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

from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import dataclass

from skep.domain.base import SECOND_NS, replace
from skep.domain.members import find_leader
from skep.domain.rows.states import EXITS, DesiredState
from skep.domain.rows.updates import UpdateState, UpdateStatus, as_paused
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
    can_place,
    effective_order,
    is_crowded,
    is_held_back,
    last_rejected_task,
    may_be_placed,
    slot_update,
)
from skep.manager.orchestration.orchestrator.core.restart import OTHER_SERVICE_RECHECK_NS
from skep.manager.orchestration.orchestrator.core.slots import (
    Slot,
    is_given_up,
    is_live,
    is_up_to_date,
    may_get_traffic,
    may_serve,
)
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot

# Maximum number of slots named in a message. The status lists all of them.
NAMED_LIMIT = 5
# How often to re-check whether a slot can be placed.
PLACEMENT_RECHECK_NS = 10 * SECOND_NS
_UNLIMITED = 2**31
_UNFINISHED = (Phase.OUTDATED, Phase.CROWDED, *HELD_BACK, Phase.IN_FLIGHT)


@dataclass(frozen=True)
class UpdateStep:
    """The result of advancing an update by one pass."""

    handled: Set[int] = frozenset()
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
    if status.state.is_active:
        return _Rollout(snapshot, status, slots.values(), plan).advance(count)
    missed = [slot for slot in slots.values() if _was_missed(slot, status)]
    if missed or any(is_held_back(snapshot, s) or is_crowded(snapshot, s) for s in slots.values()):
        return UpdateStep(_Rollout(snapshot, status, slots.values(), plan).update_next(missed, 0))
    return UpdateStep()


def _was_missed(slot: Slot, status: UpdateStatus) -> bool:
    """Return whether a slot serves an earlier revision, and has not tried the new one.

    Its instance was lost during the update, or a user, a hold or an owner stopped its successor.
    """
    if slot.current.revision == slot.target or slot.number in status.failed_slots:
        return False
    last = slot.tasks[-1]
    return slot.is_serving and not (last.revision == slot.target and last.status.state in EXITS)


class _Rollout:
    """One pass over the slots of an update. Its steps return the slots that they have changed."""

    def __init__(
        self, snapshot: Snapshot, status: UpdateStatus, slots: Iterable[Slot], plan: Plan
    ) -> None:
        self._snapshot, self._status, self._plan = snapshot, status, plan
        self._updates = [slot_update(snapshot, slot, status) for slot in slots]

    def _select(self, *phases: Phase) -> list[Slot]:
        return [update.slot for update in self._updates if update.phase in phases]

    def advance(self, count: int) -> UpdateStep:
        """Take the next step of an active update of `count` slots."""
        snapshot, plan, outdated = self._snapshot, self._plan, self._select(Phase.OUTDATED)
        if self._status.state.is_rollback and outdated and snapshot.awaits_restored_dependency():
            # Start no task in outdated slots, but keep the restored revision where it still runs.
            plan.recheck(snapshot.now_ns + OTHER_SERVICE_RECHECK_NS)
            return UpdateStep(self._revert() | {s.number for s in outdated if not s.is_serving})
        self._record_failures()
        if self._has_failed(count):
            plan.update = self._as_failed()
            return UpdateStep()
        if self._status.is_unproven and self._is_proven():
            self._status = replace(self._status, is_proven=True)
        if self._status != snapshot.service.update:
            plan.update = self._status
        created = count - len(self._updates)
        changed = self._revert() | self.update_next(outdated, created)
        is_waiting = any(update.recheck_at_ns for update in self._updates)
        if changed or created or is_waiting or not self._has_tried_all():
            return UpdateStep(changed | {s.number for s in outdated if is_given_up(s.current)})
        return UpdateStep(completed=_completed_status(snapshot, self._status))

    def _record_failures(self) -> None:
        present = {update.slot.number for update in self._updates}
        # A dependent keeps a slot that has no instance at the moment.
        present.update(self._snapshot.membership.root_slots if self._snapshot.membership else ())
        failed = {*self._status.failed_slots, *(slot.number for slot in self._select(Phase.FAILED))}
        self._status = replace(self._status, failed_slots=tuple(sorted(failed & present)))

    def _has_failed(self, count: int) -> bool:
        failed, policy = set(self._status.failed_slots), self._status.policy
        if not failed or policy.failure_action is FailureAction.CONTINUE:
            return False
        return len(failed - self._find_excused()) / max(count, 1) > policy.max_failure_ratio

    def _find_excused(self) -> set[int]:
        """Return a global service's slots whose failure is caused by the node, not the revision.

        These are slots on nodes that cannot prepare the new revision while other nodes can. A
        single rejection is tolerated until a second node shows whether the revision is at fault.
        """
        rejected = {u.slot.number for u in self._updates if last_rejected_task(u.slot)}
        is_excused = self._select(Phase.DONE) or (len(rejected) == 1 and self._select(*_UNFINISHED))
        return rejected if is_excused else set()

    def _as_failed(self) -> UpdateStatus:
        reasons = [update.reason for update in self._updates if update.reason]
        reasons = reasons or [f"slots {_failed_slot_names(self._snapshot, self._status)}"]
        reason = "failure or early termination of " + join_text("; ", reasons[:NAMED_LIMIT])
        cause = next((update.cause for update in self._updates if update.cause is not None), None)
        return _paused_status(self._snapshot, replace(self._status, reason=reason, cause=cause))

    def _is_proven(self) -> bool:
        """Return whether the first slots have passed their check, or else the monitor period."""
        is_late = any(u.phase is Phase.IN_FLIGHT and u.is_busy for u in self._updates)
        # A revertible slot shows how long its task has been healthy only after it has reverted.
        is_monitored = any(u.is_monitored or u.phase is Phase.REVERTIBLE for u in self._updates)
        has_passed = self._snapshot.has_health_test or not is_monitored
        return bool(self._select(Phase.DONE)) and has_passed and not is_late

    def _has_tried_all(self) -> bool:
        if self._select(*_UNFINISHED):
            return False
        has_recovered = any(is_up_to_date(self._snapshot, u.slot.current) for u in self._updates)
        # While no slot runs the new revision, unscheduled slots must still be tried.
        unplaced = [] if self._select(Phase.DONE) or has_recovered else self._select(Phase.UNPLACED)
        # A dependent's slot has only the tasks of one instance.
        tasks = (t for slot in unplaced for t in self._snapshot.tasks_in_slot(slot.number))
        return not any(t.node_id and t.desired_state is not DesiredState.REMOVE for t in tasks)

    def _revert(self) -> set[int]:
        """Return to the tasks of the target revision that still run, and stop the others."""
        slots = self._select(Phase.REVERTIBLE)
        for slot in slots:
            decision = self._plan.decide()
            for task in slot.tasks:
                if task.is_wanted and task.revision != slot.target:
                    decision.stop(task, f"reverting to revision {slot.target}")
        return {slot.number for slot in slots}

    def update_next(self, outdated: list[Slot], created: int) -> set[int]:
        """Update as many slots as the policy allows.

        `created` is the number of new slots in this pass. They serve as canaries before any serving
        task is replaced.
        """
        snapshot, status, plan = self._snapshot, self._status, self._plan
        for at_ns in filter(None, (update.recheck_at_ns for update in self._updates)):
            plan.recheck(at_ns)
        free = self._count_free(created if status.is_unproven else 0)
        leader = self._find_deferred_leader()
        skipped = {leader, *self._find_unreachable(outdated), *self._find_paced()}
        handed_over = self._hand_over(free, skipped)
        remaining = [s for s in outdated if s.was_ever_placed and s.number not in skipped]
        free = max(free - len(handed_over), self._count_urgent(remaining))
        preparing = sum(slot.number != leader for slot in self._select(*HELD_BACK))
        # A slot that was never placed has no running task to lose, and it may need the capacity
        # that updating other slots frees.
        chosen = [slot for slot in outdated if not slot.was_ever_placed]
        chosen += self._choose(remaining, free, preparing - len(handed_over))
        chosen += filter(self._is_stranded, remaining)
        for slot in {slot.number: slot for slot in chosen}.values():
            _update_slot(snapshot, slot, status.policy, plan)
        return handed_over | {slot.number for slot in chosen}

    def _count_free(self, taken: int) -> int:
        """Return how many more slots may change now, in addition to `taken` slots.

        Until the new revision has proven healthy, slots that run it count as busy. So do the slots
        that are busy because of other members of the group.
        """
        snapshot, membership = self._snapshot, self._snapshot.membership
        busy = {update.slot.number for update in self._updates if update.is_busy}
        shared = frozenset() if membership is None else find_busy_slots(snapshot, membership)
        if shared is None or shared - busy:
            # The end of another member's delay does not trigger a pass.
            self._plan.recheck(snapshot.now_ns + OTHER_SERVICE_RECHECK_NS)
        if shared is None:
            return 0
        taken += len(shared - busy)
        busy |= {slot.number for slot in self._select(Phase.DONE) if self._status.is_unproven}
        # A failure that comes too late to pause the update holds up the remaining slots instead.
        late = (s for s in self._select(Phase.FAILED) if s.number not in self._status.failed_slots)
        for slot in (s for s in late if s.current.is_wanted and not s.is_serving):
            has_node = may_be_placed(slot.current) or can_place(snapshot, slot, slot.target)
            if has_node and not slot.current.lost_at_ns:
                busy.add(slot.number)
        return max((self._status.policy.parallelism or _UNLIMITED) - len(busy) - taken, 0)

    def _count_urgent(self, slots: Iterable[Slot]) -> int:
        """Count the down slots. Only an unfinished update makes them wait for their turn."""
        is_updating = self._status.state is UpdateState.UPDATING
        return 0 if is_updating else sum(not slot.is_serving for slot in slots)

    def _choose(self, outdated: list[Slot], free: int, preparing: int) -> list[Slot]:
        """Choose which outdated slots to update next.

        Slots that are not serving come first, and slots that will be removed come last. With
        stop-first, up to `parallelism` serving slots are also prepared in advance, including the
        `preparing` slots that already are. They keep serving until their turn.
        """
        leaving = [slot for slot in outdated if _unfit_reason(self._snapshot, slot)]
        staying = [slot for slot in outdated if not _unfit_reason(self._snapshot, slot)]
        # The budget may keep an unready task until the slots without a running task are restored.
        down = sorted((s for s in staying if not s.is_serving), key=lambda s: is_live(s.current))
        serving = sorted((s for s in staying if s.is_serving), key=lambda s: s.is_complete)
        if effective_order(self._snapshot, self._status.policy) is UpdateOrder.START_FIRST:
            return [*down, *serving, *leaving][: max(free - preparing, 0)]
        limit = (self._status.policy.parallelism or _UNLIMITED) - preparing
        # A budget may block the prepared slots until an incomplete instance has been replaced.
        lacking = {s.number for s in serving if not s.is_complete} | self._snapshot.vacant_slots
        ahead = [s for rank, s in enumerate(serving) if rank < limit or s.number in lacking]
        return (down if serving or preparing else [*down, *leaving])[:free] + ahead

    def _hand_over(self, free: int, skipped: Set[int | None]) -> set[int]:
        """Stop the old tasks that have a ready successor, in at most `free` slots."""
        snapshot, plan = self._snapshot, self._plan
        for new in (u.slot.current for u in self._updates if is_held_back(snapshot, u.slot)):
            if new.node_id is None:
                # Nothing notifies us when other services free capacity.
                plan.recheck(snapshot.now_ns + PLACEMENT_RECHECK_NS)
            if snapshot.awaits_predecessor():
                plan.recheck(snapshot.now_ns + OTHER_SERVICE_RECHECK_NS)
            if new.start_at_ns is not None and new.start_at_ns > snapshot.now_ns:
                plan.recheck(new.start_at_ns)
        crowded = self._select(Phase.CROWDED)
        for slot in crowded:
            _replace_crowded(snapshot, slot, plan)
        due = [slot for slot in self._select(Phase.PREPARED) if slot.number not in skipped]
        # `enforce_budget` drops these stops, so they must not take the turn of unavailable slots.
        blocked = set(find_blocked_slots(snapshot, due))
        due.sort(key=lambda slot: (slot.is_serving, slot.number in blocked, slot.is_complete))
        free = max(free, self._count_urgent(due))
        for slot in due[:free]:
            decision = plan.decide()
            for old in slot.predecessors:
                decision.stop(old, "its successor is ready")
        # The old task terminated before the slot's turn, so it is replaced at the old revision.
        early = [slot for slot in due[free:] if not slot.is_serving]
        for slot in early:
            reason = "its predecessor terminated while other slots are being updated"
            plan.decide().stop(slot.current, reason)
        return {slot.number for slot in (*due[:free], *early, *crowded)} - blocked

    def _find_paced(self) -> set[int]:
        """Return the slots that an update leaves alone while replacements are paced, unless forced.

        Updating the lost slots would bypass the pacing, and the serving slots carry all the load.
        """
        slots = [update.slot for update in self._updates]
        if self._status.ignores_budget or not any(slot.current.awaits_pacing for slot in slots):
            return set()
        return {slot.number for slot in slots if slot.current.awaits_pacing or slot.is_serving}

    def _find_deferred_leader(self) -> int | None:
        """Return the leader's slot if it waits for other slots, so that leadership changes once.

        This is decided in every pass, because leadership moves during the update.
        """
        leader = find_leader(self._snapshot.tasks)
        if leader is None or not leader.is_wanted or not leader.is_available:
            return None
        is_last = all(slot.number == leader.slot for slot in self._select(*_UNFINISHED))
        return None if is_last else leader.slot

    def _is_stranded(self, slot: Slot) -> bool:
        """Return whether a member is replaced regardless of the policy's parallelism.

        It was never available, or was unavailable before the update started. If readiness requires
        a quorum, a fix that reached such members one at a time would never become ready. The budget
        still limits the stops of members that are running, unless it is overridden.
        """
        if self._snapshot.budget() is None or slot.is_serving:
            return False
        task = slot.current
        since_ns = task.ready_changed_at_ns if task.status.is_unready else task.updated_at_ns
        return task.healthy_at_ns is None or since_ns <= self._status.started_at_ns

    def _find_unreachable(self, outdated: list[Slot]) -> set[int]:
        """Return the slots on lost nodes that an update must leave alone for now.

        These members may only be cut off from the managers, and cannot be replaced on another node.
        If more of them were told to stop than the budget allows, all would stop on reconnecting.
        """
        snapshot = self._snapshot
        if not outdated or snapshot.budget() is None or self._status.ignores_budget:
            return set()
        lost = {
            task.slot
            for slot in outdated
            for task in slot.tasks
            if task.node_id in snapshot.nodes and snapshot.loss_reason(task) is not None
            if task.is_wanted and task.status.is_up and task.status.is_healthy
            if snapshot.forbids_overlap(task) and snapshot.is_pinned(task)
        }
        if not lost or not Ledger(snapshot).is_exceeded:
            return set()
        self._plan.recheck(snapshot.now_ns + RECHECK_NS)
        return lost


def _replace_crowded(snapshot: Snapshot, slot: Slot, plan: Plan) -> None:
    """Schedule an in-place replacement for a task that does not fit alongside its predecessor."""
    old, decision = slot.current, plan.decide()
    new = snapshot.new_task(slot.number, old.revision, old.pinned_node_id)
    new = replace(new, desired_state=DesiredState.READY, start_at_ns=REPLACE_IN_PLACE_NS)
    reason = "no node has capacity for both it and its predecessor"
    decision.stop(old, reason)
    decision.create(replace(new, attempt=old.attempt), reason)


def _update_slot(snapshot: Snapshot, slot: Slot, policy: UpdatePolicy, plan: Plan) -> None:
    """Create a task of the target revision in a slot, and stop the tasks that are not serving.

    If the slot is pinned to a node that cannot run that revision, remove the slot instead. For a
    dependent, this removes the whole group from the node, so the revision must work elsewhere.
    """
    decision = plan.decide()
    unfit_reason = _unfit_reason(snapshot, slot)
    is_removable = not snapshot.instances or snapshot.has_left(slot.current.pinned_node_id)
    if unfit_reason is not None and is_removable:
        for task in slot.tasks:
            decision.stop(task, unfit_reason, remove=True)
        return
    # The latest serving task runs until its successor is healthy or, with stop-first, ready.
    known = (task for task in reversed(slot.tasks) if snapshot.loss_reason(task) is None)
    serving = max(filter(may_get_traffic, known), key=may_serve, default=None)
    for task in reversed(slot.tasks):
        if task is not serving:
            decision.stop(task, f"replaced by revision {slot.target}")
    new = snapshot.new_task(slot.number, slot.target, slot.current.pinned_node_id)
    is_stop_first = effective_order(snapshot, policy) is UpdateOrder.STOP_FIRST
    is_waiting = (
        (is_stop_first and serving is not None)
        or snapshot.is_blocked(new)
        or any(snapshot.is_stopping(decision.updated.get(task.id, task)) for task in slot.tasks)
    )
    if is_waiting:
        new = replace(new, desired_state=DesiredState.READY)
    decision.create(new, "replaces another revision")


def _unfit_reason(snapshot: Snapshot, slot: Slot) -> str | None:
    """Return why a pinned slot's node cannot run the target revision.

    Return None if it can, or if the slot is not pinned.
    """
    node_id = slot.current.pinned_node_id
    if node_id is None:
        return None
    return snapshot.unfit_reason(snapshot.nodes[node_id], slot.target, is_placed=False)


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
    return _paused_status(snapshot, status)


def _paused_status(snapshot: Snapshot, status: UpdateStatus) -> UpdateStatus:
    noun = "rollback" if status.state.is_rollback else "update"
    return as_paused(status, f"{noun} paused due to " + status.reason, snapshot.now_ns)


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
