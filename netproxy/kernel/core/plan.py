"""Computes a node's desired kernel state from the cluster's services, networks and nodes.

A node sets up the networks that its tasks use, with a peer entry for every remote task on those
networks. This includes tasks that are not serving yet or have stopped serving, since they must be
reachable by address. On an encrypted network, other nodes are reached at their tunnel addresses.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Set
from dataclasses import dataclass, field

from skep.domain.base import NetworkId, NodeId, ServiceId
from skep.domain.messages.endpoints import NetworkEntry, NodeEntry, ServiceEndpoints
from skep.domain.messages.netproxy_errors import NetproxyError, node_error, port_error
from skep.domain.rows.datapaths import PathState
from skep.domain.rows.objects import PortAccess
from skep.netproxy.core.deltamap import DeltaMap, changed
from skep.netproxy.core.probes import PathKey
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.kernel.core.service_plan import NO_PLAN, PlanContext, ServicePlan, plan_service
from skep.netproxy.kernel.core.subnets import address_offset, common_prefix
from skep.netproxy.kernel.ingress.core.return_routes import NODE_NUMBER_LIMIT, SourceRoute
from skep.netproxy.kernel.ingress.core.table import IngressPort
from skep.netproxy.kernel.links.core.names import is_address
from skep.netproxy.kernel.links.core.overlay_plan import VXLAN_OVERHEAD
from skep.netproxy.kernel.links.core.overlays import Peer
from skep.netproxy.kernel.vips.core.scopes import VipKey
from skep.netproxy.kernel.wireguard.core import Tunnel, TunnelPeer, parse_key
from skep.netproxy.kernel.wireguard.mesh import MeshPath, plan_path
from skep.netproxy.relay.core.protocol import Key, Listener

# The addresses that the relay listens on. The kernel translates connections to the node's addresses
# before they reach the relay, but listening lets the relay detect ports that other processes have
# bound.
ANY_HOST = "0.0.0.0"
ANY_HOST_6 = "::"
# Maximum number of characters of an invalid address to include in a message.
ADDRESS_SHOWN = 40
# Every IPv4 host accepts packets of this size (RFC 791). Nodes report their MTUs themselves.
MIN_MTU = 576


@dataclass(frozen=True)
class KernelPlan:
    """The desired state of the kernel and the relay at one version."""

    version: int = 0
    networks: tuple[NetworkEntry, ...] = ()
    """The networks to set up on this node."""
    peers: Mapping[str, tuple[Peer, ...]] = field(default_factory=dict)
    """Remote peers, keyed by network ID."""
    vips: Mapping[VipKey, tuple[str, ...]] = field(default_factory=dict)
    """The task addresses behind each virtual IP."""
    ports: tuple[IngressPort, ...] = ()
    """The published ports handled in the kernel."""
    sources: tuple[SourceRoute, ...] = ()
    """The ingress nodes, through which clients can connect."""
    listeners: tuple[Listener, ...] = ()
    """The relay's listeners."""
    ingress: NetworkEntry | None = None
    ingress_address: str = ""
    """This node's address on the ingress network, or ""."""
    tunnel: Tunnel | None = None
    """The WireGuard tunnel, if any network is encrypted."""
    problems: tuple[NetproxyError, ...] = ()
    """Error messages from planning."""
    vip_names: Mapping[VipKey, str] = field(default_factory=dict)
    """The service name for each virtual IP, used to label counters."""
    mesh_paths: Mapping[NodeId, MeshPath] = field(default_factory=dict)
    """In a mesh, the path to every other node that has a WireGuard key."""
    narrow_mtus: Mapping[str, int] = field(default_factory=dict)
    """The ingress network's MTU on the nodes where it is lower than here, by ingress address."""

    @property
    def port_access(self) -> PortAccess | None:
        """The cluster's limit on the clients of published ports."""
        return None if self.ingress is None else self.ingress.port_access


@dataclass(frozen=True, slots=True)
class _Claimed:
    """The relay's listeners, and the subset of their ports handled in the kernel."""

    ports: tuple[IngressPort, ...]
    listeners: tuple[Listener, ...]
    problems: tuple[NetproxyError, ...]


@dataclass(frozen=True, slots=True)
class _NodesPlan:
    """The part of a plan derived from the node list.

    The tunnel is always included, in case an encrypted network needs it.
    """

    sources: tuple[SourceRoute, ...]
    tunnel: Tunnel
    mesh_paths: Mapping[NodeId, MeshPath]
    tunnel_problems: tuple[NetproxyError, ...]
    problems: tuple[NetproxyError, ...]
    narrow_mtus: Mapping[str, int]


