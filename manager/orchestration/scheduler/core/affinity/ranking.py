"""Chooses among the nodes that the required affinity rules allow.

Services are placed one at a time and in any order, so each choice leaves the others a solution. A
task goes, in this order of priority, to a node:

1. that its followers need, because their storage or constraints allow no other,
2. that is not suspected of being lost or isolated,
3. on which its followers run without it,
4. that a rival can do without,
5. that has capacity for its followers,
6. on which its revision is not failing,
7. that meets the most preferred rules.

The usual spreading breaks ties.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator

from skep.domain.affinity import Link, list_reachable
from skep.domain.base import NodeId
from skep.domain.rows.objects import Task
from skep.domain.spec.service import Resources
from skep.manager.orchestration.scheduler.core.affinity import rules
from skep.manager.orchestration.scheduler.core.affinity.layout import NO_SLOT, Layout, Nodes
from skep.manager.orchestration.scheduler.core.filters import (
    accepts_tasks,
    first_failed_filter,
)
from skep.manager.orchestration.scheduler.core.load import NodeLoad
from skep.manager.orchestration.scheduler.core.spread import is_unreliable, node_penalty
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements

# The number of a follower's tasks for which a node's capacity is tested.
COPIES_LIMIT = 16


class Ranking:
    """Ranks the nodes for one task, disregarding the other tasks of its slot. Lower is better."""

    def __init__(self, layout: Layout, task: Task) -> None:
        self._layout, self._graph = layout, layout.graph
        self._name, self._slot = layout.vertices[task.service_id], layout.slot_of(task)
        self._footprint = layout.footprint(self._name)

    @functools.cached_property
    def _hosts(self) -> set[NodeId]:
        return self._footprint.list_hosts(self._slot)

    def rank(self, load: NodeLoad, requirements: TaskRequirements) -> tuple[int, ...]:
        """Return the sort key of a node that the task fits on."""
        node_id, task = load.node.id, requirements.task
        unmet, is_deserting = self.measure_need(node_id)
        return (
            unmet,
            is_unreliable(load),
            is_deserting,
            sum(weight for nodes, weight in self._scarce if node_id in nodes),
            self._count_left_out(load, requirements),
            node_penalty(load, task.service_id, task.revision),
            sum(self._measure_miss(link, node_id) for link in self._preferences),
        )

    def measure_need(self, node_id: NodeId) -> tuple[int, int]:
        """Return the parts of a node's rank that keep the task with its followers."""
        unmet = sum(node_id not in nodes for nodes in self._demands)
        return unmet, not self._has_lone_follower(node_id)

    # ------------------------------------------------------------------------------- followers

    @functools.cached_property
    def _preceded(self) -> list[str]:
        """The service, and the targets that have no node and will therefore join it."""

        def list_absent(name: str) -> Iterator[str]:
            targets = self._graph.targets_of(name)
            return (target for target in targets if not self._layout.footprint(target).staying)

        return list_reachable((self._name,), list_absent)

    @functools.cached_property
    def _demands(self) -> list[Nodes]:
        """For each follower's slot that none of its target's nodes suits, the nodes that do."""
        layout, demands = self._layout, list[Nodes]()
        for target in self._preceded:
            limits = {target: layout.list_eligible(target)}
            for name in (pending := [target]):
                for follower in self._graph.followers_of(name):
                    if follower in limits or follower == self._name or layout.is_global(follower):
                        continue
                    pending.append(follower)
                    limit = limits[follower] = self._limit_follower(follower, name, limits[name])
                    hosts = self._hosts if target == self._name else set()
                    options = (nodes & limit for nodes in layout.count_options(follower))
                    demands += (nodes for nodes in options if nodes.isdisjoint(hosts))
        return demands

    def _limit_follower(self, follower: str, target: str, nodes: Nodes) -> Nodes:
        """Return the nodes on which a follower could meet one target, given its other rules."""
        layout = self._layout
        nodes &= layout.list_eligible(follower)
        for link in self._graph.rival_links(follower):
            if link.source != link.target and link.other(follower) != self._name:
                nodes -= layout.footprint(link.other(follower)).list_hosts()
        for other in self._graph.targets_of(follower):
            if other not in (target, self._name):
                nodes &= layout.list_eligible(other)
                nodes = nodes & layout.footprint(other).list_hosts() or nodes
        return nodes

    def _has_lone_follower(self, node_id: NodeId) -> bool:
        """Return whether a follower stays on a node that has no other slot of the service."""
        followers = map(self._layout.footprint, self._graph.followers_of(self._name))
        return node_id not in self._hosts and any(f.is_host(node_id) for f in followers)

    @functools.cached_property
    def _arrivals(self) -> list[tuple[str, list[TaskRequirements]]]:
        """The services that are likely to join the task, each with its share of their tasks."""
        layout, arrivals = self._layout, []
        node_count = min(map(layout.count_slots, self._preceded))
        for name in list_reachable(self._preceded, self._graph.followers_of):
            slots, eligible = layout.count_slots(name), layout.list_eligible(name)
            if len(self._hosts & eligible) >= min(slots, node_count):
                continue
            count = 1 if layout.is_global(name) else min(-(-slots // node_count), COPIES_LIMIT)
            if name in self._preceded[1:] or not _has_reservations(layout.describe(name, 1)):
                count = 1
            first = 2 if name == self._name else 1
            arrivals.append((name, [layout.describe(name, n) for n in range(first, count + 1)]))
        return arrivals

    def _count_left_out(self, load: NodeLoad, requirements: TaskRequirements) -> int:
        """Return the number of the arriving tasks for which a node would make no new capacity."""
        layout, node_id = self._layout, load.node.id
        left_out, counted = 0, [requirements]
        for name, tasks in self._arrivals:
            is_possible = node_id in layout.list_eligible(name) and node_id not in self._hosts
            if not is_possible or rules.find_conflict(layout, name, NO_SLOT, node_id):
                left_out += len(tasks)
            elif not layout.footprint(name).is_host(node_id):
                for task in tasks:
                    with rules.counting(load, counted):
                        is_fit = first_failed_filter(load, task) is None
                    counted += [task] if is_fit else []
                    left_out += not is_fit
        return left_out

    # ---------------------------------------------------------------------------------- rivals

    @functools.cached_property
    def _rivals(self) -> list[str]:
        others = (link.other(self._name) for link in self._graph.rival_links(self._name))
        return [name for name in dict.fromkeys(others) if name != self._name]

    @functools.cached_property
    def _scarce(self) -> list[tuple[Nodes, int]]:
        """The last nodes that are left for rivals with unplaced slots, each set with a weight."""
        layout, scarce = self._layout, []
        for name in self._rivals:
            if layout.is_global(name) or not layout.count_unplaced(name):
                continue
            for nodes, slots in layout.count_options(name).items():
                usable = [id_ for id_ in nodes if self._is_within_reach(name, id_)]
                free = frozenset(id_ for id_ in usable if self._is_left_for(name, id_))
                if len(free) <= _count_needed_nodes(layout, name, slots):
                    scarce.append((free, len(self._rivals) + 1))
                elif len(free) <= min(slots, len(usable) // 2):
                    # The rival could do with fewer nodes, but deserves its share.
                    scarce.append((free, 1))
        return scarce

    def _is_within_reach(self, name: str, node_id: NodeId) -> bool:
        is_up = accepts_tasks(self._layout.nodes[node_id])
        return is_up and rules.plan_targets(self._layout, name, NO_SLOT, node_id)[0] is None

    def _is_left_for(self, name: str, node_id: NodeId) -> bool:
        others = (link.other(name) for link in self._graph.rival_links(name))
        return node_id not in self._hosts and not any(
            self._layout.footprint(other).is_host(node_id)
            for other in others
            if other not in (name, self._name)
        )

    # ----------------------------------------------------------------------------- preferences

    @functools.cached_property
    def _preferences(self) -> list[Link]:
        return [link for link in self._graph.links_of(self._name) if not link.rule.is_required]

    def _measure_miss(self, link: Link, node_id: NodeId) -> int:
        """Return 0 if a node meets a preferred rule, 2 if it does not, and 1 if it may."""
        layout, other = self._layout, link.other(self._name)
        if other == self._name:
            return 2 * (node_id in self._hosts)
        footprint = layout.footprint(other)
        if footprint.is_host(node_id):
            # A second task of a target does not help the other service.
            is_met = link.is_same and (link.source == self._name or node_id not in self._hosts)
            return 0 if is_met else 2
        may_arrive = not footprint.staying and node_id in layout.list_eligible(other)
        if link.is_same:
            return 1 if may_arrive and not (link.source == other and self._hosts) else 2
        return int(may_arrive and node_id not in self._hosts)


def _has_reservations(requirements: TaskRequirements) -> bool:
    members = requirements, *requirements.companions
    return any(member.spec.reservations != Resources() for member in members)


def _count_needed_nodes(layout: Layout, name: str, slots: int) -> int:
    """Return the smallest number of nodes on which this many slots of a service can run."""
    if any(link.source == link.target for link in layout.graph.rival_links(name)):
        return slots
    return -(-slots // (layout.services[name].spec.task.placement.max_replicas_per_node or slots))
