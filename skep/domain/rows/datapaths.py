"""The health of the data paths between nodes, which netproxies probe continuously."""

from __future__ import annotations

import enum

from skep.domain.base import NodeId, Struct

REPORTED_FAILURES_LIMIT = 16
"""Maximum number of failed paths that one netproxy lists in a report."""

CHECKED_PATHS_LIMIT = 64
"""Maximum number of paths that a netproxy checks on request."""


class PathTransport(enum.Enum):
    """What carries a path's packets.

    VXLAN carries unencrypted networks, including ingress, and WIREGUARD carries encrypted networks.
    In a mesh, MESH carries all networks.
    """

    VXLAN = "vxlan"
    WIREGUARD = "wireguard"
    MESH = "mesh"


class PathState(enum.Enum):
    """The result of probing a path. SMALL_ONLY means that full-size packets are lost."""

    UNKNOWN = "unknown"
    OK = "ok"
    SMALL_ONLY = "small_only"
    DEAD = "dead"

    @property
    def is_failed(self) -> bool:
        """Whether the path is known to lose traffic."""
        return self in (PathState.SMALL_ONLY, PathState.DEAD)


class PathResult(Struct, frozen=True, kw_only=True):
    """The state of the round trip from one node to a peer."""

    peer_id: NodeId
    transport: PathTransport = PathTransport.VXLAN
    state: PathState = PathState.UNKNOWN
    port: int = 0
    """The transport's UDP port."""
    is_received: bool = False
    """Whether the peer's probes arrive although the path is dead. If so, only the direction toward
    the peer is blocked.
    """


class PathReport(Struct, frozen=True, kw_only=True):
    """The failed paths of one node, as seen by its netproxy."""

    failures: tuple[PathResult, ...] = ()
    """At most `REPORTED_FAILURES_LIMIT` of the failed paths."""
    unlisted: int = 0
    """The number of failed paths over the ingress network that are not in `failures`."""


NO_FAILURES = PathReport()
"""The usual report. As a field's default, this object is omitted from messages."""


class PathSuspect(Struct, frozen=True, kw_only=True):
    """A node at either end of a failed path."""

    node_id: NodeId
    level: int = 1
    """Increases each time the number of the node's failed paths doubles."""


class PathSuspects(Struct, frozen=True, kw_only=True):
    """The nodes that every netproxy probes immediately, once for each level."""

    nodes: tuple[PathSuspect, ...] = ()


class PathDirection(enum.Enum):
    """The direction in which a node's packets are lost. UNKNOWN includes both."""

    UNKNOWN = "unknown"
    INBOUND = "inbound"
    OUTBOUND = "outbound"


class PathFault(Struct, frozen=True, kw_only=True):
    """The failed paths of one transport that the leader attributes to a node."""

    transport: PathTransport = PathTransport.VXLAN
    state: PathState = PathState.DEAD
    peers: tuple[str, ...] = ()
    """Names of the first few nodes at the other end."""
    peer_count: int = 0
    port: int = 0
    """The transport's UDP port."""
    direction: PathDirection = PathDirection.UNKNOWN
    is_behind_nat: bool = False
    """Whether the node advertises a private address, but connects from a public one."""
    is_isolated: bool = False
    """Whether so many paths have failed that new tasks avoid the node."""
    without_netproxy: str = ""
    """The name of a node at either end whose netproxy is not connected to a manager, or ""."""


class CheckPathsRequest(Struct, frozen=True, kw_only=True):
    """Requests that a netproxy probe its paths now."""


class PathCheck(Struct, frozen=True, kw_only=True):
    """The state of at most `CHECKED_PATHS_LIMIT` of a node's paths."""

    results: tuple[PathResult, ...] = ()
    problems: tuple[str, ...] = ()
    """A description of the failed paths, with the likely cause."""
