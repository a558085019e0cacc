"""Chooses the tasks to move, using the scheduler's filters and its order of preference.

A node's *crowding* for a service is the number of the service's tasks in each of the node's spread
branches, then on the node, and then the node's total number of tasks. A task moves only to a node
that is strictly less crowded than its own node would be without it. Each move thus lowers the sums
of squares of those counts in lexicographic order, so rebalancing ends, and never reverses itself.

Moves that spread a service come first, since they usually even out the totals too.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Generator, Iterator
from dataclasses import dataclass, field

from skep.domain.base import NodeId, ServiceId, replace
from skep.domain.options.constraints import branch_of
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.rebalance import SkippedService, TaskMove
from skep.domain.tasktext import Text
from skep.manager.database.store.core.tables import View
from skep.manager.operations.rebalance.core import eligibility
from skep.manager.orchestration.orchestrator.core.snapshot import read_snapshot
from skep.manager.orchestration.scheduler.core.filters import accepts_tasks, first_failed_filter
from skep.manager.orchestration.scheduler.core.load import NodeLoad, loads_by_node
from skep.manager.orchestration.scheduler.core.place import count_loads
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from skep.manager.orchestration.scheduler.core.spread import DEPTH_LIMIT, node_penalty
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations

Exclusions = Collection[tuple[ServiceId, NodeId]]
"""Services, each with a node that it must not be moved to."""


@dataclass(eq=False)
class _Replicas:
    """Where the tasks of one service run, including the moves that are planned so far."""

    requirements: TaskRequirements
    by_node: dict[NodeLoad, list[Task]] = field(default_factory=dict)
    by_branch: Counter[tuple[str, ...]] = field(default_factory=Counter)

    def add(self, load: NodeLoad, task: Task) -> None:
        self.by_node.setdefault(load, []).append(task)
        self.by_branch.update(self._list_branches(load))

    def remove(self, load: NodeLoad) -> Task:
        task = self.by_node[load].pop()
        if not self.by_node[load]:
            del self.by_node[load]
        self.by_branch.subtract(self._list_branches(load))
        return task

    def measure(self, load: NodeLoad, without: NodeLoad | None = None) -> tuple[int, ...]:
        """Return a node's crowding, optionally without one task from the node `without`."""
        vacated = () if without is None else self._list_branches(without)
        counts = (self.by_branch[key] - (key in vacated) for key in self._list_branches(load))
        return (*counts, load.tasks - (load is without))

    def count_busiest_nodes(self) -> int:
        counts = [len(tasks) for tasks in self.by_node.values()]
        return counts.count(max(counts))

    def _list_branches(self, load: NodeLoad) -> list[tuple[str, ...]]:
        labels = self.requirements.spec.placement.preferences[:DEPTH_LIMIT]
        path = (*(branch_of(label, load.node) for label in labels), load.node.id)
        return [path[: depth + 1] for depth in range(len(path))]


