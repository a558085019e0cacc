"""Determines which ports of a cluster are open on a public address.

Plans, confirmations and the production checklist all use these rules. They know what the nodes
report, so they cannot see a provider's firewall, or a public address that is translated to a node's
private one and has not been declared.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

from skep.domain import address, ingress
from skep.domain.address import is_loopback, is_plain_ip, is_public
from skep.domain.base import lookup, replace
from skep.domain.host_networks import (
    ADDRESSES_ATTRIBUTE,
    IPV6_ATTRIBUTE,
    parse_addresses,
    parse_ipv6_addresses,
)
from skep.domain.mesh import split_endpoint
from skep.domain.options.constraints import are_met
from skep.domain.port_access import FILTER_ATTRIBUTE, is_limited, merge_networks
from skep.domain.rows.nodes import Node, parse_overlay_ports
from skep.domain.rows.objects import Cluster, PortAccess
from skep.domain.spec.service import WILDCARDS, Port, PortMode, Protocol, ServiceSpec
from skep.domain.updates import KERNEL

DATABASE_PORTS = {
    1433: "SQL Server",
    1521: "Oracle",
    2379: "etcd",
    3306: "MySQL",
    5432: "PostgreSQL",
    5984: "CouchDB",
    6379: "Redis",
    6432: "PgBouncer",
    7687: "Neo4j",
    8086: "InfluxDB",
    9042: "Cassandra",
    9200: "Elasticsearch",
    11211: "Memcached",
    26257: "CockroachDB",
    26379: "Redis Sentinel",
    27017: "MongoDB",
}
"""The usual ports of databases and caches, except those that web applications also use."""


class PublicPort(NamedTuple):
    """A service's port that is open on a public address."""

    service: str
    port: Port
    is_router: bool = False
    """Whether the ingress router listens on the port, which is then not a published one."""
    is_limited: bool = False
    """Whether only the clients in the cluster's `PortAccess` may connect."""

    @property
    def database(self) -> str:
        """The database or cache that usually has the target or the published port, or ""."""
        numbers = () if self.is_router else (self.port.target, self.port.published or 0)
        return next((DATABASE_PORTS[number] for number in numbers if number in DATABASE_PORTS), "")

    @property
    def may_be_accidental(self) -> bool:
        """Whether this is a database's port, open to everyone and without a host address."""
        return bool(self.database) and not (self.port.host_ip or self.is_limited)


def list_own_addresses(node: Node) -> tuple[str, ...]:
    """Return the addresses of a node's interfaces, as far as it reports them."""
    attributes = node.description.attributes
    addresses = (
        node.description.ip_address,
        *parse_addresses(lookup(attributes, ADDRESSES_ATTRIBUTE) or ""),
        *parse_ipv6_addresses(lookup(attributes, IPV6_ATTRIBUTE) or ""),
    )
    return tuple(dict.fromkeys(filter(None, addresses)))


def list_declared_addresses(node: Node) -> tuple[str, ...]:
    """Return the addresses that a node advertises. A router may translate them to its own."""
    endpoints = node.description.mesh.public_addresses if node.description.mesh else ()
    hosts = (split_endpoint(text)[0] for text in (*endpoints, node.control_address) if text)
    return tuple(dict.fromkeys(filter(is_plain_ip, hosts)))


def list_public_sockets(node: Node) -> frozenset[str]:
    """Return the node's own addresses that are public, or to which a public one is translated."""
    own, main = list_own_addresses(node), node.description.ip_address
    public = set(filter(is_public, own))
    for host in filter(is_public, list_declared_addresses(node)):
        if host not in own:
            public.add(main if main and (":" in main) == (":" in host) else host)
    return frozenset(public)


def with_nodes(access: PortAccess, nodes: Iterable[Node]) -> PortAccess:
    """Return a limit whose sources include the addresses from which the nodes connect."""
    sources = list(access.sources)
    for node in nodes:
        own, mesh = list_own_addresses(node), node.description.mesh
        # The private addresses of a mesh's node may belong to strangers on another node's network.
        sources += own if mesh is None else filter(is_public, own)
        sources += filter(None, [node.description.ip_address] if mesh and mesh.site else ())
        sources += filter(is_public, list_declared_addresses(node))
    return replace(access, sources=merge_networks(sources))