class Planner:
    """An incremental planner for a node's kernel state.

    Each plan is derived from the previous one, so the cost of changing a service barely depends on
    the number of other services. Unchanged parts keep their object identity. `key` is this node's
    public WireGuard key, if it has one.
    """

    def __init__(self, node_id: NodeId, *, has_ipv6: bool = True, key: bytes | None = None) -> None:
        self._node_id = node_id
        self._key = key
        self._hosts = (ANY_HOST, ANY_HOST_6) if has_ipv6 else (ANY_HOST,)
        self._services: Mapping[ServiceId, ServiceEndpoints] = {}
        self._nodes: Mapping[NodeId, NodeEntry] = {}
        self._networks: Mapping[NetworkId, NetworkEntry] = {}
        self._avoided: Mapping[PathKey, PathState] = {}
        self._service_plans: dict[ServiceId, ServicePlan] = {}
        # Services that can conflict with other services. There are few, since most services are
        # reached only by name.
        self._claiming: dict[ServiceId, ServicePlan] = {}
        # Cached parts of the plan; None if they must be recomputed.
        self._vips: DeltaMap[VipKey, tuple[str, ...]] | None = None
        self._vip_names: dict[VipKey, str] = {}
        self._changed_vips: dict[VipKey, tuple[str, ...] | None] = {}
        self._has_vip_conflicts = False
        self._claimed: _Claimed | None = None
        self._ports: dict[Key, tuple[Listener, IngressPort]] = {}
        self._peers: tuple[frozenset[NetworkId], dict[str, tuple[Peer, ...]]] | None = None
        self._nodes_plan: _NodesPlan | None = None

    def plan(self, snapshot: ClusterSnapshot) -> KernelPlan:
        """Return the plan for a snapshot."""
        updated = dict.fromkeys(changed(self._services, snapshot.services))
        node_ids = {
            node_id
            for node_id in changed(self._nodes, snapshot.nodes)
            if self._nodes.get(node_id) != snapshot.nodes.get(node_id)
        }
        if node_ids or snapshot.networks != self._networks:
            self._peers = self._nodes_plan = None
        node_ids.update(key.node_id for key, _ in self._avoided.items() ^ snapshot.avoided.items())
        if snapshot.networks != self._networks:
            updated.update(dict.fromkeys(snapshot.services))
        elif node_ids:
            # A service's plan depends only on the nodes of its tasks, and on the paths to them.
            updated.update(dict.fromkeys(_find_services_on(snapshot, node_ids)))
        self._services, self._avoided = snapshot.services, snapshot.avoided
        self._nodes, self._networks = snapshot.nodes, snapshot.networks
        context = PlanContext(
            self._node_id, self._hosts, snapshot.nodes, snapshot.networks, snapshot.avoided
        )
        for service_id in updated:
            service = snapshot.services.get(service_id)
            service_plan = NO_PLAN if service is None else plan_service(context, service)
            self._replace_service_plan(
                service_id, self._service_plans.get(service_id, NO_PLAN), service_plan
            )
        return self._build_plan(snapshot, context.ingress)

    def _replace_service_plan(
        self, service_id: ServiceId, before: ServicePlan, after: ServicePlan
    ) -> None:
        """Replace a service's plan and invalidate the cached parts that it affects."""
        self._service_plans.pop(service_id, None)
        self._claiming.pop(service_id, None)
        if after is not NO_PLAN:
            self._service_plans[service_id] = after
        if after.claims:
            self._claiming[service_id] = after
        if after.peers != before.peers:
            self._peers = None
        if after.claims != before.claims:
            self._claimed = None
        if after.vips.keys() != before.vips.keys() or after.name != before.name:
            self._vips = None
        elif after.vips != before.vips:
            self._changed_vips.update(after.vips)

    def _build_plan(self, snapshot: ClusterSnapshot, ingress: NetworkEntry | None) -> KernelPlan:
        local_node = snapshot.nodes.get(self._node_id)
        address = (
            local_node.ingress_address if local_node is not None and ingress is not None else ""
        )
        network_ids = {i for i in snapshot.here if i in snapshot.networks}
        if address and ingress is not None:
            network_ids.add(ingress.network_id)
        networks = tuple(snapshot.networks[i] for i in sorted(network_ids))
        nodes = self._nodes_plan = self._nodes_plan or self._plan_nodes(ingress, address)
        claimed = self._claimed = self._claimed or self._claims()
        problems, tunnel = claimed.problems + nodes.problems, None
        if any(network.is_encrypted for network in networks) and address:
            tunnel = nodes.tunnel
            problems += nodes.tunnel_problems
        return KernelPlan(
            version=snapshot.version,
            networks=networks,
            peers=self._peers_on(frozenset(network_ids), ingress),
            vips=self._all_vips(),
            ports=claimed.ports,
            sources=nodes.sources,
            listeners=claimed.listeners,
            ingress=ingress,
            ingress_address=address,
            tunnel=tunnel,
            problems=problems,
            vip_names=self._vip_names,
            mesh_paths=nodes.mesh_paths,
            narrow_mtus=nodes.narrow_mtus,
        )

    def _all_vips(self) -> Mapping[VipKey, tuple[str, ...]]:
        """Return all virtual IPs. On a transient conflict, the higher service ID wins."""
        moved, self._changed_vips = self._changed_vips, {}
        if self._vips is not None and not (moved and self._has_vip_conflicts):
            self._vips = self._vips.with_changes(moved)
            return self._vips
        vips: dict[VipKey, tuple[str, ...]] = {}
        self._vip_names = {}
        for _, part in sorted(self._service_plans.items(), key=_by_id):
            vips.update(part.vips)
            self._vip_names.update(dict.fromkeys(part.vips, part.name))
        self._has_vip_conflicts = sum(len(k.vips) for k in self._service_plans.values()) > len(vips)
        self._vips = DeltaMap(vips)
        return self._vips

    def _peers_on(
        self, network_ids: frozenset[NetworkId], ingress: NetworkEntry | None
    ) -> dict[str, tuple[Peer, ...]]:
        if self._peers is not None and self._peers[0] == network_ids:
            return self._peers[1]
        peers: dict[str, list[Peer]] = {network_id: [] for network_id in sorted(network_ids)}
        for _, part in sorted(self._service_plans.items(), key=_by_id):
            for (network_id, _), peer in part.peers.items():
                if network_id in peers:
                    peers[network_id].append(peer)
        if ingress is not None and ingress.network_id in peers:
            peers[ingress.network_id] += [
                Peer(
                    node.ingress_address,
                    node.ingress_address if ingress.is_encrypted else node.address,
                )
                for node in self._nodes.values()
                if node.node_id != self._node_id and node.ingress_address and node.address
            ]
        by_network = {
            network_id: tuple(network_peers) for network_id, network_peers in peers.items()
        }
        self._peers = network_ids, by_network
        return by_network

    def _plan_nodes(self, ingress: NetworkEntry | None, address: str) -> _NodesPlan:
        sources = tuple(_sources(ingress, self._nodes.values()))
        routable = tuple(s for s in sources if 0 < s.number <= NODE_NUMBER_LIMIT)
        problems: tuple[NetproxyError, ...] = ()
        if len(routable) < len(sources):
            message = (
                "cannot route replies through some nodes: their ingress addresses are out of range"
            )
            problems = (node_error(message),)
        prefix_length = common_prefix(ingress) if ingress is not None else 0
        mtus = _narrow_mtus(self._nodes.get(self._node_id), self._nodes.values())
        return _NodesPlan(routable, *self._tunnel(address, prefix_length), problems, mtus)

    def _tunnel(
        self, address: str, prefix_length: int
    ) -> tuple[Tunnel, dict[NodeId, MeshPath], tuple[NetproxyError, ...]]:
        """Return the WireGuard tunnel configuration, the mesh's paths, and errors in keys.

        All nodes that support encryption are peers, except for those that a mesh relays to.
        """
        own = self._nodes.get(self._node_id)
        paths: dict[NodeId, MeshPath] = {}
        problems: list[str] = []
        peers: dict[bytes, TunnelPeer] = {}
        names: dict[bytes, str] = {}
        for node in sorted(self._nodes.values(), key=lambda node: node.node_id):
            key, name = parse_key(node.wireguard_key), node.name or node.node_id
            if node.node_id == self._node_id:
                if self._key is not None and key != self._key:
                    problems.append(
                        "encrypted networks: other nodes cannot respond because the managers do "
                        "not have this node's WireGuard key; a running agent sends it within "
                        "seconds"
                    )
            elif node.wireguard_key and key is None:
                problems.append(f"encrypted networks: node {name} has an invalid WireGuard key")
            elif key is not None and (key == self._key or key in names):
                problems.append(
                    f"encrypted networks: node {name} is unreachable because it has the same "
                    f"WireGuard key as {names.get(key, 'this node')}; give it a separate state "
                    "directory"
                )
            elif key is not None and own is not None and own.mesh is not None:
                names[key] = name
                if is_address(node.ingress_address):
                    paths[node.node_id] = plan_path(own, node, key)
            elif key is not None and node.ingress_address and node.address:
                if is_address(node.ingress_address) and is_address(node.address):
                    names[key] = name
                    peers[key] = TunnelPeer(node.ingress_address, node.address)
                else:
                    # These addresses are self-reported and end up in the WireGuard configuration.
                    problems.append(
                        f"encrypted networks: node {name} is unreachable: "
                        f"{node.address[:ADDRESS_SHOWN]!r} or "
                        f"{node.ingress_address[:ADDRESS_SHOWN]!r} is not an IPv4 address"
                    )
        peers.update((path.key, path.peer) for path in paths.values() if path.peer is not None)
        is_mesh = own is not None and own.mesh is not None
        tunnel = Tunnel(address, prefix_length, peers, is_mesh, own is not None and own.is_relay)
        return tunnel, paths, tuple(map(node_error, problems))

    def _claims(self) -> _Claimed:
        """Assign ports to services. On a transient conflict, the lower service ID wins."""
        problems: dict[NetproxyError, None] = {}
        listeners: dict[Key, Listener] = {}
        for _, part in sorted(self._claiming.items(), key=_by_id):
            problems.update(dict.fromkeys(part.problems))
            for listener in part.listeners:
                holder = listeners.setdefault(listener.key, listener).service_name
                if holder != part.name:
                    problems[
                        port_error(part.name, listener.port, f"already in use by {holder}")
                    ] = None
        known, self._ports = self._ports, {}
        for key, listener in listeners.items():
            if key in known and known[key][0] is listener:
                self._ports[key] = known[key]
            elif _is_translated(listener):
                self._ports[key] = listener, _ingress_port(listener)
        return _Claimed(
            ports=tuple(port for _, port in self._ports.values()),
            listeners=tuple(listeners.values()),
            problems=tuple(problems),
        )

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests call this after every step."""
        assert self._service_plans.keys() == self._services.keys()
        assert self._vip_names.keys() == (self._vips or {}).keys()
        for service_id, part in self._claiming.items():
            assert self._service_plans[service_id] is part


def _find_services_on(snapshot: ClusterSnapshot, node_ids: Set[NodeId]) -> Iterator[ServiceId]:
    for service_id, service in snapshot.services.items():
        tasks = (*service.endpoints, *service.inactive_endpoints)
        if not node_ids.isdisjoint([task.node_id for task in tasks]):
            yield service_id


def _is_translated(listener: Listener) -> bool:
    """Return whether the kernel serves a listener's port."""
    return listener.host == ANY_HOST and not listener.needs_relay


def _ingress_port(listener: Listener) -> IngressPort:
    return IngressPort(
        protocol=listener.protocol,
        published=listener.port,
        target=next((item.port for item in listener.candidates), 0) or listener.target,
        backends=tuple(candidate.address for candidate in listener.candidates),
        service_name=listener.service_name,
    )


def _by_id(item: tuple[ServiceId, ServicePlan]) -> ServiceId:
    return item[0]


def _sources(ingress: NetworkEntry | None, nodes: Iterable[NodeEntry]) -> Iterator[SourceRoute]:
    """Yield a return route for each ingress node, numbered by its ingress address offset."""
    if ingress is not None:
        for node in nodes:
            if node.ingress_address:
                yield SourceRoute(
                    address_offset(ingress, node.ingress_address), node.ingress_address
                )


def _narrow_mtus(own: NodeEntry | None, nodes: Iterable[NodeEntry]) -> dict[str, int]:
    """Return `KernelPlan.narrow_mtus`. All nodes of a mesh use the same MTU."""
    if own is None or own.mesh is not None:
        return {}
    return {
        node.ingress_address: node.mtu - VXLAN_OVERHEAD
        for node in nodes
        if MIN_MTU <= node.mtu < own.mtu
    }
