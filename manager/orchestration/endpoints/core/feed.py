"""A versioned projection of the store's endpoints that tracks when each entry last changed.

Nothing is queued for subscribers. When a subscriber at version v is ready for more, it receives the
difference between v and the current version, so a slow subscriber skips intermediate states. The
difference is limited to what the subscriber's node needs (see `node_view`). Every manager computes
the same state for a given version, because a subscriber may switch managers at any time.
"""

from __future__ import annotations

import itertools
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Set
from typing import Generic, TypeVar, cast

import msgspec

from skep.api import codec
from skep.domain.base import NetworkId, NodeId, ServiceId, replace
from skep.domain.ingress import is_router
from skep.domain.messages.control import WatchAction
from skep.domain.messages.endpoints import (
    EndpointUpdate,
    NetworkAttachment,
    NetworkEntry,
    NodeEntry,
    ServiceEndpoints,
    project_network,
    project_node,
)
from skep.domain.options.templates import task_hostname
from skep.domain.public_ports import with_nodes
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Cluster, Network, Service, Task
from skep.domain.rows.positions import StatePosition
from skep.domain.rows.releases import Release
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.endpoints.core.handovers import with_handovers
from skep.manager.orchestration.endpoints.core.node_view import EndpointIndex, NodeNetworks
from skep.manager.orchestration.endpoints.core.projection import ServiceContext, project_service
from skep.manager.orchestration.endpoints.core.refusals import project_refusals
from skep.manager.orchestration.endpoints.core.sleep import with_sleep
from skep.manager.orchestration.endpoints.core.targets import with_served_targets
from skep.manager.orchestration.mesh import read_mesh_mtu
from skep.manager.orchestration.port_access import read_port_access
from skep.manager.orchestration.services.metric_accounts import find_account
from skep.manager.orchestration.services.revisions import spec_of, stack_name

# Endpoints per frame, at about 100 bytes each. Frames must be small enough not to delay heartbeats.
FRAME_ENDPOINTS = 1000
# Maximum number of tombstones for removed services. A subscriber that is further behind receives
# the full state.
REMOVED_LIMIT = 10_000
K = TypeVar("K")
V = TypeVar("V")


class _Entries(Generic[K, V]):
    """Entries keyed by ID and ordered by last-modified version.

    The ordering allows recent changes to be listed without a full scan.
    """

    def __init__(self, entries: Iterable[tuple[K, V | None]] = ()) -> None:
        self.present: dict[K, V] = {key: entry for key, entry in entries if entry is not None}
        self.changed: dict[K, int] = {}

    def set(self, key: K, entry: V | None, version: int) -> bool:
        """Replace or remove an entry, and return whether it changed."""
        if entry == self.present.get(key):
            return False
        if entry is None:
            del self.present[key]
        else:
            self.present[key] = entry
        self.changed.pop(key, None)
        self.changed[key] = version
        return True

    def since(self, version: int | None) -> list[K]:
        """Return the keys changed or removed after `version`, oldest first.

        If `version` is None, return all current keys.
        """
        if version is None:
            return list(self.present)
        newer = itertools.takewhile(lambda item: item[1] > version, reversed(self.changed.items()))
        return [key for key, _ in newer][::-1]


