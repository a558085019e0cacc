"""Plans the state of a node's kernel from the services, networks and nodes that managers send.

A node has the networks of its tasks, with an entry for each of their tasks on other nodes. That
includes tasks that don't serve (yet, or any more), which must be reachable by address. On an
encrypted network, the other nodes are reached by their addresses in the tunnel.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from skep.domain.base import NetworkId, NodeId, ServiceId
from skep.domain.messages.endpoints import NetworkEntry, NodeEntry, ServiceEndpoints
from skep.netproxy.core.deltamap import DeltaMap, changed
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.kernel.core.service_plan import NO_PLAN, PlanContext, ServicePlan, plan_service
from skep.netproxy.kernel.core.subnets import common_prefix, number_on
from skep.netproxy.kernel.ingress.core.return_routes import NODE_NUMBER_LIMIT, SourceRoute
from skep.netproxy.kernel.ingress.core.table import IngressPort
from skep.netproxy.kernel.links.core.names import is_address
from skep.netproxy.kernel.links.core.overlays import Peer
from skep.netproxy.kernel.vips.core.scopes import VipKey
from skep.netproxy.kernel.wireguard.core import Tunnel, TunnelPeer, parse_key
from skep.netproxy.relay.core.protocol import Key, Listener

# The addresses at which the relay listens. The kernel translates connections to the node's own
# addresses before they get there, but by listening the relay notices ports that other programs
# have.
ANY_HOST = "0.0.0.0"
ANY_HOST_6 = "::"
# Characters of an invalid address in a message.
ADDRESS_SHOWN = 40


@dataclass(frozen=True)
class KernelPlan:
    """The state that the kernel and the relay should have at one version. `peers` are by network
    id; `vips` lead to addresses of tasks. There is a `tunnel` if one of the networks is encrypted.
    `vip_names` are the names of services, for their counters."""

    version: int = 0
    networks: tuple[NetworkEntry, ...] = ()
    peers: Mapping[str, tuple[Peer, ...]] = field(default_factory=dict)
    vips: Mapping[VipKey, tuple[str, ...]] = field(default_factory=dict)
    ports: tuple[IngressPort, ...] = ()
    sources: tuple[SourceRoute, ...] = ()
    listeners: tuple[Listener, ...] = ()
    ingress: NetworkEntry | None = None
    ingress_address: str = ""
    tunnel: Tunnel | None = None
    problems: tuple[str, ...] = ()
    vip_names: Mapping[VipKey, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class _Claimed:
    """The relay's listeners, and those of their ports that the kernel serves."""

    ports: tuple[IngressPort, ...]
    listeners: tuple[Listener, ...]
    problems: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class _NodesPlan:
    """The part of a plan that depends on nodes, and their problems. There is a tunnel in case that
    one is needed."""

    sources: tuple[SourceRoute, ...]
    tunnel: Tunnel
    tunnel_problems: tuple[str, ...]
    problems: tuple[str, ...]


