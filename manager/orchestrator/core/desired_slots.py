"""Determines which slots a service should have, and on which nodes.

`reconcile` calls `desired_slots` at the start of each pass. A replicated service has a number of
slots, placed by the scheduler. A global service has one slot on each suitable node, which never
moves:

- its task stops when the node is drained, no longer meets the constraints, or is removed;
- a paused node keeps its task, but gets no new one;
- if the node is down, the task stays wanted and continues when the node returns.
"""

from __future__ import annotations

import itertools
from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass, field

from skep.domain.base import NodeId
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import ServiceMode
from skep.manager.orchestrator.core.slots import Slot, is_given_up
from skep.manager.orchestrator.core.snapshot import Snapshot
from skep.manager.scheduler.core.filters import takes_tasks


@dataclass(frozen=True)
class DesiredSlots:
    """The slots that a service should have.

    `kept` slots exist already. `missing` slots need a task, on the given node or on any (None).
    `surplus` slots are to be removed, for the given reasons.
    """

    kept: Mapping[int, Slot]
    missing: Mapping[int, NodeId | None] = field(default_factory=dict)
    surplus: Mapping[int, str] = field(default_factory=dict)

    @property
    def count(self) -> int:
        """The number of slots that the service should have."""
        return len(self.kept) + len(self.missing)


def desired_slots(snapshot: Snapshot, slots: Mapping[int, Slot]) -> DesiredSlots:
    """Determines the slots that a service should have."""
    is_global = snapshot.spec.mode is ServiceMode.GLOBAL
    return _global(snapshot, slots) if is_global else _replicated(snapshot, slots)


def revision_for_new_slots(snapshot: Snapshot) -> int:
    """The task revision of new slots. While an update is paused, that is the one from before it,
    unless a later one has already had the service's data."""
    status = snapshot.service.update
    if status is not None and status.state is UpdateState.PAUSED:
        earlier = snapshot.protected_task_revision() or snapshot.base_task_revision
        return earlier or snapshot.service.task_revision
    return snapshot.service.task_revision


# ------------------------------------------------------------------------------ replicated


def _replicated(snapshot: Snapshot, slots: Mapping[int, Slot]) -> DesiredSlots:
    count = snapshot.spec.replicas
    kept = _slots_to_keep(snapshot, slots, count)
    new = itertools.islice(_free_numbers(slots), count - len(kept))
    return DesiredSlots(
        {number: slot for number, slot in slots.items() if number in kept},
        dict.fromkeys(new),
        {number: f"scaled down to {count}" for number in slots if number not in kept},
    )


def _slots_to_keep(snapshot: Snapshot, slots: Mapping[int, Slot], count: int) -> frozenset[int]:
    """Chooses the slots to keep. As in Swarm, slots that were given up are removed first, then
    unplaced ones, then those on the nodes with the most replicas, then the highest numbers.

    Slots with local data are kept by number instead, since scaling up reuses the lowest numbers: a
    service must not continue with another slot's data. Retained anonymous volumes come first."""
    if len(slots) <= count:
        return frozenset(slots)
    pinned = [number for number, slot in slots.items() if snapshot.is_pinned(slot.current)]
    if pinned:
        return frozenset(sorted(slots, key=lambda number: (number not in pinned, number))[:count])
    copies: dict[NodeId, int] = {}
    ranked: list[tuple[int, int, int, int]] = []
    by_life = sorted(slots, key=lambda number: (not slots[number].is_serving, number))
    for number in by_life:
        representative = slots[number].representative
        if representative.node_id is None or representative.is_terminal:
            ranked.append((1, 0, len(ranked), number))
            continue
        copies[representative.node_id] = copies.get(representative.node_id, 0) + 1
        ranked.append((0, copies[representative.node_id], len(ranked), number))
    return frozenset(entry[-1] for entry in sorted(ranked)[:count])


# ---------------------------------------------------------------------------------- global


def _global(snapshot: Snapshot, slots: Mapping[int, Slot]) -> DesiredSlots:
    kept: dict[int, Slot] = {}
    surplus: dict[int, str] = {}
    revision = revision_for_new_slots(snapshot)
    for number, slot in slots.items():
        node = snapshot.nodes.get(slot.current.pinned_node_id or NodeId(""))
        own = slot.current.revision if slot.current.is_wanted else revision
        is_placed = slot.was_ever_placed
        why = (
            "node removed"
            if node is None
            else snapshot.unfit_reason(node, own, is_placed=is_placed)
        )
        if why is None:
            kept[number] = slot
        elif node is None or not is_given_up(slot.current):
            surplus[number] = why
        # Completed and given-up slots stay that way when their node is suitable again.
    has_slot = {slot.current.pinned_node_id for slot in slots.values()}
    lacking = nodes_without(snapshot, has_slot, revision)
    # A node whose slot was just removed gets the same number again, since the old task may still be
    # stopping.
    numbers = {task.pinned_node_id: task.slot for task in snapshot.tasks}
    free = _free_numbers({task.slot for task in snapshot.tasks})
    return DesiredSlots(kept, {numbers.get(id_) or next(free): id_ for id_ in lacking}, surplus)


def nodes_without(snapshot: Snapshot, had: Container[NodeId | None], revision: int) -> list[NodeId]:
    """The nodes that can run tasks of a revision, except those in `had`. Whether they have
    enough resources is left to the scheduler."""
    return [
        node.id
        for node in snapshot.nodes.values()
        if node.id not in had
        and node.runs_tasks
        and takes_tasks(node)
        and snapshot.unfit_reason(node, revision, is_placed=False) is None
    ]


def _free_numbers(taken: Container[int]) -> Iterator[int]:
    """Unused slot numbers, from 1."""
    return (number for number in itertools.count(1) if number not in taken)
