"""Makes the tasks of a dependent follow those of its owner. Used by `reconcile`.

Every instance (see `membership`) gets one task of the dependent. Within an instance, the dependent
is restarted and updated by the usual rules, which see only that instance's tasks. Updates apply to
the primary instance of each slot, and any other instance takes its revision from there.

Only the root's tasks are moved or replaced because of their node. Stopping a task stops all tasks
that are bound to it in the same transaction (`stop_dependents`).

Stopping a task also stops its dependents, and keeps its owners from serving. The rollouts of all
members therefore share their parallelism.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Sequence

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import EXITS, DesiredState
from skep.domain.rows.updates import UpdateState
from skep.manager.orchestration.orchestrator.core.canary import Track, has_elapsed
from skep.manager.orchestration.orchestrator.core.desired_slots import (
    DesiredSlots,
    find_stable_revision,
)
from skep.manager.orchestration.orchestrator.core.membership import Instance, Membership
from skep.manager.orchestration.orchestrator.core.plan import Plan
from skep.manager.orchestration.orchestrator.core.progress import slot_update
from skep.manager.orchestration.orchestrator.core.slots import (
    Slot,
    is_given_up,
    slots_of,
    sort_by_age,
)
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot
from skep.manager.orchestration.scheduler.core.members import list_bound

# How long an owner's exit may be reported after that of its dependents, which stop first.
OWNER_EXIT_NS = 15 * SECOND_NS


def stop_dependents(membership: Membership, plan: Plan) -> None:
    """Extend each decision that stops a task to the tasks that are bound to it."""
    stopped: set[str] = set()
    for decision in plan.decisions:
        for owner in [task for task in decision.updated.values() if not task.is_wanted]:
            remove = owner.desired_state is DesiredState.REMOVE
            for task in list_bound(membership.view, owner):
                stopped.add(task.id)
                decision.stop(task, f"its owner {owner.name} is stopping", remove=remove)
    for decision in plan.decisions if stopped else ():
        # A change to the request for a safe-to-stop check must not undo the stop.
        updated = decision.updated.items()
        decision.updated = {k: task for k, task in updated if not (task.is_wanted and k in stopped)}


def stop_ownerless(snapshot: Snapshot, membership: Membership, plan: Plan) -> bool:
    """Stop the tasks whose owners have exited or were stopped outside of the orchestrator.

    Return whether there are any.
    """
    tasks = [task for task in snapshot.tasks if task.is_wanted and not membership.has_owners(task)]
    for task in tasks:
        plan.decide().stop(task, "its owner is gone")
    return bool(tasks)


def split_instances(snapshot: Snapshot, membership: Membership) -> list[Track]:
    """Return a track with the primary instance of each slot, and tracks for further instances.

    Lost instances are omitted. An instance without a task has no slot in its track.
    """
    ranks: list[dict[int, Instance]] = [{}]
    for number, instances in membership.instances.items():
        for rank, instance in enumerate(item for item in instances if not item.is_lost):
            if rank == len(ranks):
                ranks.append({})
            # If two instances started the same writer in one pass, neither would block the other.
            is_deferred = rank > 0 and snapshot.is_exclusive_to_slot
            ranks[rank][number] = (
                dataclasses.replace(instance, may_start=False) if is_deferred else instance
            )
    return [
        _build_track(dataclasses.replace(snapshot, instances=instances), membership, not rank)
        for rank, instances in enumerate(ranks)
    ]


def _build_track(snapshot: Snapshot, membership: Membership, is_primary: bool) -> Track:
    tasks: list[Task] = []
    for number, instance in snapshot.instances.items():
        bindings = {other.owner_id for other in membership.instances[number]}
        for task in snapshot.tasks_in_slot(number):
            # A task from before the service had this owner runs until it is replaced.
            is_former = is_primary and task.is_wanted and bindings.isdisjoint(task.owner_task_ids)
            if is_former or instance.owner_id in task.owner_task_ids:
                tasks.append(task)
    slots = slots_of(tasks, snapshot.service.task_revision)
    return Track(snapshot, slots, DesiredSlots(slots))


def follow_owners(
    snapshot: Snapshot, membership: Membership, tracks: Sequence[Track], plan: Plan
) -> list[Track]:
    """Give each instance a task of the right revision.

    Return the tracks without the slots that this step has changed.
    """
    _wait_for_lost(snapshot, membership, plan)
    ahead = {slot for hold in snapshot.service.holds if hold.node_id for slot in hold.slots}
    remaining = []
    for track in tracks:
        slots = dict(track.slots)
        for number in (number for number in track.snapshot.instances if number not in ahead):
            slot, root = slots.get(number), track.snapshot.instances[number].root
            if slot is None and snapshot.has_left(root.pinned_node_id):
                continue  # The root gives up the slot.
            revisions = (
                _choose_primary_revisions(track.snapshot, membership, number, slot)
                if track is tracks[0]
                else _choose_secondary_revisions(snapshot, membership, tracks[0].slots.get(number))
            )
            if revisions and (slot is None or _is_outdated(track, slot, revisions)):
                _replace(track.snapshot, number, slots.pop(number, None), revisions[0], plan)
            elif slot is not None and _awaits_owner_exit(snapshot, slot.current, plan):
                del slots[number]
        remaining.append(Track(track.snapshot, slots, DesiredSlots(slots)))
    return remaining


def list_unreached_slots(snapshot: Snapshot, membership: Membership) -> set[int]:
    """Return the slots in which an outdated task may run, and that its new owner has not joined."""
    return {
        task.slot
        for task in snapshot.tasks
        if task.revision != snapshot.service.task_revision and task.slot not in membership.instances
        if task.node_id and task.is_wanted and not task.is_terminal
        if snapshot.loss_reason(task) is None
    }


def has_given_up(snapshot: Snapshot, task: Task) -> bool:
    """Return whether a slot stays down after its latest task.

    A dependent that is merely between two tasks of its owner is about to get a new task.
    """
    membership = snapshot.membership
    if not is_given_up(task) or membership is None or not membership.owner_name:
        return is_given_up(task)
    members = (snapshot, *map(snapshot.read_member, membership.upstream))
    return any(_is_exhausted(member, task.slot) for member in members)


def _is_exhausted(member: Snapshot, number: int) -> bool:
    """Return whether a member's task has exited by itself in a slot, and is not restarted."""
    membership, tasks = member.membership, member.tasks_in_slot(number)
    bound = [task for task in tasks if membership is None or membership.has_owners(task)]
    slot = slots_of(bound, member.service.task_revision).get(number)
    is_down = not any(task.is_wanted for task in bound)
    return is_down and slot is not None and slot.current.status.state in EXITS


