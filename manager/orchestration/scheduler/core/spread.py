"""Spreads a service over the values of node labels.

Nodes form a tree with one level per label. At each level, a task goes to the branch that has a
suitable node and the fewest tasks for the service, and finally to the best node in that branch.
Branches in which tasks keep failing on all suitable nodes come last. Tasks are placed one by one,
so branches stay balanced even when some are full. (Swarm divides all tasks in advance, which leaves
branches unbalanced when one is full.)
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable, Sequence

from skep.domain.base import NodeId, ServiceId
from skep.domain.options.constraints import branch_of
from skep.domain.rows.outages import NETPROXY, OutageStage
from skep.manager.orchestration.scheduler.core.filters import (
    Filter,
    filters_for,
    first_failed_filter,
)
from skep.manager.orchestration.scheduler.core.load import NodeLoad, RunSlot, SlotCount
from skep.manager.orchestration.scheduler.core.loadindex import LeastLoadedFirst
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements

# A node with this many recent failures of one task revision is ranked last, since the node is
# probably at fault rather than the tasks. Swarm uses the same number.
FAULTY_NODE_FAILURES = 5
# A node that may be lost is ranked after all other nodes.
_SUSPICIOUS = 1 << 30
# Tasks on an isolated node run, but other nodes cannot reach them. This is only a preference, so
# that pinned and global tasks, and tasks that fit nowhere else, are still placed.
_ISOLATED = 1 << 29
# The tree is walked recursively. Preferences beyond this depth are ignored.
DEPTH_LIMIT = 16

Rank = tuple[int, int, int, str, NodeId]


def rank(load: NodeLoad, service_id: ServiceId, revision: int, slot: RunSlot | None) -> Rank:
    """Return the sort key of a node that passes every filter.

    Lower is better, and no two nodes have the same key. Tasks in `slot` are not counted.
    """
    active = load.by_service.get(service_id)
    in_slot = 0 if slot is None or active is None else active.by_slot.get(slot, 0)
    node = load.node
    return (
        node_penalty(load, service_id, revision),
        0 if active is None else active.total - in_slot,
        load.tasks - in_slot,
        node.name,
        node.id,
    )


def is_unreliable(load: NodeLoad) -> bool:
    """Return whether a node may be lost or isolated, whatever the service."""
    return node_penalty(load, ServiceId(""), 0) > 0


def node_penalty(load: NodeLoad, service_id: ServiceId, revision: int) -> int:
    """Return the ranking penalty of a node that may be failing, or that fails a revision."""
    failures = load.failures.get((service_id, revision), 0) if load.failures else 0
    faults = failures if failures >= FAULTY_NODE_FAILURES else 0
    if load.node.path_faults and load.node.is_isolated:
        faults += _ISOLATED
    is_suspicious = load.is_suspicious
    if load.node.outages:
        # Filters handle the other outages, and only for the tasks that they affect.
        is_suspicious = is_suspicious or any(
            outage.stage is OutageStage.BRIEF or outage.component == NETPROXY
            for outage in load.node.outages
        )
    return faults + _SUSPICIOUS if is_suspicious else faults


class NodeGroup:
    """Nodes grouped by label values, shared by all services that spread over the same labels.

    `least_loaded` is the existing order of these nodes, if the caller has one.
    """

    def __init__(
        self,
        loads: Collection[NodeLoad],
        preferences: Sequence[str],
        least_loaded: LeastLoadedFirst | None = None,
    ) -> None:
        self.loads = loads
        self.preference = preferences[0] if preferences else None
        self.subgroups = {
            value: NodeGroup(part, preferences[1:DEPTH_LIMIT])
            for value, part in self.split(loads).items()
        }
        self.least_loaded = least_loaded or LeastLoadedFirst(loads)

    def split(self, loads: Iterable[NodeLoad]) -> dict[str, list[NodeLoad]]:
        """Partition some of the group's nodes by subgroup. Empty if the group has no subgroups."""
        subgroups: dict[str, list[NodeLoad]] = {}
        if self.preference is not None:
            for load in loads:
                subgroups.setdefault(branch_of(self.preference, load.node), []).append(load)
        return subgroups


