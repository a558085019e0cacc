"""Implements `TaskRequirements.affinity`, through which every placement observes the rules."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from skep.domain.affinity import KEY, Link, list_reachable
from skep.domain.base import NodeId, ServiceId, replace
from skep.domain.rows.objects import Task
from skep.domain.rows.states import DesiredState
from skep.manager.orchestration.scheduler.core.affinity import rules
from skep.manager.orchestration.scheduler.core.affinity.layout import NO_SLOT, Layout
from skep.manager.orchestration.scheduler.core.affinity.ranking import Ranking, find_node_to_vacate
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
    """Whether it suffices that the task's targets could follow it to a node."""
    held_by: Link | None = None
    """The rule of a follower for whose sake `narrow` has left no node."""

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
            link = link or self._find_waiting_rival(task, node_id)
        if (link := link or self.held_by) is not None:
            return affinity_filter(f"{KEY} rule '{link.describe()}'")
        return None if self.chosen is None else _OUTRANKED

    def narrow(self, requirements: TaskRequirements, loads: Collection[NodeLoad]) -> StackRules:
        """Return the rules, restricted to the best of these nodes."""
        ranking = Ranking(self.layout, requirements.task)
        fitting = [load for load in loads if first_failed_filter(load, requirements) is None]
        ranks = {load.node.id: ranking.rank(load, requirements) for load in fitting}
        best = min(ranks.values(), default=None)
        if best is None:
            return self
        chosen = frozenset(node_id for node_id, rank in ranks.items() if rank == best)
        if link := self._find_stranded(requirements, ranking, min(chosen)):
            return StackRules(self.layout, frozenset(), held_by=link)
        if self._must_replace_in_place(requirements, loads, ranking, min(chosen), ranks):
            chosen = frozenset()
        return StackRules(self.layout, chosen)

    def _find_waiting_rival(self, task: Task, node_id: NodeId) -> Link | None:
        """Return the rule of a rival that waits for a node that the new spec excludes.

        A task of an earlier revision would otherwise return, and be stopped again without end.
        """
        layout, name = self.layout, self.layout.vertices[task.service_id]
        if node_id in layout.list_eligible(name):
            return None
        links = (link for link in layout.graph.rival_links(name) if link.source != link.target)
        return next(
            (x for x in links if find_node_to_vacate(layout, x.other(name)) == node_id), None
        )

    def _find_stranded(
        self, requirements: TaskRequirements, ranking: Ranking, best: NodeId
    ) -> Link | None:
        """Return the rule of a follower that an update would leave behind for good.

        That happens if the follower cannot move, and the new task does not fit on their node even
        without its predecessor. The update then fails, and both services keep running.
        """
        layout, task = self.layout, requirements.task
        name, slot = layout.vertices[task.service_id], layout.slot_of(task)
        old, update = layout.footprint(name).staying.get(slot), layout.services[name].update
        if old is None or old.node_id is None or old.revision == task.revision:
            return None
        if update is None or not update.state.is_active or update.state.is_rollback:
            return None
        if ranking.measure_need(old.node_id)[0] >= ranking.measure_need(best)[0]:
            return None
        if first_failed_filter(layout.count_load(old.node_id, (old,)), requirements) is None:
            return None
        links = (link for link in layout.graph.links if link.is_same and link.rule.is_required)
        followed = (link for link in links if link.target == name != link.source)
        return next((x for x in followed if layout.footprint(x.source).is_host(old.node_id)), None)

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
        here, there = ranking.measure_need(load.node.id), ranking.measure_need(best)
        update = layout.services[name].update
        if task.desired_state is DesiredState.READY:
            is_better = here < there or (here == there and ranking.has_lone_follower(load.node.id))
            is_better = is_better and not layout.services[name].is_canary_task(task)
        else:
            # An interruption is justified only for followers that could not come along.
            may_stop_first = bool(update and update.may_stop_first and update.state.is_active)
            is_replaced = old.revision != task.revision and old.status.is_up
            is_better = here < there and may_stop_first and is_replaced
        replaced = layout.read(old) if is_better else None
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

    def record(self, task: Task, node_id: NodeId) -> None:
        """Make later placements in the same pass aware of this one."""
        self.layout.record(replace(task, node_id=node_id))

    def count_steps(self, task: Task) -> int:
        """Return the cost of ranking one node for a task, in the steps of `budget`."""
        name = self.layout.vertices[task.service_id]
        return _STEPS_PER_RULE * len(self.layout.graph.links_of(name))

    def relax(self) -> StackRules:
        """Return the rules for a task that goes first, because its volumes move."""
        return StackRules(self.layout, awaits_targets=True)
