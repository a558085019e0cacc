"""Implements `TaskRequirements.affinity`, through which every placement observes the rules."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from skep.domain.affinity import KEY, list_reachable
from skep.domain.base import NodeId, ServiceId, replace
from skep.domain.rows.objects import Task
from skep.domain.rows.states import DesiredState
from skep.domain.spec.service import ServiceMode
from skep.manager.orchestration.scheduler.core.affinity import rules
from skep.manager.orchestration.scheduler.core.affinity.layout import NO_SLOT, Layout
from skep.manager.orchestration.scheduler.core.affinity.ranking import Ranking
from skep.manager.orchestration.scheduler.core.filters import (
    Filter,
    affinity_filter,
    first_failed_filter,
)
from skep.manager.orchestration.scheduler.core.load import NodeLoad
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements

_STEPS_PER_RULE = 30
_OUTRANKED = affinity_filter(f"{KEY} of its followers")


@dataclass(frozen=True, eq=False)
class StackRules:
    """The affinity rules of a stack, as they apply to one of its tasks."""

    layout: Layout
    chosen: frozenset[NodeId] | None = None
    """The nodes that `narrow` has left."""
    awaits_targets: bool = False
    """Whether it suffices that the task's targets could move to a node with it."""

    def check(self, load: NodeLoad, requirements: TaskRequirements) -> Filter | None:
        """Return the filter of a rule that keeps a task off a node, or None."""
        task, node_id, layout = requirements.task, load.node.id, self.layout
        if self.chosen:
            return None if node_id in self.chosen else _OUTRANKED
        if self.awaits_targets:
            name = layout.vertices[task.service_id]
            link = rules.find_conflict(layout, name, layout.slot_of(task), node_id)
            link = link or rules.find_unreachable(layout, name, node_id)
        else:
            link = rules.find_violation(layout, load, requirements)
        if link is not None:
            return affinity_filter(f"{KEY} rule '{link.describe()}'")
        return None if self.chosen is None else _OUTRANKED

    def find_exclusion(self, service_id: ServiceId, node_id: NodeId) -> str | None:
        """Return why a global service gets no new task on a node, or None."""
        link = rules.find_missing_for_global(self.layout, self.layout.vertices[service_id], node_id)
        return link and f"{KEY}: {link.describe()}"

    def narrow(self, requirements: TaskRequirements, loads: Collection[NodeLoad]) -> StackRules:
        """Return the rules, restricted to the best of these nodes."""
        ranking = Ranking(self.layout, requirements.task)
        fitting = [load for load in loads if first_failed_filter(load, requirements) is None]
        ranks = {load.node.id: ranking.rank(load, requirements) for load in fitting}
        best = min(ranks.values(), default=None)
        if best is None:
            return self
        chosen = frozenset(node_id for node_id, rank in ranks.items() if rank == best)
        if self._must_replace_in_place(requirements, loads, ranking, min(chosen), ranks):
            chosen = frozenset()
        return StackRules(self.layout, chosen)

    def _must_replace_in_place(
        self,
        requirements: TaskRequirements,
        loads: Collection[NodeLoad],
        ranking: Ranking,
        best: NodeId,
        fitting: Collection[NodeId],
    ) -> bool:
        """Return whether a task should wait for its predecessor's capacity, next to its followers.

        The task is then unschedulable, which makes it take its predecessor's place.
        """
        layout, task = self.layout, requirements.task
        name, slot = layout.vertices[task.service_id], layout.slot_of(task)
        old = layout.footprint(name).staying.get(slot)
        load = next((load for load in loads if old and load.node.id == old.node_id), None)
        if old is None or load is None or slot == NO_SLOT or load.node.id in fitting:
            return False
        update = layout.services[name].update
        if task.desired_state is DesiredState.READY:
            may_wait = not layout.services[name].is_canary_task(task)
        else:
            may_stop_first = bool(update and update.may_stop_first and update.state.is_active)
            may_wait = may_stop_first and old.revision != task.revision and old.status.is_up
        is_better = ranking.measure_need(load.node.id) < ranking.measure_need(best)
        replaced = layout.read(old) if is_better and may_wait else None
        if replaced is None:
            return False
        with load.without([replaced]):
            return first_failed_filter(load, requirements) is None

    def list_targets(self, task: Task) -> Collection[ServiceId]:
        """Return the services that a task follows, directly or not, and that do not follow it."""
        graph, name = self.layout.graph, (self.layout.vertices[task.service_id],)
        followers = set(list_reachable(name, graph.followers_of))
        targets = (
            other for other in list_reachable(name, graph.targets_of) if other not in followers
        )
        return {self.layout.services[target].id for target in targets}

    def list_partners(self, service_id: ServiceId, node_id: NodeId) -> list[Task]:
        """Return the tasks of the replicated services that would move to a node with a service.

        These are its followers, and the targets that are not there yet, and theirs in turn.
        """
        layout, graph = self.layout, self.layout.graph

        def list_neighbors(name: str) -> list[str]:
            absent = (t for t in graph.targets_of(name) if not rules.is_hosted(layout, t, node_id))
            names = (*graph.followers_of(name), *absent)
            return [n for n in names if layout.services[n].spec.mode is ServiceMode.REPLICATED]

        names = list_reachable((layout.vertices[service_id],), list_neighbors)[1:]
        return [task for name in names for task in layout.footprint(name).staying.values()]

    def record(self, task: Task, node_id: NodeId) -> None:
        """Make later placements in the same pass aware of this one."""
        self.layout.record(replace(task, node_id=node_id))

    def count_steps(self, task: Task) -> int:
        """Return the cost of ranking one node for a task, in the steps of `budget`."""
        name = self.layout.vertices[task.service_id]
        return _STEPS_PER_RULE * len(self.layout.graph.links_of(name))

    def relax(self) -> StackRules:
        """Return the rules for a task that a volume move takes to another node."""
        return StackRules(self.layout, awaits_targets=True)
