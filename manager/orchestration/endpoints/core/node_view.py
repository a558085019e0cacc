"""The subset of services that each node needs. A netproxy receives nothing else.

A stolen worker key therefore exposes only the services on the networks of that node's tasks, plus
services with published ports, which every node routes to over the ingress network.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Iterator, Set
from dataclasses import dataclass

import msgspec

from skep.api import codec
from skep.domain.base import NetworkId, NodeId, ServiceId, TaskId, replace
from skep.domain.messages.endpoints import Endpoint, EndpointChanges, ServiceEndpoints
from skep.domain.rows.objects import Attachment, Task


@dataclass(frozen=True, slots=True)
class Scope:
    """Describes the nodes that receive a service.

    Attributes:
        networks: Nodes with a task on any of these networks.
        is_public: Every node.
        is_routed: Nodes that run an ingress router.
    """

    networks: frozenset[NetworkId] = frozenset()
    is_public: bool = False
    is_routed: bool = False

    def __or__(self, other: Scope) -> Scope:
        """Return the union of two scopes."""
        return Scope(
            self.networks | other.networks,
            self.is_public or other.is_public,
            self.is_routed or other.is_routed,
        )

    def includes(self, networks: Set[NetworkId], *, has_router: bool) -> bool:
        """Return whether a node with tasks on `networks` is in this scope."""
        is_entry = self.is_public or (self.is_routed and has_router)
        return is_entry or any(network_id in networks for network_id in self.networks)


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
        self._nodes: dict[NetworkId, dict[NodeId, None]] = {}
        self.tombstone_count = 0
        for task in tasks:
            self._count(task, 1, 0)

    def for_node(self, node_id: NodeId) -> Set[NetworkId]:
        """Return the networks of a node."""
        return self._tasks[node_id].keys() if node_id in self._tasks else frozenset()

    def nodes_on(self, networks: Iterable[NetworkId]) -> Iterator[NodeId]:
        """Yield the nodes that have a task on any of the given networks."""
        for network_id in networks:
            yield from self._nodes.get(network_id, ())

    def has_used(self, node_id: NodeId, networks: Iterable[NetworkId], since: int) -> bool:
        """Return whether a node was on any of the given networks at version `since` or later."""
        current, changed_at = self.for_node(node_id), self._changed_at.get(node_id, {})
        return any(key in current or changed_at.get(key, 0) > since for key in networks)

    def changed_since(self, node_id: NodeId, version: int) -> list[NetworkId]:
        """Return the networks that were added to or removed from a node after `version`."""
        return [
            network_id
            for network_id, changed_at in self._changed_at.get(node_id, {}).items()
            if changed_at > version
        ]

    def apply(self, old: Task | None, new: Task | None, version: int) -> list[NodeId]:
        """Apply a task change, and return the nodes that joined or left a network."""
        if old is not None and new is not None and _placement(old) == _placement(new):
            return []
        return [
            task.node_id
            for task, step in ((new, 1), (old, -1))
            if task is not None and task.node_id is not None and self._count(task, step, version)
        ]

    def forget(self, version: int) -> None:
        """Discard the records of additions and removals up to a version."""
        self.tombstone_count = 0
        for node_id, versions in tuple(self._changed_at.items()):
            retained = {key: at for key, at in versions.items() if at > version}
            self.tombstone_count += len(retained.keys() - self.for_node(node_id))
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
            nodes = self._nodes.setdefault(network_id, {})
            if was_present:
                del nodes[task.node_id]
            else:
                nodes[task.node_id] = None
            if not nodes:
                del self._nodes[network_id]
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
        # The version at which a scope last shrank, and the union of all scopes before that.
        self._narrowed: dict[ServiceId, tuple[int, Scope]] = {}
        for service in services:
            self.set(service.service_id, service, 0)

    def set(self, service_id: ServiceId, service: ServiceEndpoints | None, version: int) -> Scope:
        """Replace or remove a service, and return the scope of that change."""
        before = self._get_scope(service_id)
        old = self._services.pop(service_id, None)
        if service is not None:
            self._services[service_id] = EncodedEndpoints(service, self.ingress, version, old)
        after = self._get_scope(service_id)
        if before == after:
            return after
        for network_id in sorted(after.networks - before.networks):
            self._by_network.setdefault(network_id, {})[service_id] = None
        for network_id in before.networks - after.networks:
            del self._by_network[network_id][service_id]
            if not self._by_network[network_id]:
                del self._by_network[network_id]
        if before | after != after:
            _, earlier = self._narrowed.get(service_id, (0, Scope()))
            self._narrowed[service_id] = version, earlier | before
        return before | after

    def get(self, service_id: ServiceId) -> EncodedEndpoints | None:
        """Return a service's encoded endpoints, or None if the service is unknown."""
        return self._services.get(service_id)

    def scope_since(self, service_id: ServiceId, version: int) -> Scope:
        """Return a scope that includes all scopes that a service has had from `version` on."""
        scope, narrowed = self._get_scope(service_id), self._narrowed.get(service_id)
        return scope if narrowed is None or narrowed[0] <= version else scope | narrowed[1]

    def forget(self, version: int) -> None:
        """Discard the scopes that ended at or before a version."""
        self._narrowed = {key: item for key, item in self._narrowed.items() if item[0] > version}

    def services_on(self, networks: Iterable[NetworkId]) -> Iterator[ServiceId]:
        """Yield the services attached to any of the given networks."""
        for network_id in networks:
            yield from self._by_network.get(network_id, ())

    def _get_scope(self, service_id: ServiceId) -> Scope:
        encoded = self._services.get(service_id)
        return Scope() if encoded is None else encoded.scope