def list_unfiltered(nodes: Iterable[Node]) -> list[str]:
    """Return the names of the nodes that other machines can reach, and that cannot limit them."""
    return sorted(
        node.name
        for node in nodes
        if node.description.has_netproxy
        and not lookup(node.description.attributes, FILTER_ATTRIBUTE)
        and not (node.description.ip_address and is_loopback(node.description.ip_address))
    )


class PublicPorts:
    """Finds the ports of services that are open on a public address of some node."""

    def __init__(self, nodes: Iterable[Node], access: PortAccess | None = None) -> None:
        self._nodes = nodes
        self._access = access

    def find(self, spec: ServiceSpec, ports: Sequence[Port] | None = None) -> list[PublicPort]:
        """Return a service's public ports. Pass its allocated `ports` to get their numbers."""
        ports = spec.ports if ports is None else ports
        is_router = ingress.is_router(spec)
        if not (ports or is_router):
            return []
        constraints = spec.task.placement.constraints
        everywhere = {host for _, hosts in self._listening for host in hosts}
        # Any node that meets the constraints may get a task later.
        local = {host for n, hosts in self._listening if are_met(constraints, n) for host in hosts}
        public = [
            PublicPort(spec.name, port, is_limited=is_limited(self._access, port.published))
            for port in ports
            if _is_open(port.host_ip, local if port.mode is PortMode.HOST else everywhere)
        ]
        for number in ingress.ports_of(spec) if is_router and local else ():
            port = Port(target=number, published=number, mode=PortMode.HOST)
            public.append(PublicPort(spec.name, port, is_router=True))
        return public

    def may_listen(self, spec: ServiceSpec) -> bool:
        """Return whether a service may open further public ports, by using the host network."""
        constraints = spec.task.placement.constraints
        return (
            spec.task.run.container.network_mode == "host"
            and not ingress.is_router(spec)
            and any(are_met(constraints, node) for node, _ in self._listening)
        )

    @cached_property
    def _listening(self) -> list[tuple[Node, frozenset[str]]]:
        """The nodes that listen for published ports on public addresses, with those addresses."""
        listening = []
        for node in (node for node in self._nodes if node.description.has_netproxy):
            hosts = list_public_sockets(node)
            if node.description.plane != KERNEL:
                hosts &= {node.description.ip_address}
            if hosts:
                listening.append((node, hosts))
        return listening


def _is_open(host_ip: str, public: set[str]) -> bool:
    if not host_ip:
        return bool(public)
    if host_ip in WILDCARDS:
        return any((":" in host) == (":" in host_ip) for host in public)
    # A floating address can move to a node at any time.
    return host_ip in public or is_public(host_ip)


def iter_daemon_ports(node: Node, cluster: Cluster) -> Iterator[tuple[int, Protocol]]:
    """Yield the ports on which Skep's daemons listen on one of a node's public addresses."""
    description, public = node.description, list_public_sockets(node)
    has_ipv4 = any(":" not in host for host in public)
    if node.control_address and _is_manager_public(node, public):
        yield address.CONTROL_PORT, Protocol.UDP
        for number in (address.CONTROL_PORT, address.RAFT_PORT, address.MANAGER_METRICS_PORT):
            yield number, Protocol.TCP
        if cluster.listens_publicly:
            yield address.DOCKER_PORT, Protocol.TCP
            yield address.WEB_UI_PORT, Protocol.TCP
    # In a mesh, the daemons listen on all IPv4 addresses.
    if node.runs_tasks and (has_ipv4 if description.mesh else description.ip_address in public):
        for number in (address.AGENT_METRICS_PORT, address.NETPROXY_METRICS_PORT):
            yield number, Protocol.TCP
        yield address.IMAGES_PORT, Protocol.TCP
    if description.plane == KERNEL and public:
        yield address.READINESS_PORT, Protocol.TCP
        ports = parse_overlay_ports(description.attributes)
        if description.mesh is not None:
            yield ports.wireguard, Protocol.UDP
        elif has_ipv4:
            yield ports.vxlan, Protocol.UDP


def _is_manager_public(node: Node, public: frozenset[str]) -> bool:
    location, advertised = node.description.mesh, split_endpoint(node.control_address)[0]
    bound = location.listen_address if location else ""
    return (is_plain_ip(advertised) and is_public(advertised)) or bool(
        bound and _is_open(bound, set(public))
    )
