"""The subset of services that each node needs. A netproxy receives nothing else.

A stolen worker key therefore exposes only the services on the networks of that node's tasks, plus
services with published ports, which every node routes to over the ingress network.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Set

import msgspec

from skep.api import codec
from skep.domain.base import NetworkId, NodeId, ServiceId, replace
from skep.domain.messages.endpoints import Endpoint, ServiceEndpoints
from skep.domain.rows.objects import Attachment, Task


class NodeNetworks:
    """Tracks the networks used by each node's tasks.

    Each addition and removal is recorded with its version. Terminated tasks are counted until their
    row is deleted, so restarting a service's tasks does not change the set.

    Attributes:
        tombstone_count: Number of networks that were removed from a node but are still tracked for
            subscribers that have not seen the removal.
    """

    def __init__(self, tasks: Iterable[Task] = ()) -> None:
        self._tasks: dict[NodeId, Counter[NetworkId]] = {}
        self._changed_at: dict[NodeId, dict[NetworkId, int]] = {}
        self.tombstone_count = 0
        for task in tasks:
            self._count(task, 1, 0)

    def for_node(self, node_id: NodeId) -> Set[NetworkId]:
        """Return the networks of a node."""
        return self._tasks[node_id].keys() if node_id in self._tasks else frozenset()

    def changed_since(self, node_id: NodeId, version: int) -> list[NetworkId]:
        """Return the networks that were added to or removed from a node after `version`."""
        return [
            network_id
            for network_id, changed_at in self._changed_at.get(node_id, {}).items()
            if changed_at > version
        ]

    def apply(self, old: Task | None, new: Task | None, version: int) -> bool:
        """Apply a task change, and return whether its node's networks changed."""
        if old is not None and new is not None and _placement(old) == _placement(new):
            return False
        has_added = new is not None and self._count(new, 1, version)
        has_removed = old is not None and self._count(old, -1, version)
        return has_added or has_removed

    def drop_tombstones(self) -> None:
        """Discard the records of networks that were removed from nodes."""
        self.tombstone_count = 0
        for node_id, versions in tuple(self._changed_at.items()):
            retained = {
                network_id: changed_at
                for network_id, changed_at in versions.items()
                if network_id in self.for_node(node_id)
            }
            self._changed_at[node_id] = retained
            if not retained:
                del self._changed_at[node_id]

    def _count(self, task: Task, step: int, version: int) -> bool:
        """Add or remove a task, and return whether its node's networks changed.

        `step` is 1 to add the task and -1 to remove it.
        """
        if task.node_id is None or not task.attachments:
            return False
        tasks = self._tasks.setdefault(task.node_id, Counter())
        versions = self._changed_at.setdefault(task.node_id, {})
        is_changed = False
        for network_id in dict.fromkeys(attachment.network_id for attachment in task.attachments):
            was_present = network_id in tasks
            tasks[network_id] += step
            if not tasks[network_id]:
                del tasks[network_id]
                self.tombstone_count += 1
            elif was_present:
                continue
            elif network_id in versions:
                self.tombstone_count -= 1
            versions[network_id] = version
            is_changed = True
        if not tasks:
            del self._tasks[task.node_id]
        return is_changed


