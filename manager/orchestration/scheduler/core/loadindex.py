"""Indexes of node loads, so that placing a task does not require scanning every node."""

from __future__ import annotations

import bisect
from collections.abc import Collection, Iterable, Iterator

from skep.domain.base import NodeId, ServiceId
from skep.manager.orchestration.scheduler.core.filters import accepts_tasks
from skep.manager.orchestration.scheduler.core.load import NodeLoad
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements

_Entry = tuple[int, str, NodeId, NodeLoad]


class LeastLoadedFirst:
    """Schedulable nodes, ordered by their rank for a service that has no tasks on them.

    An increase in a node's task count is detected automatically; other changes require `update`.
    Lost and drained nodes are excluded, because they are the least loaded and there may be
    thousands. `visited` counts all nodes yielded so far.
    """

    def __init__(self, loads: Iterable[NodeLoad] = ()) -> None:
        self.visited = 0
        self._sorted: list[_Entry] = []
        self._entries: dict[NodeId, _Entry] = {}
        # These are merged into the sorted order lazily, on the next iteration.
        self._changed = {load.node.id: load for load in loads}

    def update(self, load: NodeLoad) -> None:
        """Record that a node is new, or that its row or task count has changed."""
        self._changed[load.node.id] = load

    def remove(self, node_id: NodeId) -> None:
        """Remove a node, if it is present."""
        self._changed.pop(node_id, None)
        self._discard(node_id)

    def __iter__(self) -> Iterator[NodeLoad]:
        while self._changed:
            self._insert(self._changed.popitem()[1])
        number = 0
        while number < len(self._sorted):
            tasks, _, _, load = self._sorted[number]
            if load.tasks == tasks:
                self.visited += 1
                yield load
                number += 1
            else:
                self._insert(load)

    def _insert(self, load: NodeLoad) -> None:
        node = load.node
        self._discard(node.id)
        if accepts_tasks(node):
            entry = self._entries[node.id] = load.tasks, node.name, node.id, load
            bisect.insort(self._sorted, entry)

    def _discard(self, node_id: NodeId) -> None:
        if (entry := self._entries.pop(node_id, None)) is not None:
            del self._sorted[bisect.bisect_left(self._sorted, entry[:-1])]


class LoadIndex:
    """Index of nodes by task count, and by the services that have desired tasks on them."""

    def __init__(self, loads: Iterable[NodeLoad] = ()) -> None:
        self.least_loaded = LeastLoadedFirst()
        self._by_service: dict[ServiceId, dict[NodeId, NodeLoad]] = {}
        for load in loads:
            self.add(load)

    def with_service(self, service_id: ServiceId) -> Collection[NodeLoad]:
        """Return the nodes on which a service has desired tasks, in no particular order."""
        return self._by_service.get(service_id, {}).values()

    def add(self, load: NodeLoad) -> None:
        """Add a node and its current tasks to the index."""
        self.least_loaded.update(load)
        for service_id in load.by_service:
            self.refresh(load, service_id)

    def remove(self, load: NodeLoad) -> None:
        """Remove a node from the index."""
        self.least_loaded.remove(load.node.id)
        for service_id in load.by_service:
            self._leave(service_id, load.node.id)

    def refresh(self, load: NodeLoad, service_id: ServiceId) -> None:
        """Update the index after a task of a service was added to or removed from a node."""
        self.least_loaded.update(load)
        if service_id in load.by_service:
            self._by_service.setdefault(service_id, {})[load.node.id] = load
        elif service_id in self._by_service:
            self._leave(service_id, load.node.id)

    def refresh_task(self, load: NodeLoad, requirements: TaskRequirements) -> None:
        """Update the index for a task's service, and for those that it keeps capacity for."""
        self.refresh(load, requirements.task.service_id)
        for member in requirements.members:
            self.refresh(load, member.task.service_id)

    def _leave(self, service_id: ServiceId, node_id: NodeId) -> None:
        nodes = self._by_service[service_id]
        nodes.pop(node_id, None)
        if not nodes:
            del self._by_service[service_id]

    def check(self, loads: Collection[NodeLoad]) -> None:
        """Verify the index against a full rebuild. Used by tests and the simulator."""
        built = LoadIndex(loads)
        assert [*self.least_loaded] == [*built.least_loaded]
        assert self._by_service == built._by_service
