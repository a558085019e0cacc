"""Tracks the ports on which routers may still be connected to a node's tasks."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from skep.domain.base import ServiceId, TaskId
from skep.domain.messages.attach import AttachRequest
from skep.domain.messages.endpoints import ServiceEndpoints
from skep.netproxy.core.peers import Callers, find_peers
from skep.netproxy.core.snapshot import ClusterSnapshot

_ALL_PORTS = range(65536)


class RoutedPorts:
    """The ports that have had a route at any time since each task was attached."""

    def __init__(self) -> None:
        # A service that loses its routes or is removed no longer lists them.
        self._routed_ports: dict[TaskId, frozenset[int]] = {}

    def update(
        self, tasks: Iterable[AttachRequest], services: Mapping[ServiceId, ServiceEndpoints]
    ) -> None:
        """Record the routed ports of all attached tasks, and forget the other tasks."""
        earlier_ports, self._routed_ports = self._routed_ports, {}
        for task in tasks:
            service = services.get(task.service_id)
            ports = earlier_ports.get(task.task_id, frozenset())
            self._routed_ports[task.task_id] = ports.union(service.routed if service else ())

    def find_callers(self, task: AttachRequest, snapshot: ClusterSnapshot) -> Callers:
        """Return the callers of an attached task that need special rules."""
        ports: Collection[int] = self._routed_ports.get(task.task_id, frozenset())
        if task.service_id not in snapshot.services:
            # A node without a router does not receive the services that have nothing but routes.
            ports = _ALL_PORTS
        nodes = snapshot.nodes.values() if ports else ()
        addresses = frozenset(node.ingress_address for node in nodes if node.ingress_address)
        return Callers(find_peers(task, snapshot), ports, addresses)
