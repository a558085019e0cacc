"""Spreads a service over the values of node labels.

Nodes form a tree with one level per label. At each level, a task goes to the branch with the fewest
tasks of its service that has a suitable node, and finally to the best node there. Branches where
tasks keep failing on all suitable nodes come last. Tasks are placed one by one, so branches stay
balanced even when some are full. (Swarm divides all tasks in advance, which leaves branches
unbalanced when one is full.)
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable, Sequence

from skep.domain.base import NodeId, ServiceId
from skep.domain.options.constraints import branch_of
from skep.manager.scheduler.core.filters import (
    Demand,
    Filter,
    NodeLoad,
    RunSlot,
    SlotCount,
    filters_for,
    first_refusal,
)
from skep.manager.scheduler.core.loadindex import EmptiestFirst

# With this many recent failures of one task revision, a node comes last: the node is probably at
# fault, not the tasks. The number is Swarm's.
FAULTY_NODE_FAILURES = 5
# A node that may be lost comes after all others.
_SUSPICIOUS = 1 << 30
# The tree is walked recursively. Further preferences of a spec are ignored.
DEPTH_LIMIT = 16

Rank = tuple[int, int, int, str, NodeId]


def rank(load: NodeLoad, service_id: ServiceId, revision: int, slot: RunSlot | None) -> Rank:
    """Sort key for nodes that pass every filter; the lowest is the best, and no two are equal.
    Tasks in `slot` aren't counted."""
    active = load.by_service.get(service_id)
    own = 0 if slot is None or active is None else active.by_slot.get(slot, 0)
    node = load.node
    return (
        doubts(load, service_id, revision),
        0 if active is None else active.total - own,
        load.tasks - own,
        node.name,
        node.id,
    )


def doubts(load: NodeLoad, service_id: ServiceId, revision: int) -> int:
    """How much speaks against a node, though it may be used: that it may be lost, and the recent
    failures of a task revision there, unless these are only a few."""
    failures = load.failures.get((service_id, revision), 0) if load.failures else 0
    faults = failures if failures >= FAULTY_NODE_FAILURES else 0
    return faults + _SUSPICIOUS if load.is_suspicious else faults


class NodeGroup:
    """Nodes grouped by the values of labels. Services that spread over the same labels share it.
    `emptiest_first` is the order of all these nodes, if that is known already."""

    def __init__(
        self,
        loads: Collection[NodeLoad],
        preferences: Sequence[str],
        emptiest_first: EmptiestFirst | None = None,
    ) -> None:
        self.loads = loads
        self.preference = preferences[0] if preferences else None
        self.parts = {
            value: NodeGroup(part, preferences[1:DEPTH_LIMIT])
            for value, part in self.split(loads).items()
        }
        self.emptiest_first = emptiest_first or EmptiestFirst(loads)

    def split(self, loads: Iterable[NodeLoad]) -> dict[str, list[NodeLoad]]:
        """Some of its nodes by the parts that they are in; empty if it has no parts."""
        parts: dict[str, list[NodeLoad]] = {}
        if self.preference is not None:
            for load in loads:
                parts.setdefault(branch_of(self.preference, load.node), []).append(load)
        return parts


