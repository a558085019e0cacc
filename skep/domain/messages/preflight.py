"""Connectivity checks for a *candidate*: a machine that is about to join, or to become a manager.

A manager selects a few nodes as peers. The candidate and the peers' netproxies then send each other
probes, and each side reports the probes that it received.
"""

from __future__ import annotations

import enum

from skep.domain.address import VXLAN_PORT, WIREGUARD_PORT
from skep.domain.base import NodeId, Struct
from skep.domain.mesh import MeshLocation

EXCHANGE_S = 2.0
"""How long a netproxy sends and receives probes."""
CHECKS_LIMIT = 128
"""The maximum number of checks for one candidate."""


class PortPurpose(enum.Enum):
    """What a checked port is used for."""

    VXLAN = "vxlan"
    WIREGUARD = "wireguard"
    CONTROL = "control"
    RAFT = "raft"
    IMAGES = "images"
    LIVENESS = "liveness"

    @property
    def is_udp(self) -> bool:
        """Whether the port is a UDP port. All others are TCP ports."""
        return self in (PortPurpose.VXLAN, PortPurpose.WIREGUARD)


class PortCheck(Struct, frozen=True, kw_only=True):
    """One port to test, in one direction between the candidate and a peer."""

    number: int
    """Identifies the check in probes and results."""
    purpose: PortPurpose
    peer_id: NodeId
    peer_name: str
    is_manager: bool = False
    """Whether the peer is a manager."""
    is_inbound: bool = False
    """Whether the peer sends and the candidate receives."""
    host: str
    port: int
    local_port: int
    """The port on the receiving machine. It differs from `port` if a router forwards it."""
    needs_reply: bool = False
    """Whether the probe is sent from `local_port` and must be answered, as WireGuard does through a
    NAT.
    """

    @property
    def needs_peer(self) -> bool:
        """Whether the peer's netproxy takes part. Otherwise, the candidate only connects."""
        return self.is_inbound or self.purpose.is_udp


class ProbeExchange(Struct, frozen=True, kw_only=True):
    """One machine's part in the checks."""

    token: str
    """A random value that distinguishes these probes from other traffic."""
    checks: tuple[PortCheck, ...] = ()
    is_candidate: bool = False
    address: str = ""
    """The machine's address, from which it sends VXLAN packets."""
    listen_address: str = ""
    """The address on which a candidate's manager listens."""
    full_size_bytes: int = 0
    """If set, each UDP probe is also sent as an IP packet of this size."""


class ProbeArrival(Struct, frozen=True, kw_only=True):
    """Reports that a check's probe or reply arrived, or that its connection was accepted."""

    number: int
    source: str = ""
    """The source address of a UDP probe."""
    is_full_size: bool = False


class ExchangeResult(Struct, frozen=True, kw_only=True):
    """What one machine observed during a `ProbeExchange`."""

    arrivals: tuple[ProbeArrival, ...] = ()
    taken_ports: tuple[int, ...] = ()
    """TCP ports on which a candidate could not listen."""


class NodeExchange(Struct, frozen=True, kw_only=True):
    """A node's part in the checks, or its result."""

    node_id: NodeId
    exchange: ProbeExchange | None = None
    result: ExchangeResult | None = None
    """Absent in a response if the node's release does not support the checks."""


class NodeExchanges(Struct, frozen=True, kw_only=True):
    """The parts of several nodes. A response omits the nodes that did not respond."""

    nodes: tuple[NodeExchange, ...] = ()


class CheckJoinRequest(Struct, frozen=True, kw_only=True):
    """Validates a `JoinRequest` without changing the cluster."""

    public_key: bytes
    name: str
    address: str
    advertised_address: str
    """The address that the node's manager would advertise."""
    mesh: MeshLocation = MeshLocation()
    token: str = ""
    """If set, the peers exchange probes with the caller during the call; see `ProbeExchange`."""
    routes: str = ""
    """The ranges that the machine uses, as in the node attribute `network.routes`."""


class CheckJoinResponse(Struct, frozen=True, kw_only=True):
    """What the cluster requires of a joining machine."""

    is_manager: bool = False
    mesh_mtu: int = 0
    """The MTU of the WireGuard tunnel if the cluster is a mesh, or else 0."""
    vxlan_port: int = VXLAN_PORT
    wireguard_port: int = WIREGUARD_PORT
    source_address: str = ""
    """The source address of the call, as the manager saw it."""
    checks: tuple[PortCheck, ...] = ()
    down_nodes: tuple[str, ...] = ()
    """The names of nodes that cannot be peers because they are down."""
    peers: tuple[NodeExchange, ...] = ()
    """With a token, the results of the peers that responded."""
    ingress_subnets: tuple[str, ...] = ()
    """The subnets to which every node has a route."""
    spare_subnet: str = ""
    """If those overlap the request's `routes`, a subnet that the ingress network can move to."""
    cluster_ranges: str = ""
    """The cluster's networks and node addresses, which the node's egress subnet must avoid, in the
    format of `routes`.
    """


class CheckPromotionRequest(Struct, frozen=True, kw_only=True):
    """Checks whether a node can become a manager, without changing the cluster."""

    ref: str


class CheckPromotionResponse(Struct, frozen=True, kw_only=True):
    """Reports that a node can become a manager."""

    warnings: tuple[str, ...] = ()
    """Problems that do not prevent the promotion, and checks that were skipped."""