class EndpointFeed:
    """The endpoints of all services, with their networks and nodes.

    Attributes:
        version: Store version that the feed reflects.
        last_change: Version at which any entry last changed.
    """

    def __init__(self) -> None:
        self.version = 0
        self.last_change = 0
        self._floor = 0
        self._services: _Entries[ServiceId, ServiceEndpoints] = _Entries()
        self._nodes: _Entries[NodeId, NodeEntry] = _Entries()
        self._networks: _Entries[NetworkId, NetworkEntry] = _Entries()
        self._index = EndpointIndex()
        self._node_networks = NodeNetworks()
        self._down_nodes: set[NodeId] = set()
        self._mass_lost: set[NodeId] = set()
        self._predecessors: dict[ServiceId, Service] = {}
        self._needs_router = False

    def reset(self, view: View, version: int) -> None:
        """Rebuild the feed from `view`. Existing subscribers will receive the full state."""
        self.version = self.last_change = self._floor = version
        self._down_nodes = {row.id for row in view.all(Node) if row.state is NodeState.DOWN}
        self._mass_lost = {row.id for row in view.all(Node) if row.paces_replacements}
        self._predecessors = {row.id: row for row in view.all(Service) if row.handover}
        services = ((row.id, self._project(view, row)) for row in view.all(Service))
        refusals = (self._project_refusals(view, row.id) for row in view.all(Stack))
        self._services = _Entries((*services, *refusals))
        self._needs_router = _is_ingress_enabled(view)
        self._nodes = _Entries((row.id, self._project_node(row)) for row in view.all(Node))
        self._networks = _Entries(
            (row.id, _project_network(view, row)) for row in view.all(Network)
        )
        self._index = EndpointIndex(self._services.present.values(), self._ingress())
        self._node_networks = NodeNetworks(view.all(Task))

    def apply(self, view: View, changes: Iterable[Change], version: int) -> bool:
        """Apply one commit, and return whether any entry changed."""
        self.version = version
        services: dict[ServiceId, None] = {}
        stacks: dict[str, None] = {}
        is_changed = False
        for change in changes:
            is_changed |= self._apply_change(view, change, services)
            if isinstance(change.row, Service | Release) and change.row.stack_id:
                stacks[change.row.stack_id] = None
        entries = [(key, self._project(view, view.get(Service, key))) for key in services]
        entries += (self._project_refusals(view, key) for key in stacks)
        for service_id, projected in entries:
            if self._services.set(service_id, projected, version):
                is_changed = True
                self._index.set(service_id, projected)
        if is_changed:
            self.last_change = version
        if self._index.ingress != (ingress := self._ingress()):
            # This happens about once in a cluster's lifetime.
            self._index = EndpointIndex(self._services.present.values(), ingress)
            self._floor = version
        if len(self._services.changed) > len(self._services.present) + REMOVED_LIMIT:
            self._forget_removed()
        if self._node_networks.tombstone_count > REMOVED_LIMIT:
            self._node_networks.drop_tombstones()
            self._floor = version
        return is_changed

    def _apply_change(self, view: View, change: Change, services: dict[ServiceId, None]) -> bool:
        """Apply one change, and return whether anything other than a service changed.

        Affected services are added to `services` for the caller to recompute.
        """
        affected: Iterable[ServiceId] = ()
        is_changed = False
        match change.row:
            case Task(service_id=service_id) as task:
                affected = (service_id,)
                new = None if change.action is WatchAction.REMOVE else task
                old = change.old if isinstance(change.old, Task) else None
                is_changed = self._node_networks.apply(old, new, self.version)
            case Service(id=service_id):
                affected = (service_id, *self._track_handover(view, service_id))
                is_changed = self._track_routers(view, change)
            case Node(id=node_id):
                node = view.get(Node, node_id)
                node_entry = None if node is None else self._project_node(node)
                if is_changed := self._nodes.set(node_id, node_entry, self.version):
                    # Hostnames may contain the node's name.
                    affected = (s.id for s in view.all(Service) if _has_templated_hostname(s))
                if read_port_access(view) and _has_other_addresses(change.old, node):
                    is_changed |= self._update_ingress(view)
                is_down = node is not None and node.state is NodeState.DOWN
                is_paced = node is not None and node.paces_replacements
                for nodes, is_member in ((self._down_nodes, is_down), (self._mass_lost, is_paced)):
                    if is_member != (node_id in nodes):
                        nodes.symmetric_difference_update((node_id,))
                        affected = (*affected, *(t.service_id for t in view.tasks_of_node(node_id)))
            case Network(id=network_id, name=name):
                network = view.get(Network, network_id)
                entry = None if network is None else _project_network(view, network)
                if is_changed := self._networks.set(network_id, entry, self.version):
                    affected = (s.id for s in view.all(Service) if _uses_network(s, name))
            case Cluster():
                is_changed = self._update_ingress(view)
        services.update(dict.fromkeys(affected))
        return is_changed

    def _track_handover(self, view: View, service_id: ServiceId) -> list[ServiceId]:
        """Record a service's handover, and return its previous and current successors."""
        old, new = self._predecessors.pop(service_id, None), view.get(Service, service_id)
        if new is not None and new.handover is not None:
            self._predecessors[service_id] = new
        names = (item.name for row in (old, new) if row for item in row.list_successors())
        return [row.id for name in names if (row := view.named(Service, name))]

    def _track_routers(self, view: View, change: Change) -> bool:
        """Update the nodes after a change to a service, and return whether any entry changed."""
        rows = (change.old, change.row)
        if not any(isinstance(row, Service) and is_router(row.spec) for row in rows):
            return False
        before, self._needs_router = self._needs_router, _is_ingress_enabled(view)
        is_changed = False
        for node in view.all(Node) if before != self._needs_router else ():
            is_changed |= self._nodes.set(node.id, self._project_node(node), self.version)
        return is_changed

    def _project_node(self, node: Node) -> NodeEntry | None:
        return project_node(node, needs_router=self._needs_router)

    def _project_refusals(
        self, view: View, stack_id: str
    ) -> tuple[ServiceId, ServiceEndpoints | None]:
        return ServiceId(stack_id), project_refusals(view, stack_id, self._predecessors.values())

    def _project(self, view: View, service: Service | None) -> ServiceEndpoints | None:
        if service is None:
            return None
        projected = _project(view, service, self._down_nodes, self._mass_lost)
        if projected is None or not self._predecessors:
            return projected
        return with_handovers(view, projected, service, self._predecessors.values())

    def _update_ingress(self, view: View) -> bool:
        """Update the entry of the ingress network, and return whether it changed."""
        return any(
            self._networks.set(row.id, _project_network(view, row), self.version)
            for row in view.all(Network)
            if row.is_ingress
        )

    def changed_at(self, service_id: ServiceId) -> int:
        """Return the version of a service's last endpoint change.

        Defaults to the oldest tracked version.
        """
        return self._services.changed.get(service_id, self._floor)

    def node_changed_at(self, node_id: NodeId) -> int:
        """Return the version at which a node's entry last changed, or 0 if it is not tracked."""
        return self._nodes.changed.get(node_id, 0)

    def has_endpoint(self, task: Task) -> bool:
        """Return whether a task is currently one of its service's endpoints."""
        service = self._services.present.get(task.service_id)
        if service is None:
            return False
        # Endpoints are sorted by task ID.
        place = bisect_left(service.endpoints, task.id, key=lambda endpoint: endpoint.task_id)
        matches = service.endpoints[place : place + 1]
        return bool(matches) and matches[0].task_id == task.id

    def is_visible(self, node_id: NodeId, service_id: ServiceId, *, has_router: bool) -> bool:
        """Return whether a node receives a service's endpoints."""
        encoded, networks = self._index.get(service_id), self._node_networks.for_node(node_id)
        return encoded is not None and encoded.for_node(networks, has_router=has_router) is not None

    def update_since(
        self,
        version: int,
        node_id: NodeId,
        *,
        has_router: bool,
        position: StatePosition | None = None,
    ) -> list[bytes]:
        """Return the frames that bring a node's netproxy from `version` to the current version.

        If `version` is too old or unknown to this feed, the frames contain the node's full state.
        `position` identifies the current version.
        """
        is_complete = version < self._floor or version > self.version or version == 0
        since = None if is_complete else version
        node_networks = self._node_networks.for_node(node_id)
        # Services on these networks have not changed, but their visibility to the node has.
        moved = () if since is None else self._node_networks.changed_since(node_id, since)
        services, removed_services = [], []
        for service_id in dict.fromkeys(
            (*self._services.since(since), *self._index.services_on(moved))
        ):
            encoded = self._index.get(service_id)
            data = encoded and encoded.for_node(node_networks, has_router=has_router)
            if encoded and data:
                services.append((encoded.size, data))
            else:
                removed_services.append(service_id)
        networks = {
            key: self._networks.present.get(key)
            if key in node_networks or key in self._index.ingress
            else None
            for key in (*self._networks.since(since), *moved)
        }
        nodes = {key: self._nodes.present.get(key) for key in self._nodes.since(since)}
        frame = EndpointUpdate(
            from_version=since or 0,
            version=self.version,
            is_complete=is_complete,
            position=position,
        )
        first = replace(
            frame,
            removed_services=() if is_complete else tuple(removed_services),
            nodes=tuple(filter(None, nodes.values())),
            removed_nodes=_absent(nodes),
            networks=tuple(filter(None, networks.values())),
            removed_networks=() if is_complete else _absent(networks),
        )
        chunks = _chunks(services)
        return [
            codec.encode(
                replace(
                    first if index == 0 else frame,
                    # msgspec embeds pre-encoded values verbatim.
                    services=cast("tuple[ServiceEndpoints, ...]", tuple(chunk)),
                    is_partial=index < len(chunks) - 1,
                )
            )
            for index, chunk in enumerate(chunks)
        ]

    def _ingress(self) -> frozenset[NetworkId]:
        return frozenset(
            network_id
            for network_id, network in self._networks.present.items()
            if network.is_ingress
        )

    @property
    def has_labels(self) -> bool:
        """Whether any service has labels for the ingress router."""
        return any(service.router_labels for service in self._services.present.values())

    def _forget_removed(self) -> None:
        for service_id, version in tuple(self._services.changed.items()):
            if service_id not in self._services.present:
                del self._services.changed[service_id]
                self._floor = max(self._floor, version)


