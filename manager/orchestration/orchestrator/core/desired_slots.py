"""Determines which slots a service should have, and on which nodes.

`reconcile` calls `desired_slots` at the start of each pass. A replicated service has a fixed number
of slots, which the scheduler places. A global service has one slot on each eligible node, and that
slot moves only if the service joins a group that numbers the nodes differently:

- Its task stops when the node is drained, is removed, or no longer meets the constraints.
- A paused node keeps its task but does not get a new one.
- The ingress router keeps its slot on a drained or paused node, and its task is replaced as usual.
- If the node is down, the task remains desired and resumes when the node recovers.

A dependent has the slots of its group's root, in either mode.
"""

from __future__ import annotations

import itertools
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from skep.domain.base import NodeId, replace
from skep.domain.members import is_numbered
from skep.domain.rows.states import DesiredState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import ServiceMode
from skep.domain.writers import find_contested_storage
from skep.manager.orchestration.orchestrator.core.membership import Membership
from skep.manager.orchestration.orchestrator.core.slots import (
    Slot,
    is_given_up,
    is_live,
    may_serve,
    sort_by_age,
)
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot
from skep.manager.orchestration.scheduler.core.filters import accepts_tasks


@dataclass(frozen=True)
class DesiredSlots:
    """The slots that a service should have."""

    retained: Mapping[int, Slot]
    """Existing slots to retain."""
    missing: Mapping[int, NodeId | None] = field(default_factory=dict)
    """Slots that need a task, each with its required node, or None for any node."""
    surplus: Mapping[int, str] = field(default_factory=dict)
    """Slots to remove, each with the reason."""

    @property
    def count(self) -> int:
        """The number of slots that the service should have."""
        return len(self.retained) + len(self.missing)


def desired_slots(snapshot: Snapshot, slots: Mapping[int, Slot]) -> DesiredSlots:
    """Return the slots that a service should have."""
    if snapshot.membership is not None and snapshot.membership.owner_name:
        return _paired(snapshot, snapshot.membership, slots)
    is_global = snapshot.spec.mode is ServiceMode.GLOBAL
    return _global(snapshot, slots) if is_global else _replicated(snapshot, slots)


def revision_for_new_slots(snapshot: Snapshot) -> int:
    """Return `find_stable_revision`, unless that revision must remain a single writer."""
    stable = find_stable_revision(snapshot)
    is_unsafe = is_single_writer(snapshot, stable, snapshot.spec.replicas)
    return snapshot.service.task_revision if is_unsafe else stable


def is_single_writer(snapshot: Snapshot, revision: int, replicas: int) -> bool:
    """Return whether an earlier task revision must not run this many replicas.

    Only the current spec has been validated with the current count.
    """
    service = snapshot.service
    spec = None if revision == service.task_revision else snapshot.spec_of(revision)
    if spec is None or not spec.mode.is_counted:
        return False
    retained = {target for t in snapshot.tasks if t.revision == revision for target, _ in t.volumes}
    scaled = replace(spec, replicas=replicas, autoscale=None)
    return find_contested_storage(scaled, service.writers, retained) is not None


def find_stable_revision(snapshot: Snapshot) -> int:
    """Return the task revision that new slots should run.

    While an update is paused, this is the pre-update revision, unless a later revision may already
    have modified the service's data.
    """
    status = snapshot.service.update
    if status is not None and status.state is UpdateState.PAUSED:
        earlier = snapshot.protected_task_revision() or snapshot.base_task_revision
        return earlier or snapshot.service.task_revision
    return snapshot.service.task_revision


def _paired(snapshot: Snapshot, membership: Membership, slots: Mapping[int, Slot]) -> DesiredSlots:
    """Return the slots of a dependent, which are those of its group's root."""
    desired = membership.root_slots
    # A service that is changing owners keeps running until it serves in the root's slots, which may
    # have other numbers. If two of its tasks must not overlap, it waits only for them to exist.
    if desired:
        is_early = bool(slots.keys() - desired.keys()) and not (
            snapshot.is_exclusive_to_slot
            or all(number in slots and slots[number].is_serving for number in desired)
        )
    else:
        is_early = not snapshot.spec.mode.is_counted or snapshot.spec.replicas > 0
    # A global service may have given a number to another node than the root has. The next task on
    # that node would be in another slot, and would not wait for this one.
    misplaced = {
        number
        for number, slot in slots.items()
        if desired.get(number) not in (None, slot.current.pinned_node_id, slot.current.node_id)
        if snapshot.has_single_writers and not membership.has_current_owner(slot.current.revision)
    }
    retained = {
        number: slot
        for number, slot in slots.items()
        if number not in misplaced
        if number in desired
        or (is_early and membership.has_other_owner(slot.current) and _may_wait(snapshot, slot))
        # An owner may be keeping the slot for the same reason.
        or number in membership.instances
    }
    return DesiredSlots(
        retained,
        {number: node_id for number, node_id in desired.items() if number not in slots},
        {number: "its owner has no such slot" for number in slots if number not in retained},
    )


def _may_wait(snapshot: Snapshot, slot: Slot) -> bool:
    """Return False for a global slot that is down or drained. Nothing tends it without an owner."""
    tasks = (task for task in slot.tasks if is_live(task) or may_serve(task))
    return snapshot.spec.mode.is_counted or any(
        not (snapshot.loss_reason(task) or snapshot.is_draining(task)) for task in tasks
    )


# ------------------------------------------------------------------------------ replicated