def find_idle_owner(
    snapshot: Snapshot, membership: Membership, slots: Collection[int]
) -> Service | None:
    """Return an owner that will not run in any of some slots until a user intervenes."""
    stack = membership.view.get(Stack, snapshot.service.stack_id or "")
    update = stack.update if stack and stack.update and stack.update.state.is_active else None
    waiting = {change.name for change in update.services if change.is_waiting} if update else ()
    for owner in membership.upstream:
        is_updating = owner.update is not None and owner.update.state.is_active
        if is_updating or owner.name in waiting or owner.queued_at_ns is not None:
            return None
        member = snapshot.read_member(owner)
        if owner.is_stopped or (slots and all(_is_exhausted(member, number) for number in slots)):
            return owner
    return None


def _awaits_owner_exit(snapshot: Snapshot, task: Task, plan: Plan) -> bool:
    """Return whether a task stopped for an owner that is exiting, as its successor would."""
    is_orphan = task.status.reason is TaskReason.OWNER_STOPPED and task.is_wanted
    return is_orphan and not has_elapsed(snapshot, task.finished_at_ns or 0, OWNER_EXIT_NS, plan)


def _wait_for_lost(snapshot: Snapshot, membership: Membership, plan: Plan) -> None:
    """Keep the tasks of lost instances, except for those that could start unchecked later."""
    lost = {i.owner_id for slot in membership.instances.values() for i in slot if i.is_lost}
    for task in snapshot.tasks if lost else ():
        if lost.isdisjoint(task.owner_task_ids) or not task.is_wanted or task.is_terminal:
            continue
        if task.node_id is None:
            plan.decide().stop(task, "its owner's node is lost")
        elif task.lost_at_ns is None and (reason := snapshot.loss_reason(task)):
            plan.decide().mark_lost(task, snapshot.now_ns, reason)


