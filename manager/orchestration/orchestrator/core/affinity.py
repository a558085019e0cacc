"""Decides which running tasks have to move because of required affinity rules.

A task moves if:

- its target has left its node and runs elsewhere,
- it shares a node with a rival, and is the one of the two that gives way, or
- another service has an unschedulable task that the move would make schedulable: a follower that
  cannot come to this node, or a rival that needs it.

These are ordinary moves (see `eviction`). The task keeps running until its successor has a node,
and an unschedulable successor names the rule in its status.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import cast

from skep.domain.affinity import KEY, Link, list_reachable
from skep.domain.base import NodeId, ServiceId, TaskId
from skep.domain.messages.control import WatchAction
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.stacks import Stack
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.scheduler.core.affinity import rules
from skep.manager.orchestration.scheduler.core.affinity.layout import (
    NO_SLOT,
    Layout,
    may_change_affinity,
)
from skep.manager.orchestration.scheduler.core.affinity.ranking import (
    Ranking,
    find_node_to_vacate,
    list_obstacles,
    list_opponents,
)
from skep.manager.orchestration.scheduler.core.filters import first_failed_filter
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements


class AffinityMoves:
    """The effect of a stack's rules on the existing tasks of one service, during one pass."""

    def __init__(self, layout: Layout, service_id: ServiceId) -> None:
        self.layout = layout
        self._name = layout.vertices[service_id]
        self._footprint = layout.footprint(self._name)
        self._reasons: dict[TaskId, str | None] = {}

    def find_eviction(self, task: Task) -> str | None:
        """Return why a task must leave its node, or None. Jobs finish where they are.

        A task moves only once it is up. Until then it would be replaced at once, and services that
        react to each other's placements could do that without end.
        """
        if task.run or not task.status.is_up or self.layout.slot_of(task) == NO_SLOT:
            return None
        if task.id not in self._reasons:
            reason = None
            if task.node_id is not None and task.node_id in self.layout.nodes:
                link = self._find_violation(task, task.node_id)
                if link is not None:
                    reason = _explain(link)
                elif self._is_requested(task) or self.must_stop_first(task):
                    reason = f"{KEY}: another service cannot run until it moves"
            self._reasons[task.id] = reason
        return self._reasons[task.id]

    def find_exclusion(self, node_id: NodeId) -> str | None:
        """Return why a global service must have no slot on a node, or None."""
        link = rules.find_missing_for_global(self.layout, self._name, node_id)
        return link and _explain(link)

    @property
    def is_waited_for(self) -> bool:
        """Whether a follower or rival is unschedulable, so that free capacity may start a move."""
        return self._has_starved_follower or self._has_starved_rival

    def _find_violation(self, task: Task, node_id: NodeId) -> Link | None:
        for link in self.layout.graph.rival_links(self._name):
            if self._gives_way(task, link, node_id):
                return link
        return rules.find_departed(self.layout, self._name, task.run_slot, node_id)

    def _list_rivals(self, task: Task, link: Link, node_id: NodeId) -> list[Task]:
        blockers = rules.list_blockers(self.layout, link, self._name, task.run_slot, node_id)
        return [t for t in blockers if t.is_wanted and not (t.run or t.origin or t.is_extra)]

    def _gives_way(self, task: Task, link: Link, node_id: NodeId) -> bool:
        """Return whether a task shares a node with a rival, and is the one to move.

        That is the one that can move. If both or neither can, it is the one that declares the rule.
        """
        layout, other = self.layout, link.other(self._name)
        if other != self._name and rules.is_claimed(layout, other, node_id):
            return True
        if not (rivals := self._list_rivals(task, link, node_id)):
            return False
        if other == self._name:
            own = not layout.is_movable(task), -task.slot
            return any(own < (not layout.is_movable(t), -t.slot) for t in rivals)
        links = [x for x in layout.graph.rival_links(other) if x.other(other) == self._name]
        declaring = {each.source for each in links}
        is_fixed = not all(map(layout.is_movable, rivals))
        own_rank = not layout.is_movable(task), self._name not in declaring, self._name
        return layout.is_global(other) or own_rank < (is_fixed, other not in declaring, other)

    # ------------------------------------------------------------- moves for other services

    @functools.cached_property
    def _has_starved_follower(self) -> bool:
        followers = list_reachable((self._name,), self.layout.graph.followers_of)[1:]
        return any(self.layout.footprint(name).unschedulable for name in followers)

    @functools.cached_property
    def _has_starved_rival(self) -> bool:
        names = list_opponents(self.layout, self._name)
        return any(self.layout.footprint(name).unschedulable for name in names)

    def _is_requested(self, task: Task) -> bool:
        """Return whether a task must move for another service's sake.

        The scheduler ranks nodes by the same measure, so the successor never returns to this node.
        """
        latest = self._footprint.staying.get(task.run_slot)
        # A move goes on once its successor has a node, although that already helps the follower.
        if latest is not None and latest.node_id != task.node_id:
            return latest.revision == task.revision and self._has_better_node(task)
        return self._next_mover is not None and self._next_mover.id == task.id

    @functools.cached_property
    def _next_mover(self) -> Task | None:
        """The task to move next. Each move changes what other services need, so they take turns."""
        if not self.is_waited_for:
            return None
        tasks = [task for _, task in sorted(self._footprint.staying.items())]
        return next((task for task in tasks if self._has_better_node(task)), None)

    def _has_better_node(self, task: Task) -> bool:
        layout = self.layout
        if not (task.node_id and task.is_wanted and task.status.is_up and task.status.is_healthy):
            return False
        better = Ranking(layout, task).list_more_needed(task.node_id)
        if not better or not layout.is_movable(task) or not (requirements := layout.read(task)):
            return False
        for node_id in sorted(better.intersection(layout.restrict(requirements))):
            present = self._footprint.present.get(node_id, {}).values()
            own = [t for t in present if layout.slot_of(t) == task.run_slot]
            load = layout.count_load(node_id, own)
            is_fit = first_failed_filter(load, requirements) is None
            if is_fit and rules.find_violation(layout, load, requirements) is None:
                return True
        return False

    # ---------------------------------------------------------------- rivals on every node

    def must_stop_first(self, task: Task) -> bool:
        """Return whether a task must stop before its successor has a node.

        If a new rule finds both rivals on every node, neither has anywhere to go. The service that
        does not give way then frees one node, while its tasks on other nodes keep running. The
        same goes for rivals whose constraints send each of them to the other's node.
        """
        if not self._has_starved_rival:
            return False
        is_swapped = task.node_id is not None and task.node_id == self._swapped_node
        return is_swapped or task.id in self._sacrificed

    @functools.cached_property
    def _swapped_node(self) -> NodeId | None:
        """The node that the service leaves first, to exchange it for the node of a rival.

        The service that declares the rule goes first.
        """
        layout, name = self.layout, self._name
        if (there := find_node_to_vacate(layout, name)) is None:
            return None
        links = [link for link in layout.graph.rival_links(name) if link.source != link.target]
        for other in dict.fromkeys(link.other(name) for link in links):
            declaring = {link.source for link in links if link.other(name) == other}
            here = find_node_to_vacate(layout, other)
            is_first = (name not in declaring, name) < (other not in declaring, other)
            if is_first and here and here != there and self._can_swap(other, here, there):
                return here
        return None

    def _can_swap(self, other: str, here: NodeId, there: NodeId) -> bool:
        """Return whether both services must leave their node, and would fit on the other one."""
        layout = self.layout
        for name, rival, old, new in (
            (self._name, other, here, there),
            (other, self._name, there, here),
        ):
            footprint = layout.footprint(name)
            slots = {t.slot for t in footprint.list_desired(old) if layout.slot_of(t) != NO_SLOT}
            if not slots or footprint.is_host(old):
                return False
            tasks = [layout.describe(name, slot) for slot in sorted(slots)]
            leaving = layout.footprint(rival).present.get(new, {}).values()
            load = layout.count_load(new, leaving)
            for task in tasks:
                obstacles = list_obstacles(layout, task, new)
                if obstacles is None or any(t not in leaving for t in obstacles):
                    return False
                if new not in layout.restrict(task) or first_failed_filter(load, task):
                    return False
                load.add(task)
        return True

    @functools.cached_property
    def _sacrificed(self) -> frozenset[TaskId]:
        layout, footprint = self.layout, self._footprint
        tasks = [t for on_node in footprint.present.values() for t in on_node.values()]
        roots = [task for task in tasks if layout.slot_of(task) != NO_SLOT]
        if not roots or layout.count_unplaced(self._name) or not all(t.is_wanted for t in roots):
            return frozenset()
        for node_id in sorted(filter(None, Ranking(layout, roots[0]).vacated)):
            here = [task for task in roots if task.node_id == node_id]
            others = [task for task in roots if task.node_id != node_id]
            if here and any(task.status.is_available for task in others):
                is_stuck = not any(map(self._has_better_node, here))
                if is_stuck and self._would_unblock(here[0], node_id, others):
                    return frozenset(task.id for task in here)
        return frozenset()

    def _would_unblock(self, task: Task, node_id: NodeId, others: list[Task]) -> bool:
        """Return whether a rival could then move here from a node that the task could take over."""
        layout, own = self.layout, self.layout.read(task)
        for link in layout.graph.rival_links(self._name):
            if link.source == link.target or self._gives_way(task, link, node_id):
                continue
            if own is None or not self._list_rivals(task, link, node_id):
                continue
            for other_id in sorted({other.node_id for other in others if other.node_id}):
                rivals = self._list_rivals(task, link, other_id)
                moving = layout.read(rivals[0]) if rivals else None
                if moving and self._could_use(moving, node_id) and self._could_use(own, other_id):
                    return True
        return False

    def _could_use(self, requirements: TaskRequirements, node_id: NodeId) -> bool:
        """Return whether a task could run on a node once its rivals have left."""
        is_allowed = node_id in self.layout.restrict(requirements)
        return is_allowed and list_obstacles(self.layout, requirements, node_id) is not None