class Branch:
    """A group of nodes with the tasks of one service and revision, for one pass. Nodes only fill
    up during a pass. `used` are those of them where the service has wanted tasks. One that
    `is_part` of another is compared with the other parts."""

    def __init__(
        self,
        group: NodeGroup,
        service_id: ServiceId,
        revision: int,
        used: Collection[NodeLoad],
        *,
        is_part: bool = False,
    ) -> None:
        self._service_id = service_id
        self._revision = revision
        self._group = group
        used_in = group.split(used)
        self._children = {
            value: Branch(part, service_id, revision, used_in.get(value, ()), is_part=True)
            for value, part in group.parts.items()
        }
        self._tasks = sum(load.tasks for load in group.loads) if is_part else 0
        self._active = SlotCount()
        self._by_slot: dict[RunSlot, list[NodeLoad]] = {}
        # Nodes by their last known rank. Ranks only grow, so the first one that is still correct is
        # the best. Refused nodes are dropped.
        self._heap: list[tuple[Rank, NodeLoad]] | None = None
        # How many more nodes to look at before it pays to rank all of them.
        self._patience = len(group.loads)
        self._filters: tuple[Filter, ...] | None = None
        for child in self._children.values():
            for slot, count in child._active.by_slot.items():
                self._active.add(slot, count)
        if group.preference is None:
            self._count_nodes(used)

    def _count_nodes(self, used: Iterable[NodeLoad]) -> None:
        for load in used:
            for slot, count in load.by_service[self._service_id].by_slot.items():
                self._active.add(slot, count)
                self._by_slot.setdefault(slot, []).append(load)

    def best(self, demand: Demand) -> NodeLoad | None:
        """The node for one more task; None if no node is suitable."""
        if self._group.preference is None:
            return self._best_node(demand)
        slot = demand.task.run_slot
        ranked = sorted(self._children.items(), key=lambda item: (*item[1]._usage(slot), item[0]))
        doubtful: list[NodeLoad] = []
        for _, child in ranked:
            best = child.best(demand)
            if best is not None and not self._doubts(best):
                return best
            doubtful += [best] if best is not None else []
        return min(doubtful, key=self._doubts, default=None)

    def count(self, demand: Demand, load: NodeLoad) -> None:
        """Count a task that was assigned to one of the nodes."""
        slot = demand.task.run_slot
        self._tasks += 1
        self._active.add(slot)
        if self._group.preference is not None:
            self._children[branch_of(self._group.preference, load.node)].count(demand, load)
        elif load not in self._by_slot.setdefault(slot, []):
            self._by_slot[slot].append(load)

    def _usage(self, slot: RunSlot) -> tuple[int, float]:
        """The service's tasks in other slots, then the tasks per node: those at the start of the
        pass, plus the service's new ones."""
        return self._active.others(slot), self._tasks / len(self._group.loads)

    def _doubts(self, load: NodeLoad) -> int:
        return doubts(load, self._service_id, self._revision)

    def _rank(self, load: NodeLoad, slot: RunSlot | None = None) -> Rank:
        return rank(load, self._service_id, self._revision, slot)

    def _best_node(self, demand: Demand) -> NodeLoad | None:
        # The heap's ranks don't apply to nodes that already have this slot.
        slot = demand.task.run_slot
        first = self._first(demand)
        there = self._by_slot.get(slot)
        if there is None:
            return first
        fitting = [load for load in there if first_refusal(load, demand) is None]
        if first is not None:
            fitting.append(first)
        return min(fitting, key=lambda load: self._rank(load, slot), default=None)

    def _first(self, demand: Demand) -> NodeLoad | None:
        if self._filters is None:
            self._filters = filters_for(demand)
        return self._unused(demand, self._filters) or self._first_ranked(demand, self._filters)

    def _unused(self, demand: Demand, filters: tuple[Filter, ...]) -> NodeLoad | None:
        """The least used node without tasks of the service, if that is found soon. None ranks
        lower."""
        for load in self._group.emptiest_first if self._patience > 0 else ():
            is_first = self._service_id not in load.by_service and not self._doubts(load)
            if is_first and first_refusal(load, demand, filters) is None:
                return load
            self._patience -= 1
            if self._patience <= 0:
                break
        return None

    def _first_ranked(self, demand: Demand, filters: tuple[Filter, ...]) -> NodeLoad | None:
        if self._heap is None:
            self._heap = [(self._rank(load), load) for load in self._group.emptiest_first]
            heapq.heapify(self._heap)
        while self._heap:
            known, load = self._heap[0]
            present = self._rank(load)
            if present != known:
                heapq.heapreplace(self._heap, (present, load))
            elif first_refusal(load, demand, filters) is None:
                return load
            else:
                heapq.heappop(self._heap)
        return None