class Branch:
    """Per-pass scheduling state of one service revision within a node group.

    Node load only increases during a pass. `used` lists the group's nodes on which the service has
    desired tasks. A branch with `is_child` set is compared with its siblings.
    """

    def __init__(
        self,
        group: NodeGroup,
        service_id: ServiceId,
        revision: int,
        used: Collection[NodeLoad],
        *,
        is_child: bool = False,
    ) -> None:
        self._service_id = service_id
        self._revision = revision
        self._group = group
        used_in = group.split(used)
        self._children = {
            value: Branch(part, service_id, revision, used_in.get(value, ()), is_child=True)
            for value, part in group.subgroups.items()
        }
        self._tasks = sum(load.tasks for load in group.loads) if is_child else 0
        self._active = SlotCount()
        self._by_slot: dict[RunSlot, list[NodeLoad]] = {}
        # Nodes by their last known rank. Ranks only increase, so the first entry with a current
        # rank is the best. Rejected nodes are dropped.
        self._heap: list[tuple[Rank, NodeLoad]] | None = None
        # Number of nodes left to scan before it becomes cheaper to rank them all.
        self._scan_budget = len(group.loads)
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

    def best(self, requirements: TaskRequirements) -> NodeLoad | None:
        """Return the best node for another task, or None if no node is suitable."""
        if self._group.preference is None:
            return self._best_node(requirements)
        slot = requirements.task.run_slot
        ranked = sorted(self._children.items(), key=lambda item: (*item[1]._usage(slot), item[0]))
        penalized: list[NodeLoad] = []
        for _, child in ranked:
            best = child.best(requirements)
            if best is not None and not self._penalty(best):
                return best
            penalized += [best] if best is not None else []
        return min(penalized, key=self._penalty, default=None)

    def count(self, requirements: TaskRequirements, load: NodeLoad) -> None:
        """Count a task that was assigned to one of the branch's nodes."""
        slot = requirements.task.run_slot
        self._tasks += 1
        self._active.add(slot)
        if self._group.preference is not None:
            self._children[branch_of(self._group.preference, load.node)].count(requirements, load)
        elif load not in self._by_slot.setdefault(slot, []):
            self._by_slot[slot].append(load)

    def _usage(self, slot: RunSlot) -> tuple[int, float]:
        """Return the number of the service's tasks in other slots, and the average tasks per node.

        The average covers the tasks at the start of the pass plus the service's new tasks.
        """
        return self._active.excluding(slot), self._tasks / len(self._group.loads)

    def _penalty(self, load: NodeLoad) -> int:
        return node_penalty(load, self._service_id, self._revision)

    def _rank(self, load: NodeLoad, slot: RunSlot | None = None) -> Rank:
        return rank(load, self._service_id, self._revision, slot)

    def _best_node(self, requirements: TaskRequirements) -> NodeLoad | None:
        # The heap's ranks do not apply to nodes that already run this slot.
        slot = requirements.task.run_slot
        first = self._first(requirements)
        slot_nodes = self._by_slot.get(slot)
        if slot_nodes is None:
            return first
        fitting = [load for load in slot_nodes if first_failed_filter(load, requirements) is None]
        if first is not None:
            fitting.append(first)
        return min(fitting, key=lambda load: self._rank(load, slot), default=None)

    def _first(self, requirements: TaskRequirements) -> NodeLoad | None:
        if self._filters is None:
            self._filters = filters_for(requirements)
        return self._unused(requirements, self._filters) or self._first_ranked(
            requirements, self._filters
        )

    def _unused(
        self, requirements: TaskRequirements, filters: tuple[Filter, ...]
    ) -> NodeLoad | None:
        """Return the least loaded node without tasks of the service, if one is found quickly.

        No other node can have a better rank.
        """
        for load in self._group.least_loaded if self._scan_budget > 0 else ():
            is_first = self._service_id not in load.by_service and not self._penalty(load)
            if is_first and first_failed_filter(load, requirements, filters) is None:
                return load
            self._scan_budget -= 1
            if self._scan_budget <= 0:
                break
        return None

    def _first_ranked(
        self, requirements: TaskRequirements, filters: tuple[Filter, ...]
    ) -> NodeLoad | None:
        if self._heap is None:
            self._heap = [(self._rank(load), load) for load in self._group.least_loaded]
            heapq.heapify(self._heap)
        while self._heap:
            cached_rank, load = self._heap[0]
            current_rank = self._rank(load)
            if current_rank != cached_rank:
                heapq.heapreplace(self._heap, (current_rank, load))
            elif first_failed_filter(load, requirements, filters) is None:
                return load
            else:
                heapq.heappop(self._heap)
        return None