class EndpointIndex:
    """The encoded endpoints of all services, indexed by network.

    Attributes:
        ingress: Networks that every node is attached to.
    """

    def __init__(
        self, services: Iterable[ServiceEndpoints] = (), ingress: Set[NetworkId] = frozenset()
    ) -> None:
        self.ingress = ingress
        self._services: dict[ServiceId, EncodedEndpoints] = {}
        self._by_network: dict[NetworkId, dict[ServiceId, None]] = {}
        for service in services:
            self.set(service.service_id, service)

    def set(self, service_id: ServiceId, service: ServiceEndpoints | None) -> None:
        """Replace or remove a service."""
        old = self._services.pop(service_id, None)
        new = None if service is None else EncodedEndpoints(service, self.ingress)
        before = frozenset() if old is None else old.networks
        after = frozenset() if new is None else new.networks
        if new is not None:
            self._services[service_id] = new
        for network_id in after - before:
            self._by_network.setdefault(network_id, {})[service_id] = None
        for network_id in before - after:
            del self._by_network[network_id][service_id]
            if not self._by_network[network_id]:
                del self._by_network[network_id]

    def get(self, service_id: ServiceId) -> EncodedEndpoints | None:
        """Return a service's encoded endpoints, or None if the service is unknown."""
        return self._services.get(service_id)

    def services_on(self, networks: Iterable[NetworkId]) -> Iterator[ServiceId]:
        """Yield the services attached to any of the given networks."""
        for network_id in networks:
            yield from self._by_network.get(network_id, ())


class EncodedEndpoints:
    """The endpoints of one service, encoded once for all nodes that need the same subset.

    Attributes:
        size: Number of endpoints, plus one for the service itself.
    """

    def __init__(self, service: ServiceEndpoints, ingress: Set[NetworkId]) -> None:
        self.size = 1 + len(service.endpoints) + len(service.inactive_endpoints)
        networks = frozenset(_networks_of(service))
        self.networks = networks - ingress
        self._is_on_ingress = not networks.isdisjoint(ingress)
        self._service = service
        self._ingress = ingress
        self._encoded: dict[tuple[frozenset[NetworkId], bool], msgspec.Raw | None] = {}

    def for_node(self, networks: Set[NetworkId], *, has_router: bool) -> msgspec.Raw | None:
        """Return the endpoints visible to a node on the given networks.

        Return None if the node does not need the service.
        """
        key = self.networks.intersection(networks), has_router
        if key not in self._encoded:
            subset = self._for_networks(*key)
            self._encoded[key] = None if subset is None else msgspec.Raw(codec.encode(subset))
        return self._encoded[key]

    def _for_networks(
        self, shared: frozenset[NetworkId], has_router: bool
    ) -> ServiceEndpoints | None:
        service, is_routed = self._service, bool(self._service.router_labels)
        # If the service has no port or route, its tasks on the ingress network are terminating.
        # Clients of a removed port may still be connected to them.
        is_public = bool(service.ports) or (self._is_on_ingress and not is_routed)
        if not (shared or is_public or (is_routed and has_router)):
            return None
        if is_routed and not has_router:
            # Labels may contain passwords.
            service = replace(service, router_labels=(), claims=(), created_at_ns=0, account="")
        if shared == self.networks:
            return service
        visible = shared | self._ingress
        return replace(
            service,
            leader_id=service.leader_id if shared else None,
            networks=tuple(item for item in service.networks if item.network_id in visible),
            vips=tuple(item for item in service.vips if item.network_id in visible),
            endpoints=tuple(_restrict_to_networks(visible, service.endpoints)),
            inactive_endpoints=tuple(
                item
                for item in _restrict_to_networks(visible, service.inactive_endpoints)
                if item.attachments
            ),
        )


def _placement(task: Task) -> tuple[NodeId | None, tuple[Attachment, ...]]:
    return task.node_id, task.attachments


def _networks_of(service: ServiceEndpoints) -> Iterator[NetworkId]:
    yield from (network.network_id for network in service.networks)
    yield from (vip.network_id for vip in service.vips)
    for endpoint in (*service.endpoints, *service.inactive_endpoints):
        yield from (attachment.network_id for attachment in endpoint.attachments)


def _restrict_to_networks(
    networks: Set[NetworkId], endpoints: Iterable[Endpoint]
) -> Iterator[Endpoint]:
    """Yield the endpoints, keeping only their addresses on the given networks."""
    for endpoint in endpoints:
        attachments = tuple(
            attachment for attachment in endpoint.attachments if attachment.network_id in networks
        )
        yield replace(endpoint, attachments=attachments)
