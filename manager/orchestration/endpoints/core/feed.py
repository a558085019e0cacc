"""A versioned projection of the store's endpoints that tracks when each entry last changed.

Nothing is queued for subscribers. When a subscriber at version v is ready for more, it receives the
difference between v and the current version, so a slow subscriber skips intermediate states. The
difference is limited to what the subscriber's node needs (see `node_view`). Every manager computes
the same state for a given version, because a subscriber may switch managers at any time.

The *audience* of a change is the nodes that received its entry before it, or receive it afterward.
Only they are woken for the change, and only they are awaited before a task is stopped.
"""

from __future__ import annotations

import itertools
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Generic, NamedTuple, TypeVar, cast

import msgspec

from skep.api import codec
from skep.domain.base import NetworkId, NodeId, ServiceId, replace
from skep.domain.ingress import is_router
from skep.domain.messages.control import WatchAction
from skep.domain.messages.endpoints import (
    EndpointChanges,
    EndpointUpdate,
    LostNodes,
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
from skep.manager.orchestration.endpoints.core.node_view import EndpointIndex, NodeNetworks, Scope
from skep.manager.orchestration.endpoints.core.projection import ServiceContext, project_service
from skep.manager.orchestration.endpoints.core.refusals import project_refusals
from skep.manager.orchestration.endpoints.core.routers import Routers
from skep.manager.orchestration.endpoints.core.sleep import with_sleep
from skep.manager.orchestration.endpoints.core.targets import with_served_targets
from skep.manager.orchestration.mesh import read_mesh_mtu
from skep.manager.orchestration.port_access import read_port_access
from skep.manager.orchestration.services.metric_accounts import find_account
from skep.manager.orchestration.services.revisions import spec_of, stack_name

# Endpoints per frame, at about 100 bytes each. Frames must be small enough not to delay heartbeats.
FRAME_ENDPOINTS = 1000
# After this many new tombstones, the previous generation is discarded. Only a subscriber that is
# further behind, which a connected one hardly ever is, then receives the full state.
REMOVED_LIMIT = 5000
K = TypeVar("K")
V = TypeVar("V")


@dataclass(slots=True)
class Audience:
    """The nodes that a commit concerns. It is false if there are none."""

    node_ids: set[NodeId] = field(default_factory=set)
    is_everyone: bool = False

    def __bool__(self) -> bool:
        """Return whether any node is concerned."""
        return self.is_everyone or bool(self.node_ids)


class Recipient(NamedTuple):
    """A netproxy for which updates are built."""

    node_id: NodeId
    has_router: bool = False
    accepts_changes: bool = False
    """See `FollowRequest.accepts_changes`."""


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

    def forget(self, version: int) -> None:
        """Discard the records of changes up to a version."""
        self.changed = {key: at for key, at in self.changed.items() if at > version}

    @property
    def tombstone_count(self) -> int:
        """A lower bound for the number of removed entries that are still tracked."""
        return max(len(self.changed) - len(self.present), 0)


class EndpointFeed:
    """The endpoints of all services, with their networks and nodes.

    Attributes:
        version: Store version that the feed reflects.
        last_change: Version at which any entry last changed.
        routers: The nodes that run an ingress router, and its files.
        lost: The nodes that are down.
    """

    def __init__(self) -> None:
        self.version = 0
        self.last_change = 0
        self.routers = Routers()
        self.lost = LostNodes()
        self._floor = self._next_floor = self._old_tombstones = 0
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
        self.version = version
        self.routers.reset(view)
        self._down_nodes = {row.id for row in view.all(Node) if row.state is NodeState.DOWN}
        self.lost = LostNodes(node_ids=tuple(sorted(self._down_nodes)))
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
        self._node_networks = NodeNetworks(view.all(Task))
        self._start_over()

    def _start_over(self) -> None:
        """Make every subscriber receive the full state."""
        self.last_change = self.version
        self._forget(self.version)
        ingress = frozenset(key for key, item in self._networks.present.items() if item.is_ingress)
        self._index = EndpointIndex(self._services.present.values(), ingress)

    def _forget(self, version: int) -> None:
        """Discard the history up to a version."""
        for part in (self._services, self._nodes, self._networks, self._node_networks, self._index):
            part.forget(version)
        self._floor, self._next_floor = version, self.version
        self._old_tombstones = self._count_tombstones()

    def apply(self, view: View, changes: Sequence[Change], version: int) -> Audience:
        """Apply one commit, and return its audience."""
        self.version = version
        audience = Audience(set(self.routers.apply(view, changes)))
        services: dict[ServiceId, None] = {}
        stacks: dict[str, None] = {}
        for change in changes:
            services.update(dict.fromkeys(self._apply_change(view, change, audience)))
            if isinstance(change.row, Service | Release) and change.row.stack_id:
                stacks[change.row.stack_id] = None
        entries = [(key, self._project(view, view.get(Service, key))) for key in services]
        entries += (self._project_refusals(view, key) for key in stacks)
        for service_id, projected in entries:
            if self._services.set(service_id, projected, version):
                self._add_scope(audience, self._index.set(service_id, projected, version))
        if any(map(self._changes_everything, changes)):
            self._start_over()
            audience.is_everyone = True
        elif self._count_tombstones() > self._old_tombstones + REMOVED_LIMIT:
            self._forget(self._next_floor)
        if audience:
            self.last_change = version
        return audience

    def _count_tombstones(self) -> int:
        tracked = (self._services, self._nodes, self._networks, self._node_networks)
        return sum(entries.tombstone_count for entries in tracked)

    def _changes_everything(self, change: Change) -> bool:
        """Return whether a change replaces the ingress network, or finishes an upgrade.

        During an upgrade, nodes get entries from managers that project them differently.
        """
        match change.row, change.old:
            case Network(id=network_id), _:
                entry = self._networks.present.get(network_id)
                is_ingress = entry is not None and entry.is_ingress
                return is_ingress != (network_id in self._index.ingress)
            case Cluster() as new, Cluster() as old:
                return new.feature_level != old.feature_level
        return False

    def _add_scope(self, audience: Audience, scope: Scope) -> None:
        audience.is_everyone |= scope.is_public
        if not audience.is_everyone:
            audience.node_ids.update(self._node_networks.nodes_on(scope.networks))
            audience.node_ids.update(self.routers.nodes if scope.is_routed else ())

    def _apply_change(self, view: View, change: Change, audience: Audience) -> Iterable[ServiceId]:
        """Apply one change to everything but services, and return the services that it affects."""
        match change.row:
            case Task(service_id=service_id) as task:
                new = None if change.action is WatchAction.REMOVE else task
                old = change.old if isinstance(change.old, Task) else None
                audience.node_ids.update(self._node_networks.apply(old, new, self.version))
                return (service_id,)
            case Service(id=service_id):
                audience.is_everyone |= self._track_routers(view, change)
                return (service_id, *self._track_handover(view, service_id))
            case Node(id=node_id):
                return self._apply_node(view, node_id, change.old, audience)
            case Network(id=network_id, name=name):
                network = view.get(Network, network_id)
                entry = None if network is None else _project_network(view, network)
                if self._networks.set(network_id, entry, self.version):
                    is_ingress = network_id in self._index.ingress
                    self._add_scope(audience, Scope(frozenset((network_id,)), is_ingress))
                    return (row.id for row in view.all(Service) if _uses_network(row, name))
            case Cluster():
                audience.is_everyone |= self._update_ingress(view)
        return ()

    def _apply_node(
        self, view: View, node_id: NodeId, old: object, audience: Audience
    ) -> list[ServiceId]:
        """Apply a change to a node. All nodes are peers on the ingress network."""
        node, affected = view.get(Node, node_id), list[ServiceId]()
        entry = None if node is None else self._project_node(node)
        if self._nodes.set(node_id, entry, self.version):
            audience.is_everyone = True
            # Hostnames may contain the node's name.
            affected += (row.id for row in view.all(Service) if _has_templated_hostname(row))
        if read_port_access(view) and _has_other_addresses(old, node):
            audience.is_everyone |= self._update_ingress(view)
        is_down = node is not None and node.state is NodeState.DOWN
        is_paced = node is not None and node.paces_replacements
        for nodes, is_member in ((self._down_nodes, is_down), (self._mass_lost, is_paced)):
            if is_member != (node_id in nodes):
                nodes.symmetric_difference_update((node_id,))
                affected += (task.service_id for task in view.tasks_of_node(node_id))
        if len(self._down_nodes) != len(self.lost.node_ids):
            self.lost = LostNodes(node_ids=tuple(sorted(self._down_nodes)))
            # The next keepalive is soon enough for a return, and nodes often return in hundreds.
            audience.is_everyone |= is_down
        return affected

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

    def is_in_audience(self, node_id: NodeId, service_id: ServiceId, since: int) -> bool:
        """Return whether a node may have received a service at version `since` or later."""
        if since < self._floor:
            return True
        scope = self._index.scope_since(service_id, since)
        if scope.is_public or (scope.is_routed and node_id in self.routers.nodes):
            return True
        return self._node_networks.has_used(node_id, scope.networks, since)

    def is_routed(self, service_id: ServiceId, since: int) -> bool:
        """Return whether a service may have had routes at version `since` or later."""
        return since < self._floor or self._index.scope_since(service_id, since).is_routed

    def update_since(
        self, version: int, recipient: Recipient, position: StatePosition | None = None
    ) -> list[bytes]:
        """Return the frames that bring a netproxy from `version` to the current version.

        If `version` is too old or unknown to this feed, the frames contain the node's full state.
        There are none if nothing has changed for the node. `position` identifies the current
        version.
        """
        is_complete = version < self._floor or version > self.version or version == 0
        if not is_complete and version >= self.last_change:
            return []
        since = None if is_complete else version
        frame = EndpointUpdate(
            from_version=since or 0,
            version=self.version,
            is_complete=is_complete,
            position=position,
        )
        node_networks = self._node_networks.for_node(recipient.node_id)
        moved = [] if since is None else self._node_networks.changed_since(recipient.node_id, since)
        parts, removed_services = self._list_services(recipient, since, moved)
        networks = {
            key: self._networks.present.get(key) if is_visible else None
            for key in (*self._networks.since(since), *moved)
            if (is_visible := key in node_networks or key in self._index.ingress) or key in moved
        }
        nodes = {key: self._nodes.present.get(key) for key in self._nodes.since(since)}
        if not (is_complete or parts or removed_services or networks or nodes):
            return []
        first = replace(
            frame,
            removed_services=tuple(removed_services),
            nodes=tuple(filter(None, nodes.values())),
            removed_nodes=_absent(nodes),
            networks=tuple(filter(None, networks.values())),
            removed_networks=_absent(networks),
        )
        chunks = _chunks(parts)
        return [
            _encode_frame(first if i == 0 else frame, chunk, is_partial=i < len(chunks) - 1)
            for i, chunk in enumerate(chunks)
        ]

    def _list_services(
        self, recipient: Recipient, since: int | None, moved: list[NetworkId]
    ) -> tuple[list[_Part], list[ServiceId]]:
        """Return the services to send to a node, and the services that it must remove.

        `moved` is the networks that the node has joined or left after version `since`.
        """
        node_id, has_router = recipient.node_id, recipient.has_router
        networks = self._node_networks.for_node(node_id)
        # The node sees another part of these services, even if they have not changed.
        revealed = dict.fromkeys(self._index.services_on(moved))
        parts, removed = [], []
        for service_id in dict.fromkeys(self._services.since(since)) | revealed:
            encoded = self._index.get(service_id)
            if encoded is None or not encoded.scope.includes(networks, has_router=has_router):
                if since is not None and self.is_in_audience(node_id, service_id, since):
                    removed.append(service_id)
                continue
            task_ids = None
            if since is not None and recipient.accepts_changes and service_id not in revealed:
                task_ids = encoded.list_changed(since)
            if task_ids is None:
                data = encoded.encode(networks, has_router=has_router)
                parts.append(_Part(data, encoded.size, is_whole=True))
            else:
                data = encoded.encode_changes(networks, task_ids)
                parts.append(_Part(data, 1 + len(task_ids), is_whole=False))
        return parts, removed

    @property
    def has_labels(self) -> bool:
        """Whether any service has labels for the ingress router."""
        return any(service.router_labels for service in self._services.present.values())


class _Part(NamedTuple):
    """An encoded `ServiceEndpoints` if `is_whole`, or else `EndpointChanges`."""

    data: msgspec.Raw
    size: int
    is_whole: bool


def _encode_frame(frame: EndpointUpdate, parts: list[_Part], *, is_partial: bool) -> bytes:
    # msgspec embeds pre-encoded values verbatim.
    services = tuple(cast("ServiceEndpoints", part.data) for part in parts if part.is_whole)
    changes = tuple(cast("EndpointChanges", part.data) for part in parts if not part.is_whole)
    return codec.encode(replace(frame, services=services, changes=changes, is_partial=is_partial))


def _absent(entries: Mapping[K, object | None]) -> tuple[K, ...]:
    return tuple(key for key, entry in entries.items() if entry is None)


def _chunks(parts: Iterable[_Part]) -> list[list[_Part]]:
    """Split services into frames by endpoint count. Always return at least one frame."""
    chunks: list[list[_Part]] = [[]]
    capacity = FRAME_ENDPOINTS
    for part in parts:
        if capacity < part.size and chunks[-1]:
            chunks.append([])
            capacity = FRAME_ENDPOINTS
        chunks[-1].append(part)
        capacity -= part.size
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
    if projected is None:
        return None
    projected = with_sleep(with_served_targets(view, projected, service, tasks), service)
    inactive = sorted(projected.inactive_endpoints, key=attrgetter("task_id"))
    return replace(projected, inactive_endpoints=tuple(inactive))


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
