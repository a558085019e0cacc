"""Decides how a node reaches each other node of a mesh, and when to restart a handshake.

Both ends of a path compute it from the same node entries. A node dials every peer that it can
address: at the private address within a site, and otherwise at a public address. If neither end can
dial, both send through the relay.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from skep.domain import mesh
from skep.domain.base import NodeId
from skep.domain.mesh import MeshLocation
from skep.domain.messages.endpoints import NodeEntry
from skep.netproxy.kernel.wireguard.core import TunnelPeer

# Shorter than the 30 s for which most NATs remember a UDP flow.
KEEPALIVE_S = 25
# WireGuard takes 15 s to 2 minutes to notice that a peer has lost its session. A peer that is
# removed and added again starts a handshake at once.
REDIAL_AFTER_S, REDIAL_PERIOD_S = 1.9, 2.4
# Handshakes that cross both fail, so the other end waits much longer. It must act eventually,
# because it ignores the handshakes of a peer whose clock was set back.
RESET_AFTER_S = 30.0
# Bounds the probes of a node behind NAT. Its other peers are probed in rotation.
WATCHED_LIMIT = 16
# Maximum number of node names in one line of a diagnosis.
NAMES_SHOWN = 20


@dataclass(frozen=True, slots=True)
class MeshPath:
    """The path from this node to another node."""

    name: str
    key: bytes
    peer: TunnelPeer | None
    """The WireGuard peer, or None if the path is relayed."""
    is_dialer: bool = False
    """Whether this end is the one that restores the path after a failure."""
    can_relay: bool = False
    """Whether the peer is a manager."""


def find_endpoint(source: NodeEntry, target: NodeEntry) -> tuple[str, int] | None:
    """Return the IP address and port at which `source` dials `target`, or None if it cannot.

    The port is 0 for the cluster's WireGuard port.
    """
    own, other = source.mesh or MeshLocation(), target.mesh or MeshLocation()
    return mesh.find_endpoint(source.address, own, target.address, other)


def plan_path(own: NodeEntry, node: NodeEntry, key: bytes) -> MeshPath:
    """Return the path from this node to another node, which has the WireGuard key `key`."""
    name = node.name or node.node_id
    outbound, inbound = find_endpoint(own, node), find_endpoint(node, own)
    if outbound is None and inbound is None:
        return MeshPath(name, key, None)
    host, port = outbound or ("", 0)
    peer = TunnelPeer(
        node.ingress_address,
        host,
        port=port,
        keepalive_s=KEEPALIVE_S if inbound is None else 0,
        is_relay=node.is_relay,
    )
    is_dialer = inbound is None or (outbound is not None and own.node_id < node.node_id)
    return MeshPath(name, key, peer, is_dialer, node.can_relay)


def list_watched(paths: Mapping[NodeId, MeshPath]) -> frozenset[NodeId]:
    """Return the peers to probe every second, because they cannot restore the path themselves.

    Managers come first, because the choice of the relay depends on the paths to them.
    """
    behind_nat = [
        ((not path.peer.is_relay, not path.can_relay), node_id)
        for node_id, path in paths.items()
        if path.peer is not None and path.peer.keepalive_s
    ]
    return frozenset(node_id for _, node_id in sorted(behind_nat)[:WATCHED_LIMIT])


def describe_paths(paths: Mapping[NodeId, MeshPath], *, is_relay: bool) -> Iterator[str]:
    """Describe which nodes are reached directly, and which through the relay."""
    if direct := [path.name for path in paths.values() if path.peer is not None]:
        yield f"mesh: direct to {_join(direct)}"
    relay = next((path.name for path in paths.values() if path.peer and path.peer.is_relay), "")
    if relayed := [path.name for path in paths.values() if path.peer is None]:
        route = f"relayed via {relay}" if relay else "no direct path and no reachable relay"
        yield f"mesh: {route} to {_join(relayed)}"
    if is_relay:
        yield "mesh: this node is the relay"


def _join(names: Iterable[str]) -> str:
    ordered = sorted(names)
    more = f" and {len(ordered) - NAMES_SHOWN} more" if len(ordered) > NAMES_SHOWN else ""
    return ", ".join(ordered[:NAMES_SHOWN]) + more


@dataclass(slots=True)
class Redialer:
    """Decides which silent peers to remove and add again."""

    _reset_at: dict[NodeId, float] = field(default_factory=dict)

    def select(
        self, now: float, paths: Mapping[NodeId, MeshPath], silent_s: Mapping[NodeId, float]
    ) -> tuple[bytes, ...]:
        """Return the keys of the peers to reset now.

        `silent_s` is the time since the first unanswered probe of each silent peer.
        """
        self._reset_at = {i: at for i, at in self._reset_at.items() if now - at < RESET_AFTER_S}
        due = []
        for node_id, seconds in silent_s.items():
            path = paths.get(node_id)
            if path is None or path.peer is None:
                continue
            after_s, period_s = REDIAL_AFTER_S, REDIAL_PERIOD_S
            if not path.is_dialer:
                after_s = period_s = RESET_AFTER_S
            if (
                seconds >= after_s
                and now - self._reset_at.get(node_id, now - period_s - 1) >= period_s
            ):
                self._reset_at[node_id] = now
                due.append(path.key)
        return tuple(due)