def _absent(entries: Mapping[K, object | None]) -> tuple[K, ...]:
    return tuple(key for key, entry in entries.items() if entry is None)


def _chunks(services: Iterable[tuple[int, msgspec.Raw]]) -> list[list[msgspec.Raw]]:
    """Split services into frames by endpoint count. Always return at least one frame."""
    chunks: list[list[msgspec.Raw]] = [[]]
    capacity = FRAME_ENDPOINTS
    for size, data in services:
        if capacity < size and chunks[-1]:
            chunks.append([])
            capacity = FRAME_ENDPOINTS
        chunks[-1].append(data)
        capacity -= size
    return chunks


def _is_ingress_enabled(view: View) -> bool:
    return any(is_router(row.spec) and not row.is_removing for row in view.all(Service))


def _project_network(view: View, network: Network) -> NetworkEntry | None:
    entry = project_network(network, mesh_mtu=read_mesh_mtu(view))
    if entry is not None and entry.is_ingress and (access := read_port_access(view)):
        return replace(entry, port_access=with_nodes(access, view.all(Node)))
    return entry


def _has_other_addresses(old: object, new: Node | None) -> bool:
    """Return whether a change to a node may have changed its addresses."""
    if not isinstance(old, Node) or new is None:
        return True
    return (old.description, old.control_address) != (new.description, new.control_address)


