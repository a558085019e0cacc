"""The part of the services that each node needs: its netproxy is sent nothing else.

A stolen worker's key shows the services on the networks of that node's tasks, and of others
only those with published ports, by which every node leads to them on the ingress network.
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
    """The networks of each node's tasks, and at which version each last came or went. Ended tasks
    count while they have a row, so that nothing changes for a service whose tasks restart. `gone`
    are the networks that nodes don't have any more, and which followers may have yet to forget."""

    def __init__(self, tasks: Iterable[Task] = ()) -> None:
        self._tasks: dict[NodeId, Counter[NetworkId]] = {}
        self._moved: dict[NodeId, dict[NetworkId, int]] = {}
        self.gone = 0
        for task in tasks:
            self._count(task, 1, 0)

    def of(self, node_id: NodeId) -> Set[NetworkId]:
        """A node's networks."""
        return self._tasks[node_id].keys() if node_id in self._tasks else frozenset()

    def moved_since(self, node_id: NodeId, version: int) -> list[NetworkId]:
        """The networks that have come to a node, or gone, after a version."""
        return [each for each, at in self._moved.get(node_id, {}).items() if at > version]

    def apply(self, old: Task | None, new: Task | None, version: int) -> bool:
        """Follow a change of a task; whether its node has other networks now."""
        if old is not None and new is not None and _place(old) == _place(new):
            return False
        has_come = new is not None and self._count(new, 1, version)
        has_gone = old is not None and self._count(old, -1, version)
        return has_come or has_gone

    def forget_gone(self) -> None:
        """Forget which networks have gone."""
        self.gone = 0
        for node_id, moved in tuple(self._moved.items()):
            kept = {each: at for each, at in moved.items() if each in self.of(node_id)}
            self._moved[node_id] = kept
            if not kept:
                del self._moved[node_id]

    def _count(self, task: Task, step: int, version: int) -> bool:
        """Add a task (1) or remove it (-1); whether its node has other networks now."""
        if task.node_id is None or not task.attachments:
            return False
        tasks = self._tasks.setdefault(task.node_id, Counter())
        moved = self._moved.setdefault(task.node_id, {})
        is_changed = False
        for network_id in dict.fromkeys(each.network_id for each in task.attachments):
            was_there = network_id in tasks
            tasks[network_id] += step
            if not tasks[network_id]:
                del tasks[network_id]
                self.gone += 1
            elif was_there:
                continue
            elif network_id in moved:
                self.gone -= 1
            moved[network_id] = version
            is_changed = True
        if not tasks:
            del self._tasks[task.node_id]
        return is_changed


class Portions:
    """All services, and those on each network. `ingress` are the networks that all nodes are on."""

    def __init__(
        self, services: Iterable[ServiceEndpoints] = (), ingress: Set[NetworkId] = frozenset()
    ) -> None:
        self.ingress = ingress
        self._portions: dict[ServiceId, Portion] = {}
        self._on: dict[NetworkId, dict[ServiceId, None]] = {}
        for service in services:
            self.set(service.service_id, service)

    def set(self, service_id: ServiceId, service: ServiceEndpoints | None) -> None:
        """Replace or remove a service."""
        old = self._portions.pop(service_id, None)
        new = None if service is None else Portion(service, self.ingress)
        before = frozenset() if old is None else old.networks
        now = frozenset() if new is None else new.networks
        if new is not None:
            self._portions[service_id] = new
        for network_id in now - before:
            self._on.setdefault(network_id, {})[service_id] = None
        for network_id in before - now:
            del self._on[network_id][service_id]
            if not self._on[network_id]:
                del self._on[network_id]

    def get(self, service_id: ServiceId) -> Portion | None:
        """A service's portion, if there is one."""
        return self._portions.get(service_id)

    def on(self, networks: Iterable[NetworkId]) -> Iterator[ServiceId]:
        """The services on any of these networks."""
        for network_id in networks:
            yield from self._on.get(network_id, ())


class Portion:
    """One service's endpoints, encoded for nodes: once for all that need the same of it. `size`
    counts them."""

    def __init__(self, service: ServiceEndpoints, ingress: Set[NetworkId]) -> None:
        self.size = 1 + len(service.endpoints) + len(service.others)
        networks = frozenset(_networks_of(service))
        self.networks = networks - ingress
        self._is_on_ingress = not networks.isdisjoint(ingress)
        self._service = service
        self._ingress = ingress
        self._encoded: dict[tuple[frozenset[NetworkId], bool], msgspec.Raw | None] = {}

    def for_node(self, networks: Set[NetworkId], *, has_router: bool) -> msgspec.Raw | None:
        """The part for a node on these networks; None if it needs nothing of the service."""
        key = self.networks.intersection(networks), has_router
        if key not in self._encoded:
            found = self._for_networks(*key)
            self._encoded[key] = None if found is None else msgspec.Raw(codec.encode(found))
        return self._encoded[key]

    def _for_networks(
        self, shared: frozenset[NetworkId], has_router: bool
    ) -> ServiceEndpoints | None:
        service, is_routed = self._service, bool(self._service.router_labels)
        # Without a port or a route, tasks on the ingress network are ending. Clients of a port that
        # was removed may still be connected to them.
        is_public = bool(service.ports) or (self._is_on_ingress and not is_routed)
        if not (shared or is_public or (is_routed and has_router)):
            return None
        if is_routed and not has_router:
            # Labels may have passwords.
            service = replace(service, router_labels=(), claims=(), created_ns=0)
        if shared == self.networks:
            return service
        known = shared | self._ingress
        return replace(
            service,
            networks=tuple(each for each in service.networks if each.network_id in known),
            vips=tuple(each for each in service.vips if each.network_id in known),
            endpoints=tuple(_on(known, service.endpoints)),
            others=tuple(each for each in _on(known, service.others) if each.attachments),
        )


def _place(task: Task) -> tuple[NodeId | None, tuple[Attachment, ...]]:
    return task.node_id, task.attachments


def _networks_of(service: ServiceEndpoints) -> Iterator[NetworkId]:
    yield from (place.network_id for place in service.networks)
    yield from (vip.network_id for vip in service.vips)
    for endpoint in (*service.endpoints, *service.others):
        yield from (each.network_id for each in endpoint.attachments)


def _on(known: Set[NetworkId], endpoints: Iterable[Endpoint]) -> Iterator[Endpoint]:
    """The endpoints with their addresses on known networks only."""
    for endpoint in endpoints:
        attachments = tuple(each for each in endpoint.attachments if each.network_id in known)
        yield replace(endpoint, attachments=attachments)
