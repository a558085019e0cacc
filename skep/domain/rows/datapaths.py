"""The health of the data paths between nodes, which netproxies probe continuously."""

from __future__ import annotations

import enum
from typing import TypeVar

from skep.domain.base import NodeId, Struct, replace

REPORTED_FAILURES_LIMIT = 16
"""Maximum number of failed paths that one netproxy lists in a report."""

CHECKED_PATHS_LIMIT = 64
"""Maximum number of paths that a netproxy checks on request."""

NEGLIGIBLE_RTT_MS = 25
"""A round-trip time, or a difference between two, that is too small to report or to act on."""


class PathTransport(enum.Enum):
    """What carries a path's packets.

    VXLAN carries unencrypted networks, including ingress, and WIREGUARD carries encrypted networks.
    In a mesh, MESH carries all networks.
    """

    VXLAN = "vxlan"
    WIREGUARD = "wireguard"
    MESH = "mesh"


class PathState(enum.Enum):
    """The result of probing a path.

    LOSSY means that traffic passes, but packets are lost persistently. SMALL_ONLY means that all
    full-size packets are lost.
    """

    UNKNOWN = "unknown"
    OK = "ok"
    SMALL_ONLY = "small_only"
    DEAD = "dead"
    LOSSY = "lossy"

    @property
    def is_failed(self) -> bool:
        """Whether the path is known to be unusable."""
        return self in (PathState.SMALL_ONLY, PathState.DEAD)

    @property
    def is_impaired(self) -> bool:
        """Whether the path is failed or lossy. Such a path is avoided and reported."""
        return self not in (PathState.UNKNOWN, PathState.OK)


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
    loss_percent: int = 0
    """The share of round trips that are lost, if the path is lossy."""
    rtt_ms: int = 0
    """The round-trip time, or 0 if it is unknown or the path has failed."""


class PathReport(Struct, frozen=True, kw_only=True):
    """The impaired paths of one node, as seen by its netproxy."""

    failures: tuple[PathResult, ...] = ()
    """At most `REPORTED_FAILURES_LIMIT` of the failed and lossy paths."""
    unlisted: int = 0
    """The number of failed paths over the ingress network that are not in `failures`."""
    relays: tuple[PathResult, ...] = ()
    """In a mesh, the impaired or slow paths to the managers, which are the possible relays."""


NO_FAILURES = PathReport()
"""The usual report. As a field's default, this object is omitted from messages."""


class PathSuspect(Struct, frozen=True, kw_only=True):
    """A node at either end of a failed path."""

    node_id: NodeId
    level: int = 1
    """Increases each time the number of the node's failed paths doubles."""
    is_lossy: bool = False
    """Whether several of these paths are lossy, which takes more than one probe to detect."""


class PathSuspects(Struct, frozen=True, kw_only=True):
    """The nodes that every netproxy probes immediately, once for each level."""

    nodes: tuple[PathSuspect, ...] = ()


class PathDirection(enum.Enum):
    """The direction in which a node's packets are lost. UNKNOWN includes both."""

    UNKNOWN = "unknown"
    INBOUND = "inbound"
    OUTBOUND = "outbound"


class PathFault(Struct, frozen=True, kw_only=True):
    """The failed paths, or the lossy paths, of one transport that are attributed to a node."""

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
    loss_percent: int = 0
    """For lossy paths, the approximate share of round trips that are lost."""
    rtt_ms: int = 0
    """For lossy paths, the approximate round-trip time."""


Measured = TypeVar("Measured", PathResult, PathFault)


def hold_measurements(current: Measured, previous: Measured | None) -> Measured:
    """Return `current` with each of the previous measurements that is still roughly right.

    Measurements change with every probe, and must not cause a report or a write each time.
    """
    if previous is None or previous.state is not current.state:
        return current

    def hold(new: int, old: int, tolerance: int) -> int:
        return old if abs(new - old) <= max(min(new, old), tolerance) else new

    return replace(
        current,
        loss_percent=hold(current.loss_percent, previous.loss_percent, 10),
        rtt_ms=hold(current.rtt_ms, previous.rtt_ms, NEGLIGIBLE_RTT_MS),
    )


class CheckPathsRequest(Struct, frozen=True, kw_only=True):
    """Requests that a netproxy probe its paths now."""


class PathCheck(Struct, frozen=True, kw_only=True):
    """The state of at most `CHECKED_PATHS_LIMIT` of a node's paths."""

    results: tuple[PathResult, ...] = ()
    problems: tuple[str, ...] = ()
    """A description of the failed paths, with the likely cause."""