def _choose_primary_revisions(
    snapshot: Snapshot, membership: Membership, number: int, slot: Slot | None
) -> tuple[int, ...]:
    """Return the revisions that a primary instance may run, starting with that of a new task.

    Return none if the service's update is responsible for the slot's tasks.
    """
    target, status = snapshot.service.task_revision, snapshot.service.update
    if status is None or not (status.state.is_active or status.state.is_paused):
        # The update may have ended while the instance was lost.
        has_failed = slot is not None and status is not None and number in status.failed_slots
        is_late = slot is not None and slot.is_serving and slot.current.revision != target
        return () if has_failed or is_late else (target,)
    if slot is not None:
        return ()
    tasks = (task for task in snapshot.tasks_in_slot(number) if not task.is_canceled)
    started = [task for task in tasks if task.desired_state is not DesiredState.READY]
    last = sort_by_age(started)[-1] if started else None
    is_kept = last is not None and (status.state.is_active or last.healthy_at_ns is not None)
    revision = last.revision if last and is_kept else find_stable_revision(snapshot)
    is_usable = membership.has_current_owner(revision)
    return (revision if is_usable and not _is_updated_with_owner(membership) else target,)


def _choose_secondary_revisions(
    snapshot: Snapshot, membership: Membership, primary: Slot | None
) -> tuple[int, ...]:
    """Return the revisions that a further instance may run, starting with that of a new task."""
    if primary is None:
        return ()
    target, status = snapshot.service.task_revision, snapshot.service.update
    revisions: tuple[int, ...] = (primary.representative.revision,)
    if status is not None and status.state.is_active:
        # The root may be moving because the primary instance's next task does not fit its node.
        is_due = primary.current.revision == target or _is_updated_with_owner(membership)
        revisions = (target,) if is_due else (*revisions, target)
    return tuple(filter(membership.has_current_owner, revisions))


def _is_updated_with_owner(membership: Membership) -> bool:
    """Return whether an owner's rollout carries the service's update, so slots restart once.

    A rollback does not depend on a revision that is still on trial.
    """
    own = membership.service.update
    states = (UpdateState.UPDATING, own.state) if own and own.state.is_active else ()
    return any(row.update and row.update.state in states for row in membership.upstream)


def _is_outdated(track: Track, slot: Slot, revisions: Sequence[int]) -> bool:
    owner_id = track.snapshot.instances[slot.number].owner_id
    return slot.current.revision not in revisions or owner_id not in slot.current.owner_task_ids


def _replace(snapshot: Snapshot, number: int, slot: Slot | None, revision: int, plan: Plan) -> None:
    """Create a task in an instance in place of its `slot`, without using a restart attempt."""
    decision, instance = plan.decide(), snapshot.instances[number]
    for old in () if slot is None else slot.tasks:
        if old.is_wanted:
            decision.stop(old, "outdated for its instance")
    new = snapshot.new_task(number, revision, instance.root.pinned_node_id)
    history = (t for t in snapshot.tasks_in_slot(number) if t.desired_state != DesiredState.REMOVE)
    for last in sort_by_age(task for task in history if task.revision == revision)[-1:]:
        new = replace(new, attempt=last.attempt, steady_after_ns=last.steady_after_ns)
    if decision.updated or snapshot.is_blocked(new):
        new = replace(new, desired_state=DesiredState.READY)
    decision.create(new, f"follows {instance.root.name}")


def find_busy_slots(snapshot: Snapshot, membership: Membership) -> frozenset[int] | None:
    """Return the slots that count toward a rollout's parallelism because of other members.

    Return None if the rollout must wait, whatever its parallelism. A dependent yields to the
    rollout of an owner, which also updates the dependent, and to the paced replacement of lost
    instances. A service that is joining another owner yields to no rollout, because only its own
    rollout stops its old tasks. The owner may be getting a fix, which would wait for that.
    """
    update = snapshot.service.update
    roots = (item.root for instances in membership.instances.values() for item in instances)
    is_paced = not (update and update.ignores_budget) and any(t.awaits_pacing for t in roots)
    if not is_paced and any(map(membership.has_other_owner, snapshot.tasks)):
        return frozenset()
    if is_paced or any(map(_is_updating, membership.upstream)):
        return None
    updating = map(snapshot.read_member, filter(_is_updating, membership.others.values()))
    return frozenset(number for member in updating for number in _list_busy(member))


def _is_updating(service: Service) -> bool:
    is_active = service.update is not None and service.update.state.is_active
    return is_active and not (service.is_stopped or service.is_removing)


def _list_busy(member: Snapshot) -> Iterator[int]:
    status, membership = member.service.update, member.membership
    assert status is not None, member.service.name
    if membership is not None and membership.owner_name:
        track = split_instances(member, membership)[0]
        member, slots = track.snapshot, track.slots
    else:
        slots = slots_of(member.tasks, member.service.task_revision)
    for slot in slots.values():
        # A slot that waits for its owner must not delay the update that may repair the owner.
        if slot_update(member, slot, status).is_busy and not member.awaits_owner(slot.current):
            yield slot.number