def _replicated(snapshot: Snapshot, slots: Mapping[int, Slot]) -> DesiredSlots:
    count = snapshot.spec.replicas
    retained = _slots_to_keep(snapshot, slots, count)
    new = itertools.islice(_free_numbers(slots), count - len(retained))
    return DesiredSlots(
        {number: slot for number, slot in slots.items() if number in retained},
        dict.fromkeys(new),
        {number: f"scaled down to {count}" for number in slots if number not in retained},
    )


def _slots_to_keep(snapshot: Snapshot, slots: Mapping[int, Slot], count: int) -> frozenset[int]:
    """Choose which slots to keep when scaling down.

    As in Swarm, slots that have stopped restarting are removed first, then unscheduled slots, then
    slots on the nodes with the most replicas, and finally the highest numbers.

    If any slot has local data, slots are kept by number instead, preferring those with retained
    anonymous volumes. Scaling up reuses the lowest numbers, and a service must not continue with
    another slot's data. A numbered service keeps its lowest slots whatever their state, since its
    members know each other by number, but it too prefers a slot with retained anonymous volumes.
    """
    if len(slots) <= count:
        return frozenset(slots)
    if any(is_numbered(member.spec) for member in (snapshot, *snapshot.dependents.values())):
        return frozenset(sorted(slots, key=lambda n: (not slots[n].current.volumes, n))[:count])
    # A slot may have data that only the target revision mounts, for example in a rollback.
    tasks = (t for s in slots.values() for t in (s.current, replace(s.current, revision=s.target)))
    pinned = {task.slot for task in tasks if snapshot.is_pinned(task)}
    if pinned:
        return frozenset(sorted(slots, key=lambda number: (number not in pinned, number))[:count])
    replicas: dict[NodeId, int] = {}
    ranked: list[tuple[int, int, int, int]] = []
    unknown = {n for n, slot in slots.items() if slot.representative.status.is_health_unknown}
    serving_first = sorted(slots, key=lambda n: (not slots[n].is_complete, n in unknown, n))
    for number in serving_first:
        representative = slots[number].representative
        if representative.node_id is None or representative.is_terminal:
            ranked.append((1, 0, len(ranked), number))
            continue
        replicas[representative.node_id] = replicas.get(representative.node_id, 0) + 1
        ranked.append((0, replicas[representative.node_id], len(ranked), number))
    return frozenset(entry[-1] for entry in sorted(ranked)[:count])


# ---------------------------------------------------------------------------------- global


def _global(snapshot: Snapshot, slots: Mapping[int, Slot]) -> DesiredSlots:
    retained: dict[int, Slot] = {}
    surplus: dict[int, str] = {}
    revision = revision_for_new_slots(snapshot)
    # Joining a group moves slots to the root's nodes one by one. If that is undone halfway, a node
    # has two slots, and keeps the one with the oldest task.
    oldest = sort_by_age((*slot.predecessors, slot.current)[0] for slot in slots.values())
    by_node = {task.pinned_node_id: task.slot for task in reversed(oldest)}
    duplicates = slots.keys() - by_node.values()
    for number, slot in slots.items():
        node = snapshot.nodes.get(slot.current.pinned_node_id or NodeId(""))
        slot_revision = slot.current.revision if slot.current.is_wanted else revision
        is_placed = slot.was_ever_placed
        reason = (
            "node removed"
            if node is None
            else snapshot.unfit_reason(node, slot_revision, is_placed=is_placed)
            or _find_departed_dependent(snapshot, number, node.id)
        )
        if number in duplicates:
            surplus[number] = "its node has another slot"
        elif reason is None:
            retained[number] = slot
        elif node is None or not is_given_up(slot.current):
            surplus[number] = reason
        # Slots that completed or stopped restarting stay that way when their node becomes eligible
        # again.
    vacant = eligible_nodes(snapshot, by_node, revision)
    return DesiredSlots(retained, _number_nodes(snapshot, slots, vacant) if vacant else {}, surplus)


def _number_nodes(
    snapshot: Snapshot, slots: Container[int], node_ids: Iterable[NodeId]
) -> dict[int, NodeId]:
    """Choose the numbers of a global service's new slots.

    A node keeps the number of a slot that was just removed, whose task may still be stopping.
    Otherwise, it has one number in the whole stack, because a group pairs slots by number.
    """
    own = {task.slot: task.pinned_node_id for task in snapshot.tasks}
    taken = {n: node_id for n, node_id in snapshot.stack_slots().items() if n not in own} | own
    numbers = {node_id: number for number, node_id in taken.items() if number not in slots}
    free = _free_numbers(taken)
    return {numbers.get(node_id) or next(free): node_id for node_id in node_ids}


def _find_departed_dependent(snapshot: Snapshot, number: int, node_id: NodeId) -> str | None:
    """Return why a global root's slot will never be complete again, or None if it may be."""
    for member in snapshot.dependents.values():
        placed = (task for task in member.tasks_in_slot(number) if task.node_id is not None)
        is_vacant = all(task.desired_state is DesiredState.REMOVE for task in placed)
        if is_vacant and member.has_left(node_id):
            return f"{member.service.name} cannot run on the node"
    return None


def eligible_nodes(
    snapshot: Snapshot, excluded: Container[NodeId | None], revision: int
) -> list[NodeId]:
    """Return the nodes that can run tasks of a revision, except those in `excluded`.

    Resources are not checked here; the scheduler does that.
    """
    return [
        node.id
        for node in snapshot.nodes.values()
        if node.id not in excluded
        and node.runs_tasks
        and accepts_tasks(node)
        and snapshot.unfit_reason(node, revision, is_placed=False) is None
    ]


def _free_numbers(taken: Container[int]) -> Iterator[int]:
    """Yield unused slot numbers, starting at 1."""
    return (number for number in itertools.count(1) if number not in taken)
