"""Selects the peers and ports to check for a candidate.

Any holder of a join token can request checks. To keep the cluster from being used to scan or flood
other hosts, the number of peers is small, the TCP ports are fixed, and addresses that are special
on a peer are rejected.
"""

from __future__ import annotations

import hashlib
import ipaddress
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from skep.domain import mesh
from skep.domain.address import (
    CONTROL_PORT,
    IMAGES_PORT,
    NETPROXY_METRICS_PORT,
    RAFT_PORT,
    format_address,
    is_plain_ip,
    parse_address,
)
from skep.domain.base import NodeId, replace
from skep.domain.mesh import MeshLocation
from skep.domain.messages.preflight import (
    CHECKS_LIMIT,
    ExchangeResult,
    NodeExchange,
    PortCheck,
    PortPurpose,
    ProbeExchange,
)
from skep.domain.rows.nodes import (
    Node,
    NodeDescription,
    NodeRole,
    OverlayPorts,
    parse_overlay_ports,
)
from skep.errors import Rejected
from skep.manager.database.raft.core.members import Member
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.identity.core.joining import ADDRESS_LIMIT
from skep.manager.orchestration.mesh import select_manager_address

# A firewall that blocks a port usually blocks it for many nodes, so a sample is enough.
MANAGERS_LIMIT, WORKERS_LIMIT = 7, 3
KERNEL_PLANE = "kernel"


@dataclass(frozen=True, slots=True)
class Candidate:
    """A machine that is about to join or to be promoted."""

    node_id: NodeId
    address: str
    advertised: str = ""
    """The address that its manager will advertise, or "" if it will be a worker."""
    location: MeshLocation | None = None
    """Present exactly if the cluster is a mesh."""
    is_node: bool = False
    """Whether it is already a worker, and needs only the ports of a manager to be checked."""

    @property
    def node(self) -> Node:
        """The row that the candidate would have, as far as its addresses are concerned."""
        description = NodeDescription(hostname="", address=self.address, mesh=self.location)
        return Node(id=self.node_id, name="", role=NodeRole.WORKER, description=description)


def check_target(address: str, field: str) -> None:
    """Raise Rejected unless peers may send probes to an address."""
    if not is_plain_ip(address):
        raise Rejected(f"{field}: invalid IP address {address[:64]!r}", field=field)
    ip = ipaddress.ip_address(address)
    is_special = ip.is_loopback or ip.is_unspecified or ip.is_multicast or ip.is_link_local
    if is_special or getattr(ip, "ipv4_mapped", None) or address == "255.255.255.255":
        raise Rejected(
            f"other nodes cannot reach this machine at {address}; specify the address of a network "
            "interface with --advertise-addr",
            field=field,
        )


def read_overlay_ports(view: View, members: Sequence[Member]) -> OverlayPorts:
    """Return the UDP ports that the managers' nodes use."""
    nodes = (view.get(Node, member.node_id) for member in members)
    # A node also omits the attribute until its netproxy has first responded.
    ports = (parse_overlay_ports(node.description.attributes) for node in nodes if node)
    return next((item for item in ports if item != OverlayPorts()), OverlayPorts())


def select_peers(view: View, members: Sequence[Member], node_id: NodeId) -> list[Node]:
    """Return the managers and a sample of the workers, without nodes that are down.

    The sample differs between candidates, but is the same each time for one candidate.
    """
    manager_ids = {member.node_id for member in members}
    nodes = sorted(
        (
            node
            for node in view.all(Node)
            if node.id != node_id and node.is_responsive and node.description.plane == KERNEL_PLANE
        ),
        key=lambda node: hashlib.sha256(f"{node_id}/{node.id}".encode()).digest(),
    )
    managers = [node for node in nodes if node.id in manager_ids][:MANAGERS_LIMIT]
    workers = [node for node in nodes if node.id not in manager_ids][:WORKERS_LIMIT]
    return sorted((*managers, *workers), key=lambda node: node.name)


def plan_checks(
    view: View, members: Sequence[Member], candidate: Candidate
) -> tuple[PortCheck, ...]:
    """Return the checks for a candidate.

    Raises:
        CallError: In a mesh, the candidate shares no address family with one of the managers.
    """
    ports, checks = read_overlay_ports(view, members), list[PortCheck]()
    members = [member for member in members if member.node_id != candidate.node_id]
    manager_ids = {member.node_id for member in members}
    for member in members:
        checks += _connections_to_manager(candidate, member, view.get(Node, member.node_id))
    for node in select_peers(view, members, candidate.node_id):
        is_manager = node.id in manager_ids
        checks += (
            replace(check, peer_id=node.id, peer_name=node.name, is_manager=is_manager)
            for check in _checks_with_peer(candidate, node, ports, is_manager=is_manager)
        )
    return tuple(replace(check, number=n) for n, check in enumerate(checks[:CHECKS_LIMIT]))