class AffinityWatch:
    """Tracks which services need a pass when another service of their stack changes."""

    def __init__(self) -> None:
        self.peers: dict[ServiceId, tuple[ServiceId, ...]] = {}
        """For each service that a rule concerns, all such services of its stack."""

    def watch(self, service_id: ServiceId, moves: AffinityMoves | None) -> None:
        """Record the result of a pass over a service."""
        if moves is None:
            self.peers.pop(service_id, None)
        else:
            self.peers[service_id] = tuple(moves.layout.vertices)

    def list_affected(self, view: View, change: Change) -> Iterable[ServiceId]:
        """Return the services for which a change to a task, service or stack may matter."""
        row, old = change.row, change.old
        if isinstance(row, Task):
            is_update = change.action is WatchAction.UPDATE and isinstance(old, Task)
            is_same = is_update and _summarize(cast("Task", old)) == _summarize(row)
            return () if is_same else self.peers.get(row.service_id, ())
        if not (isinstance(row, Service | Stack) and may_change_affinity(view, old, row)):
            return ()
        stack_id = row.id if isinstance(row, Stack) else row.stack_id
        return [service.id for service in view.all(Service) if service.stack_id == stack_id]


def _summarize(task: Task) -> object:
    """Return the parts of a task that the services around it depend on."""
    status = task.status
    health = status.is_available, status.is_up, task.steady_after_ns
    return task.node_id, task.desired_state, task.is_terminal, task.role, status.cause, health


def _explain(link: Link) -> str:
    return f"{KEY}: {link.describe()}"
