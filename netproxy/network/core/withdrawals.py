"""Tracks which of a node's tasks have lost their traffic, and which ports routers used.

A task loses its traffic when it is stopping, on standby, unready, or part of a release that was
paused or aborted. The endpoint stream shows all of these in the same way.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from skep.domain.base import ServiceId, TaskId
from skep.domain.messages.attach import AttachRequest
from skep.domain.messages.endpoints import ServiceEndpoints
from skep.netproxy.core.peers import Callers, find_peers
from skep.netproxy.core.snapshot import ClusterSnapshot

_ALL_PORTS = range(65536)


class Withdrawals:
    """What earlier snapshots showed about the attached tasks.

    `inherited` are the tasks that a previous process attached, which may have served traffic.
    """

    def __init__(self, inherited: Iterable[TaskId]) -> None:
        self._served = set(inherited)
        # A service that loses its routes or is removed no longer lists them.
        self._routed_ports: dict[TaskId, frozenset[int]] = {}

    def update(
        self, tasks: Iterable[AttachRequest], services: Mapping[ServiceId, ServiceEndpoints]
    ) -> frozenset[TaskId]:
        """Return the tasks that clients should leave, given all attached tasks.

        Clients stay if the service has no other task for them, unless it is being removed.
        """
        served: set[TaskId] = set()
        withdrawn: set[TaskId] = set()
        reachable: dict[ServiceId, set[TaskId]] = {}
        earlier_ports, self._routed_ports = self._routed_ports, {}
        for task in tasks:
            service = services.get(task.service_id)
            ports = earlier_ports.get(task.task_id, frozenset())
            self._routed_ports[task.task_id] = ports.union(service.routed if service else ())
            if service is not None and task.service_id not in reachable:
                reachable[task.service_id] = {item.task_id for item in service.reachable}
            if task.task_id in reachable.get(task.service_id, ()):
                served.add(task.task_id)
            elif task.task_id in self._served:
                served.add(task.task_id)
                if service is not None and (service.endpoints or service.is_removing):
                    withdrawn.add(task.task_id)
        self._served = served
        return frozenset(withdrawn)

    def find_callers(self, task: AttachRequest, snapshot: ClusterSnapshot) -> Callers:
        """Return the callers of an attached task that need special rules."""
        ports: Collection[int] = self._routed_ports.get(task.task_id, frozenset())
        if (service := snapshot.services.get(task.service_id)) is None:
            # A node without a router does not receive the services that have nothing but routes.
            ports = _ALL_PORTS
        nodes = snapshot.nodes.values() if ports else ()
        addresses = frozenset(node.ingress_address for node in nodes if node.ingress_address)
        can_move = service is not None and bool(service.endpoints)
        return Callers(find_peers(task, snapshot), ports, addresses, can_move)
