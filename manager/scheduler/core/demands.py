"""Reads what tasks require of a node from their services and networks."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import NodeId, ServiceId, replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Network, Service, Task, Volume
from skep.domain.spec.service import PortMode, Protocol
from skep.domain.storage import StorageKind
from skep.manager.scheduler.core.filters import (
    Demand,
    HostPort,
    first_refusal,
    loads_by_node,
)
from skep.manager.scheduler.core.place import count_loads
from skep.manager.scheduler.core.storage import ServiceStorage, StorageReader
from skep.manager.scheduler.core.volumes import VolumePlaces, is_of_slot
from skep.manager.services.revisions import spec_of
from skep.manager.store.core.tables import View


class Demands:
    """The demands of tasks during one pass. Tasks of one revision have the same, so each
    revision is read once."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._known: dict[tuple[ServiceId, int], Demand | None] = {}
        self._storage: dict[tuple[ServiceId, int], ServiceStorage] = {}
        self._reader = StorageReader(view)

    def of(self, task: Task) -> Demand | None:
        """The demand of one task; None if its revision was deleted."""
        kind = (task.service_id, task.revision)
        if kind not in self._known:
            self._known[kind] = self._look_up(task)
        known = self._known[kind]
        if known is None:
            return None
        if kind in self._storage:
            # Storage depends on the slot.
            return self._storage[kind].add_to(replace(known, task=task))
        return replace(known, task=task)

    def _look_up(self, task: Task) -> Demand | None:
        spec = spec_of(self._view, task.service_id, task.revision)
        if spec is None:
            return None
        service = self._view.get(Service, task.service_id)
        filled: dict[tuple[int, Protocol, str], set[int]] = {}
        for port in (service.ports if service is not None else None) or ():
            if port.mode is PortMode.HOST and port.published is not None:
                numbers = filled.setdefault((port.target, port.protocol, port.name), set())
                numbers.add(port.published)
        host_ports: list[HostPort] = []
        lacks_port = False
        for port in spec.ports:
            if port.mode is PortMode.HOST and port.published is not None:
                host_ports.append((port.published, port.protocol))
            elif port.mode is PortMode.HOST:
                numbers = filled.get((port.target, port.protocol, port.name), set())
                host_ports += [(number, port.protocol) for number in sorted(numbers)]
                lacks_port |= not numbers
        networks = [self._view.named(Network, use.network) for use in spec.task.networks]
        is_encrypted = any(network and network.spec.is_encrypted for network in networks)
        if service is not None and (storage := self._reader.read(service, spec)) is not None:
            self._storage[task.service_id, task.revision] = storage
        return Demand(task, spec.task, tuple(host_ports), lacks_port, is_encrypted)


def nodes_for(view: View, tasks: Iterable[Task]) -> frozenset[NodeId]:
    """The nodes that could run each of these tasks once their lost volumes are there. Those that
    they still have restrict the nodes."""
    demands = Demands(view)
    loads = loads_by_node({node.id: node for node in view.all(Node)})
    count_loads(loads, view.all(Task), demands.of, 0)
    places = VolumePlaces((replace(volume, lost=()) for volume in view.all(Volume)), loads)
    wanted = [places.pinned(demand) for task in tasks if (demand := demands.of(task)) is not None]
    return frozenset(
        node_id
        for node_id, load in loads.items()
        if all(
            (demand.nodes is None or node_id in demand.nodes)
            and first_refusal(load, demand) is None
            for demand in wanted
        )
    )


def is_pinned(view: View, demand: Demand | None) -> bool:
    """Whether a task has data that is only on its node, so that it cannot run anywhere else."""
    if demand is None:
        return False
    for use in demand.volumes:
        row = view.named(Volume, use.name)
        places = () if row is None else row.places
        is_network = any(place.is_network and is_of_slot(place, demand.task) for place in places)
        if use.kind is not StorageKind.SHARED and not use.is_movable and not is_network:
            return True
    return False


def has_room(view: View, node_id: NodeId, task: Task, instead_of: ServiceId | None = None) -> bool:
    """Whether a node could run a task in place of the other tasks of its slot, and of the tasks of
    the service `instead_of`. The orchestrator checks this before it stops a serving task, because
    the successor is scheduled only afterwards."""
    demands = Demands(view)
    demand, node = demands.of(task), view.get(Node, node_id)
    if demand is None or node is None or not node.runs_tasks:
        return False
    if demand.volumes:
        every = loads_by_node({node.id: node for node in view.all(Node)})
        demand = VolumePlaces(view.all(Volume), every).pinned(demand)
        if demand.nodes is not None and node_id not in demand.nodes:
            return False
    slot = (task.service_id, task.run_slot)
    others = (
        other
        for other in view.tasks_of_node(node_id)
        if (other.service_id, other.run_slot) != slot and other.service_id != instead_of
    )
    loads = loads_by_node({node_id: node})
    count_loads(loads, others, demands.of, 0)
    return first_refusal(loads[node_id], demand) is None