class EncodedEndpoints:
    """The endpoints of one service, encoded once for all nodes that need the same subset.

    Attributes:
        scope: The nodes that receive the service.
        size: Number of endpoints, plus one for the service itself.
    """

    def __init__(
        self,
        service: ServiceEndpoints,
        ingress: Set[NetworkId],
        version: int,
        previous: EncodedEndpoints | None,
    ) -> None:
        networks, is_routed = frozenset(_networks_of(service)), bool(service.router_labels)
        # If the service has no port or route, its tasks on the ingress network are terminating.
        # Clients of a removed port may still be connected to them.
        is_public = bool(service.ports) or not (is_routed or networks.isdisjoint(ingress))
        self.scope: Scope = Scope(networks - ingress, is_public, is_routed)
        self.size = 1 + len(service.endpoints) + len(service.inactive_endpoints)
        self._service: ServiceEndpoints = service
        self._ingress = ingress
        self._encoded: dict[tuple[frozenset[NetworkId], bool], msgspec.Raw] = {}
        self._encoded_changes: dict[tuple[frozenset[NetworkId], int], msgspec.Raw] = {}
        # Since this version, nothing has changed except for these tasks, which are oldest first.
        self._base_version: int = version
        self._changed_at: dict[TaskId, int] = {}
        if previous is not None and self._differs_only_in_tasks(previous):
            self._continue_history(previous, version)

    def encode(self, networks: Set[NetworkId], *, has_router: bool) -> msgspec.Raw:
        """Return the `ServiceEndpoints` for a node in `scope` that has tasks on `networks`."""
        key = self.scope.networks.intersection(networks), has_router
        if key not in self._encoded:
            service = self._restrict(self._service, key[0])
            if self.scope.is_routed and not has_router:
                # Labels may contain passwords.
                service = replace(service, router_labels=(), claims=(), created_at_ns=0, account="")
            self._encoded[key] = msgspec.Raw(codec.encode(service))
        return self._encoded[key]

    def list_changed(self, since: int) -> list[TaskId] | None:
        """Return the tasks that changed after a version, or None if more may have changed."""
        if since < self._base_version:
            return None
        items = reversed(self._changed_at.items())
        return [key for key, _ in itertools.takewhile(lambda item: item[1] > since, items)]

    def encode_changes(self, networks: Set[NetworkId], task_ids: list[TaskId]) -> msgspec.Raw:
        """Like `encode`, but return the `EndpointChanges` for a result of `list_changed`."""
        key = self.scope.networks.intersection(networks), len(task_ids)
        if key not in self._encoded_changes:
            changed, service = set(task_ids), self._service
            service = replace(
                service,
                endpoints=tuple(e for e in service.endpoints if e.task_id in changed),
                inactive_endpoints=tuple(
                    e for e in service.inactive_endpoints if e.task_id in changed
                ),
            )
            service = self._restrict(service, key[0])
            changes = EndpointChanges(
                service_id=service.service_id,
                endpoints=service.endpoints,
                inactive_endpoints=service.inactive_endpoints,
                removed=tuple(sorted(changed.difference(_by_task(service)))),
            )
            self._encoded_changes[key] = msgspec.Raw(codec.encode(changes))
        return self._encoded_changes[key]

    def _differs_only_in_tasks(self, previous: EncodedEndpoints) -> bool:
        old, new = previous._service, self._service
        old = replace(old, endpoints=new.endpoints, inactive_endpoints=new.inactive_endpoints)
        return previous.scope == self.scope and old == new

    def _continue_history(self, previous: EncodedEndpoints, version: int) -> None:
        self._base_version, self._changed_at = previous._base_version, previous._changed_at
        before, after = _by_task(previous._service), _by_task(self._service)
        for task_id in before | after:
            if before.get(task_id) != after.get(task_id):
                self._changed_at.pop(task_id, None)
                self._changed_at[task_id] = version
        # More changes than this would be no smaller than the whole service.
        excess = max(len(self._changed_at) - self.size, 0)
        for task_id in list(itertools.islice(self._changed_at, excess)):
            self._base_version = self._changed_at.pop(task_id)

    def _restrict(
        self, service: ServiceEndpoints, shared: frozenset[NetworkId]
    ) -> ServiceEndpoints:
        """Return the part of a service that a node on the `shared` networks may see."""
        if shared == self.scope.networks:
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


def _by_task(service: ServiceEndpoints) -> dict[TaskId, tuple[bool, Endpoint]]:
    """Return each task's endpoint, and whether it serves traffic."""
    serving = {item.task_id: (True, item) for item in service.endpoints}
    return serving | {item.task_id: (False, item) for item in service.inactive_endpoints}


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
