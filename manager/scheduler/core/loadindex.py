"""Indexes of the nodes' loads, so that placing a task doesn't take a look at every node."""

from __future__ import annotations

import bisect
from collections.abc import Collection, Iterable, Iterator

from skep.domain.base import NodeId, ServiceId
from skep.manager.scheduler.core.filters import NodeLoad, takes_tasks

_Entry = tuple[int, str, NodeId, NodeLoad]


class EmptiestFirst:
    """The nodes that take tasks, in the order of their ranks for a service that has none there. It
    notices by itself that a node has more tasks than before; other changes need `update`.

    Lost and drained nodes are left out: they are the emptiest, and may be thousands. `looked_at`
    counts the nodes that it has ever yielded.
    """

    def __init__(self, loads: Iterable[NodeLoad] = ()) -> None:
        self.looked_at = 0
        self._sorted: list[_Entry] = []
        self._entries: dict[NodeId, _Entry] = {}
        # They are put in their places when the order is needed.
        self._changed = {load.node.id: load for load in loads}

    def update(self, load: NodeLoad) -> None:
        """A node is new, or has another row or number of tasks."""
        self._changed[load.node.id] = load

    def remove(self, node_id: NodeId) -> None:
        """Forget a node, if it is known."""
        self._changed.pop(node_id, None)
        self._take_out(node_id)

    def __iter__(self) -> Iterator[NodeLoad]:
        while self._changed:
            self._put_in(self._changed.popitem()[1])
        number = 0
        while number < len(self._sorted):
            tasks, _, _, load = self._sorted[number]
            if load.tasks == tasks:
                self.looked_at += 1
                yield load
                number += 1
            else:
                self._put_in(load)

    def _put_in(self, load: NodeLoad) -> None:
        node = load.node
        self._take_out(node.id)
        if takes_tasks(node):
            entry = self._entries[node.id] = load.tasks, node.name, node.id, load
            bisect.insort(self._sorted, entry)

    def _take_out(self, node_id: NodeId) -> None:
        if (entry := self._entries.pop(node_id, None)) is not None:
            del self._sorted[bisect.bisect_left(self._sorted, entry[:-1])]


class LoadIndex:
    """Nodes by their numbers of tasks, and by the services that have wanted tasks there."""

    def __init__(self, loads: Iterable[NodeLoad] = ()) -> None:
        self.emptiest_first = EmptiestFirst()
        self._by_service: dict[ServiceId, dict[NodeId, NodeLoad]] = {}
        for load in loads:
            self.add(load)

    def with_service(self, service_id: ServiceId) -> Collection[NodeLoad]:
        """The nodes where a service has wanted tasks, in no particular order."""
        return self._by_service.get(service_id, {}).values()

    def add(self, load: NodeLoad) -> None:
        """Add a node with the tasks that are counted on it."""
        self.emptiest_first.update(load)
        for service_id in load.by_service:
            self.counted(load, service_id)

    def remove(self, load: NodeLoad) -> None:
        """Remove a node that was added."""
        self.emptiest_first.remove(load.node.id)
        for service_id in load.by_service:
            self._leave(service_id, load.node.id)

    def counted(self, load: NodeLoad, service_id: ServiceId) -> None:
        """A task of this service was counted on a node, or no longer is."""
        self.emptiest_first.update(load)
        if service_id in load.by_service:
            self._by_service.setdefault(service_id, {})[load.node.id] = load
        elif service_id in self._by_service:
            self._leave(service_id, load.node.id)

    def _leave(self, service_id: ServiceId, node_id: NodeId) -> None:
        nodes = self._by_service[service_id]
        nodes.pop(node_id, None)
        if not nodes:
            del self._by_service[service_id]

    def check(self, loads: Collection[NodeLoad]) -> None:
        """Compare with an index that is built from these. For tests and the simulator."""
        built = LoadIndex(loads)
        assert [*self.emptiest_first] == [*built.emptiest_first]
        assert self._by_service == built._by_service