def _project(
    view: View, service: Service, down_nodes: Set[NodeId], mass_lost: Set[NodeId]
) -> ServiceEndpoints | None:
    tasks, attachments = (
        tuple(view.tasks_of_service(service.id, include_extra=True)),
        _network_attachments(view, service),
    )
    stack = stack_name(view, service)
    hostname_of = _Hostnames(view, stack).hostname_of
    context = ServiceContext(
        stack=stack,
        account=find_account(view, service),
        hostname_of=hostname_of,
        down_nodes=down_nodes,
        mass_lost_nodes=mass_lost,
    )
    projected = project_service(service, tasks, attachments, context)
    return projected and with_sleep(with_served_targets(view, projected, service, tasks), service)


class _Hostnames:
    """A resolver for the custom container hostnames of one service."""

    def __init__(self, view: View, stack: str) -> None:
        self._view = view
        self._stack = stack
        # Cached by revision: most revisions set no hostname, and a service may have thousands of
        # tasks.
        self._specs: dict[int, ServiceSpec | None] = {}

    def hostname_of(self, task: Task) -> str:
        if task.revision not in self._specs:
            spec = spec_of(self._view, task.service_id, task.revision)
            is_set = spec is not None and spec.task.run.container.hostname
            self._specs[task.revision] = spec if is_set else None
        spec = self._specs[task.revision]
        if spec is None or task.node_id is None:
            return ""
        node = self._view.get(Node, task.node_id)
        return task_hostname(spec, task, node, self._stack)


def _network_attachments(view: View, service: Service) -> Iterable[NetworkAttachment]:
    """Yield the current spec's networks that are visible to netproxies, in spec order.

    The order must be the same on every manager, regardless of how long it has been running.
    """
    for use in service.spec.task.networks:
        network = view.named(Network, use.network)
        if network is not None and project_network(network) is not None:
            yield NetworkAttachment(network_id=network.id, aliases=use.aliases)


def _has_templated_hostname(service: Service) -> bool:
    return "{{" in service.spec.task.run.container.hostname


def _uses_network(service: Service, name: str) -> bool:
    return any(use.network == name for use in service.spec.task.networks)