class Planner:
    """Makes plans, each from the one before, so that the cost of a service's change hardly
    depends on the number of other services. Unchanged parts are the same objects in the next
    plan. `key` is this node's public WireGuard key, if it has one."""

    def __init__(self, node_id: NodeId, *, has_ipv6: bool = True, key: bytes | None = None) -> None:
        self._node_id = node_id
        self._key = key
        self._hosts = (ANY_HOST, ANY_HOST_6) if has_ipv6 else (ANY_HOST,)
        self._services: Mapping[ServiceId, ServiceEndpoints] = {}
        self._nodes: Mapping[NodeId, NodeEntry] = {}
        self._networks: Mapping[NetworkId, NetworkEntry] = {}
        self._service_plans: dict[ServiceId, ServicePlan] = {}
        # The services that others may conflict with: few, where most are reached by names alone.
        self._claiming: dict[ServiceId, ServicePlan] = {}
        # Cached parts of the plan; None if they must be computed again.
        self._vips: DeltaMap[VipKey, tuple[str, ...]] | None = None
        self._vip_names: dict[VipKey, str] = {}
        self._moved_vips: dict[VipKey, tuple[str, ...] | None] = {}
        self._has_rivals = False
        self._claimed: _Claimed | None = None
        self._peers: tuple[frozenset[NetworkId], dict[str, tuple[Peer, ...]]] | None = None
        self._nodes_plan: _NodesPlan | None = None

    def plan(self, snapshot: ClusterSnapshot) -> KernelPlan:
        """The plan for a snapshot."""
        updated: Iterable[ServiceId] = changed(self._services, snapshot.services)
        if snapshot.nodes != self._nodes or snapshot.networks != self._networks:
            updated = {**self._services, **snapshot.services}
            self._peers = self._nodes_plan = None
        self._services = snapshot.services
        self._nodes, self._networks = snapshot.nodes, snapshot.networks
        context = PlanContext(self._node_id, self._hosts, snapshot.nodes, snapshot.networks)
        for service_id in updated:
            service = snapshot.services.get(service_id)
            now = NO_PLAN if service is None else plan_service(context, service)
            self._follow(service_id, self._service_plans.get(service_id, NO_PLAN), now)
        return self._whole(snapshot, context.ingress)

    def _follow(self, service_id: ServiceId, before: ServicePlan, now: ServicePlan) -> None:
        """Replace a service's part."""
        self._service_plans.pop(service_id, None)
        self._claiming.pop(service_id, None)
        if now is not NO_PLAN:
            self._service_plans[service_id] = now
        if now.claims:
            self._claiming[service_id] = now
        if now.peers != before.peers:
            self._peers = None
        if now.claims != before.claims:
            self._claimed = None
        if now.vips.keys() != before.vips.keys() or now.name != before.name:
            self._vips = None
        elif now.vips != before.vips:
            self._moved_vips.update(now.vips)

    def _whole(self, snapshot: ClusterSnapshot, ingress: NetworkEntry | None) -> KernelPlan:
        me = snapshot.nodes.get(self._node_id)
        address = me.ingress_address if me is not None and ingress is not None else ""
        wanted = {i for i in snapshot.here if i in snapshot.networks}
        if address and ingress is not None:
            wanted.add(ingress.network_id)
        networks = tuple(snapshot.networks[i] for i in sorted(wanted))
        nodes = self._nodes_plan = self._nodes_plan or self._plan_nodes(ingress, address)
        claimed = self._claimed = self._claimed or self._claims()
        problems, tunnel = claimed.problems + nodes.problems, None
        if any(network.is_encrypted for network in networks) and address:
            tunnel = nodes.tunnel
            problems += nodes.tunnel_problems
        return KernelPlan(
            version=snapshot.version,
            networks=networks,
            peers=self._peers_on(frozenset(wanted), ingress),
            vips=self._all_vips(),
            ports=claimed.ports,
            sources=nodes.sources,
            listeners=claimed.listeners,
            ingress=ingress,
            ingress_address=address,
            tunnel=tunnel,
            problems=problems,
            vip_names=self._vip_names,
        )

    def _all_vips(self) -> Mapping[VipKey, tuple[str, ...]]:
        """For a moment, two services may have one address. The one with the greater id wins."""
        moved, self._moved_vips = self._moved_vips, {}
        if self._vips is not None and not (moved and self._has_rivals):
            self._vips = self._vips.after(moved)
            return self._vips
        vips: dict[VipKey, tuple[str, ...]] = {}
        self._vip_names = {}
        for _, part in sorted(self._service_plans.items(), key=_by_id):
            vips.update(part.vips)
            self._vip_names.update(dict.fromkeys(part.vips, part.name))
        self._has_rivals = sum(len(k.vips) for k in self._service_plans.values()) > len(vips)
        self._vips = DeltaMap(vips)
        return self._vips

    def _peers_on(
        self, wanted: frozenset[NetworkId], ingress: NetworkEntry | None
    ) -> dict[str, tuple[Peer, ...]]:
        if self._peers is not None and self._peers[0] == wanted:
            return self._peers[1]
        peers: dict[str, list[Peer]] = {network_id: [] for network_id in sorted(wanted)}
        for _, part in sorted(self._service_plans.items(), key=_by_id):
            for (network_id, _), peer in part.peers.items():
                if network_id in peers:
                    peers[network_id].append(peer)
        if ingress is not None and ingress.network_id in peers:
            peers[ingress.network_id] += [
                Peer(node.ingress_address, node.address)
                for node in self._nodes.values()
                if node.node_id != self._node_id and node.ingress_address and node.address
            ]
        made = {network_id: tuple(each) for network_id, each in peers.items()}
        self._peers = wanted, made
        return made

    def _plan_nodes(self, ingress: NetworkEntry | None, address: str) -> _NodesPlan:
        sources = tuple(_sources(ingress, self._nodes.values()))
        reached = tuple(s for s in sources if 0 < s.number <= NODE_NUMBER_LIMIT)
        problems: tuple[str, ...] = ()
        if len(reached) < len(sources):
            problems = ("some nodes' ingress addresses are too high to answer by them",)
        prefix_length = common_prefix(ingress) if ingress is not None else 0
        return _NodesPlan(reached, *self._tunnel(address, prefix_length), problems)

    def _tunnel(self, address: str, prefix_length: int) -> tuple[Tunnel, tuple[str, ...]]:
        """All nodes that can encrypt, and what is wrong with their keys."""
        problems: list[str] = []
        peers: dict[bytes, TunnelPeer] = {}
        names: dict[bytes, str] = {}
        for node in sorted(self._nodes.values(), key=lambda node: node.node_id):
            key, name = parse_key(node.wireguard_key), node.name or node.node_id
            if node.node_id == self._node_id:
                if self._key is not None and key != self._key:
                    problems.append(
                        "encrypted networks: managers don't have this node's WireGuard key, and so "
                        "no other node answers it; its agent sends it within seconds, if it runs"
                    )
            elif node.wireguard_key and key is None:
                problems.append(f"encrypted networks: node {name} has an invalid WireGuard key")
            elif key is not None and (key == self._key or key in peers):
                problems.append(
                    f"encrypted networks: node {name} has the WireGuard key of "
                    f"{names.get(key, 'this node')}, and can't be reached; give it a state folder "
                    "of its own"
                )
            elif key is not None and node.ingress_address and node.address:
                if is_address(node.ingress_address) and is_address(node.address):
                    names[key] = name
                    peers[key] = TunnelPeer(node.ingress_address, node.address)
                else:
                    # The node itself reports them, and they go into WireGuard's settings.
                    problems.append(
                        f"encrypted networks: node {name} can't be reached: "
                        f"{node.address[:ADDRESS_SHOWN]!r} or "
                        f"{node.ingress_address[:ADDRESS_SHOWN]!r} is no IPv4 address"
                    )
        return Tunnel(address, prefix_length, peers), tuple(problems)

    def _claims(self) -> _Claimed:
        """For a moment, two services may claim one port. The one with the smaller id wins."""
        problems: dict[str, None] = {}
        listeners: dict[Key, Listener] = {}
        for _, part in sorted(self._claiming.items(), key=_by_id):
            problems.update(dict.fromkeys(part.problems))
            for listener in part.listeners:
                holder = listeners.setdefault(listener.key, listener).service_name
                if holder != part.name:
                    problems[f"{part.name}: port {listener.port}: {holder} has it"] = None
        return _Claimed(
            ports=tuple(map(_ingress_port, filter(_is_translated, listeners.values()))),
            listeners=tuple(listeners.values()),
            problems=tuple(problems),
        )

    def check_invariants(self) -> None:
        """Called by tests after every step."""
        assert self._service_plans.keys() == self._services.keys()
        assert self._vip_names.keys() == (self._vips or {}).keys()
        for service_id, part in self._claiming.items():
            assert self._service_plans[service_id] is part


def _is_translated(listener: Listener) -> bool:
    """Whether the kernel serves the port. It sends no PROXY headers, and its table is for all
    addresses of the node."""
    has_header = listener.sends_proxy or listener.accepts_proxy
    return listener.host == ANY_HOST and not (has_header or listener.is_shared)


def _ingress_port(listener: Listener) -> IngressPort:
    return IngressPort(
        protocol=listener.protocol,
        published=listener.port,
        target=listener.target,
        backends=tuple(each.address for each in listener.candidates),
        service_name=listener.service_name,
    )


def _by_id(item: tuple[ServiceId, ServicePlan]) -> ServiceId:
    return item[0]


def _sources(ingress: NetworkEntry | None, nodes: Iterable[NodeEntry]) -> Iterator[SourceRoute]:
    """The nodes that clients connect to; a node's number is its place on the ingress network."""
    if ingress is not None:
        for node in nodes:
            if node.ingress_address:
                yield SourceRoute(number_on(ingress, node.ingress_address), node.ingress_address)