def assign_peers(view: View, checks: Sequence[PortCheck], token: str) -> list[NodeExchange]:
    """Return each peer's part in the checks."""
    by_peer: dict[NodeId, list[PortCheck]] = {}
    for check in checks:
        if check.needs_peer:
            by_peer.setdefault(check.peer_id, []).append(check)
    return [
        NodeExchange(
            node_id=node.id,
            exchange=ProbeExchange(
                token=token, checks=tuple(own), address=node.description.ip_address
            ),
        )
        for node_id, own in by_peer.items()
        if (node := view.get(Node, node_id)) is not None
    ]


def sanitize_result(reported: ExchangeResult, exchange: ProbeExchange) -> ExchangeResult:
    """Return a node's result with at most one valid entry for each of its checks."""
    numbers = {check.number for check in exchange.checks}
    arrivals = {
        arrival.number: arrival
        for arrival in reported.arrivals
        if arrival.number in numbers and len(arrival.source) <= ADDRESS_LIMIT
    }
    ports = {check.local_port for check in exchange.checks}.intersection(reported.taken_ports)
    return ExchangeResult(arrivals=tuple(arrivals.values()), taken_ports=tuple(sorted(ports)))


def _check(purpose: PortPurpose, host: str, port: int, *, is_inbound: bool = False) -> PortCheck:
    return PortCheck(
        number=0,
        purpose=purpose,
        peer_id=NodeId(""),
        peer_name="",
        is_inbound=is_inbound,
        host=host,
        port=port,
        local_port=port,
    )


def _connections_to_manager(
    candidate: Candidate, member: Member, node: Node | None
) -> Iterator[PortCheck]:
    host, port = parse_address(select_manager_address(candidate.node, node, member.control_address))
    if candidate.location is not None and not _has(candidate, ipv6=":" in host):
        family = "IPv6" if ":" in candidate.address else "IPv4"
        raise failed_precondition(
            f"this machine has only an {family} address, but manager {member.name} has none, and "
            "every node must share an address family with every manager; give this machine an "
            "address in the other family and specify it with --public-addr, or set up the manager "
            f"with --public-addr for its {family} address"
        )
    checks = [] if candidate.is_node else [_check(PortPurpose.CONTROL, host, port)]
    if candidate.advertised:
        checks.append(_check(PortPurpose.RAFT, *parse_address(member.address)))
    for check in checks:
        yield replace(check, peer_id=NodeId(member.node_id), peer_name=member.name, is_manager=True)


def _has(candidate: Candidate, *, ipv6: bool) -> bool:
    assert candidate.location is not None
    return mesh.has_family(candidate.address, candidate.location, ipv6=ipv6)


def _checks_with_peer(
    candidate: Candidate, peer: Node, ports: OverlayPorts, *, is_manager: bool
) -> Iterator[PortCheck]:
    if candidate.advertised:
        advertised = format_address((candidate.advertised, CONTROL_PORT))
        control = parse_address(select_manager_address(peer, candidate.node, advertised))
        yield _check(PortPurpose.CONTROL, *control, is_inbound=True)
        if is_manager:
            yield _check(PortPurpose.RAFT, candidate.advertised, RAFT_PORT, is_inbound=True)
    if candidate.location is not None:
        yield from _tunnel_checks(candidate, peer, ports.wireguard)
    elif not candidate.is_node and peer.description.ip_address:
        for purpose, port in (
            (PortPurpose.VXLAN, ports.vxlan),
            (PortPurpose.WIREGUARD, ports.wireguard),
            (PortPurpose.IMAGES, IMAGES_PORT),
            (PortPurpose.LIVENESS, NETPROXY_METRICS_PORT),
        ):
            yield _check(purpose, peer.description.ip_address, port)
            yield _check(purpose, candidate.address, port, is_inbound=True)


def _tunnel_checks(candidate: Candidate, peer: Node, port: int) -> Iterator[PortCheck]:
    """Yield the checks of the direct path to a peer in a mesh. A relayed path has none."""
    own, other, address = candidate.location, peer.mesh_location, peer.description.ip_address
    if own is None or other is None:
        return
    if mesh.shares_site(candidate.address, own, address, other.site) and not candidate.is_node:
        yield _check(PortPurpose.WIREGUARD, address, port)
        yield _check(PortPurpose.WIREGUARD, candidate.address, port, is_inbound=True)
        return
    # Each end prefers the family of its own address.
    families = (":" in candidate.address, ":" not in candidate.address)
    for ipv6 in () if candidate.is_node else families:
        if _has(candidate, ipv6=ipv6) and (endpoint := other.public_address(ipv6=ipv6)):
            host, public_port = mesh.split_endpoint(endpoint)
            check = _check(PortPurpose.WIREGUARD, host, public_port or port)
            # A public candidate does not depend on replies, and its outgoing packets must not open
            # its firewall.
            is_public = bool(own.public_addresses or candidate.advertised)
            yield replace(check, local_port=port, needs_reply=not is_public)
            break
    for ipv6 in (":" in address, ":" not in address):
        host, public_port = mesh.split_endpoint(own.public_address(ipv6=ipv6))
        if not host and (":" in candidate.advertised) == ipv6:
            host = candidate.advertised
        if host and mesh.has_family(address, other, ipv6=ipv6):
            check = _check(PortPurpose.WIREGUARD, host, public_port or port, is_inbound=True)
            yield replace(check, local_port=port)
            break