class Planner:
    """Plans one sequence of moves. `skipped` is complete once the first move has been yielded."""

    def __init__(self, view: View, now_ns: int, exclusions: Exclusions = ()) -> None:
        self.skipped: list[SkippedService] = []
        self._view = view
        self._now_ns = now_ns
        self._exclusions = exclusions
        self._loads = loads_by_node({node.id: node for node in view.all(Node)})
        # A paused node keeps its tasks.
        self._active = [load for load in self._loads.values() if accepts_tasks(load.node)]
        self._services: list[_Replicas] = []

    def plan(self) -> Iterator[TaskMove | None]:
        """Yield the moves in order, and None wherever the caller may pause to stay responsive."""
        yield from self._read()
        while True:
            has_spread = yield from self._spread_services()
            has_leveled = False
            while (yield from self._level_nodes()):
                has_leveled = True
            # A move may have freed the resources for another one.
            if not (has_spread or has_leveled):
                return

    def plan_after_failover(self) -> Iterator[TaskMove | None]:
        """Like `plan`, but move only one task of each service that has `needs_spreading` set."""
        yield from self._read()
        for replicas in self._services:
            service = self._view.get(Service, replicas.requirements.task.service_id)
            if service is not None and service.needs_spreading and len(replicas.by_node) == 1:
                for source in _sort_sources(replicas):
                    yield self._move(replicas, source, self._active, must_spread=True)

    def _read(self) -> Iterator[None]:
        view = self._view
        busy = eligibility.list_claimed_services(view)
        places = VolumeLocations(view.all(Volume), self._loads)
        for service in sorted(view.all(Service), key=lambda service: service.name):
            yield None
            reader, snapshot = RequirementsReader(view), read_snapshot(view, service, self._now_ns)
            count_loads(self._loads, snapshot.tasks, reader.without_storage, self._now_ns)
            if not eligibility.has_replicas(service):
                continue
            reason: Text = "another operation is using it" if service.name in busy else ""
            if reason := reason or eligibility.find_obstacle(view, snapshot):
                self.skipped.append(SkippedService(name=service.name, reason=reason))
                continue
            tasks = [t for t in snapshot.tasks if t.is_wanted and t.node_id in self._loads]
            if tasks and (requirements := reader.read(tasks[0])) is not None:
                # The system's reserve is for replacements that cannot be avoided.
                requirements = replace(requirements, may_use_system_memory=False)
                self._services.append(_Replicas(places.restrict(requirements)))
                for task in sorted(tasks, key=lambda task: task.slot):
                    self._services[-1].add(self._loads[task.node_id or NodeId("")], task)

    def _spread_services(self) -> Generator[TaskMove | None, None, bool]:
        """Spread each service as evenly as possible. Return whether any task was moved."""
        pending = [item for item in self._services if sum(map(len, item.by_node.values())) > 1]
        has_moved = False
        while pending:
            # Services with a choice of source nodes go last, and use it to even out the totals.
            replicas = min(pending, key=_Replicas.count_busiest_nodes)
            for source in _sort_sources(replicas):
                yield None
                move = self._move(replicas, source, self._active, must_spread=True)
                if move is not None:
                    has_moved = True
                    yield move
                    break
            else:
                pending.remove(replicas)
        return has_moved

    def _level_nodes(self) -> Generator[TaskMove | None, None, bool]:
        """Move one task off the busiest possible node. Return whether there was such a task."""
        for source in sorted(self._active, key=lambda load: (-load.tasks, load.node.name)):
            emptier = [load for load in self._active if load.tasks < source.tasks - 1]
            if not emptier:
                break
            for replicas in [item for item in self._services if source in item.by_node]:
                yield None
                if (move := self._move(replicas, source, emptier, must_spread=False)) is not None:
                    yield move
                    return True
        return False

    def _move(
        self, replicas: _Replicas, source: NodeLoad, nodes: list[NodeLoad], *, must_spread: bool
    ) -> TaskMove | None:
        """Move a task to the best of `nodes`, if that improves the balance."""
        requirements = replace(replicas.requirements, task=replicas.by_node[source][-1])
        limit = replicas.measure(source, source)
        if must_spread:
            limit = (*limit[:-1], 0)
        if not any(limit):
            return None
        ranked = [(replicas.measure(load, source), load.node.name, load) for load in nodes]
        better = sorted((entry for entry in ranked if entry[0] < limit), key=lambda e: e[:2])
        best = next((load for _, _, load in better if self._fits(requirements, load)), None)
        if best is None:
            return None
        task = replicas.remove(source)
        replicas.add(best, task)
        source.count(requirements, task, -1)
        best.add(requirements)
        return TaskMove(
            task_id=task.id,
            task_name=task.name,
            service_id=task.service_id,
            service_name=task.service_name,
            source=source.node.name,
            source_id=source.node.id,
            destination=best.node.name,
            destination_id=best.node.id,
        )

    def _fits(self, requirements: TaskRequirements, load: NodeLoad) -> bool:
        task, node_id = requirements.task, load.node.id
        return (
            (task.service_id, node_id) not in self._exclusions
            and (requirements.nodes is None or node_id in requirements.nodes)
            and not node_penalty(load, task.service_id, task.revision)
            and first_failed_filter(load, requirements) is None
        )


def _sort_sources(replicas: _Replicas) -> list[NodeLoad]:
    """Return the nodes that a service's tasks may leave, the most crowded first."""
    sources = (load for load in replicas.by_node if accepts_tasks(load.node))
    return sorted(sources, key=lambda load: (replicas.measure(load), load.node.name), reverse=True)
