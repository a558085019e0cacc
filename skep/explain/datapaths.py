"""Describes failed data paths and their likely causes, in the same words everywhere."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from skep.domain.base import NodeId
from skep.domain.rows.datapaths import (
    NEGLIGIBLE_RTT_MS,
    PathDirection,
    PathFault,
    PathResult,
    PathState,
    PathTransport,
)
from skep.domain.rows.nodes import Node
from skep.explain.host_networks import has_ingress_conflict

NAMED_PEERS_LIMIT = 5

_TRANSPORTS = {
    PathTransport.VXLAN: "VXLAN",
    PathTransport.WIREGUARD: "WireGuard (encrypted networks)",
    PathTransport.MESH: "the WireGuard mesh",
}


def describe_fault(name: str, fault: PathFault, *, has_conflict: bool = False) -> str:
    """Return one sentence that names the failed paths of a node and their likely cause.

    `has_conflict` means that the node's machine uses a part of the ingress network.
    """
    more = fault.peer_count - len(fault.peers)
    peers = ", ".join(fault.peers) + (f" and {more} more" if more > 0 else "")
    path = f"between {name} and {peers} over {_TRANSPORTS[fault.transport]}"
    if fault.state is PathState.LOSSY:
        share = f"about {fault.loss_percent}% of round trips" if fault.loss_percent else "packets"
        rtt = f" (round-trip time {fault.rtt_ms} ms)" if fault.rtt_ms >= NEGLIGIBLE_RTT_MS else ""
        return f"{share} are lost {path}{rtt}: a link is probably congested or faulty"
    if fault.state is PathState.SMALL_ONLY:
        return (
            f"full-size packets are lost {path}: the network's MTU is probably lower than the MTU "
            "of the nodes' interfaces"
        )
    cause = _describe_cause(name, fault)
    if has_conflict:
        cause = f"a network of {name} overlaps the ingress network; otherwise, {cause}"
    return f"no traffic passes {path}: {cause}"


def _describe_cause(name: str, fault: PathFault) -> str:
    blocked = f"UDP port {fault.port} is probably blocked"
    if fault.without_netproxy:
        return (
            f"netproxy on {fault.without_netproxy} is not connected to a manager (check "
            f"'systemctl status skep-netproxy' there); otherwise, {blocked}"
        )
    if fault.is_behind_nat and fault.transport is not PathTransport.MESH:
        return (
            f"{name} appears to be behind NAT, which requires a VPN or a cluster created with "
            f"'skep init --mesh'; otherwise, {blocked}"
        )
    if fault.direction is PathDirection.UNKNOWN:
        return f"{blocked} by a firewall"
    side = "to" if fault.direction is PathDirection.INBOUND else "from"
    return f"{blocked} for packets {side} {name}"


def describe_node(node: Node) -> tuple[str, ...]:
    """Return one sentence for each current fault of a node."""
    return tuple(
        describe_fault(node.name, fault, has_conflict=has_ingress_conflict(node))
        for fault in node.current_path_faults
    )


def summarize_node(node: Node) -> str:
    """Return "isolated", "degraded", or "" if no path of the node is known to be impaired."""
    return "isolated" if node.is_isolated else "degraded" if node.current_path_faults else ""


def describe_results(
    name: str, results: Iterable[PathResult], names: Mapping[NodeId, str]
) -> tuple[str, ...]:
    """Describe the failures among one node's own probe results. `names` are the peers' names."""
    groups: dict[tuple[PathTransport, PathState], list[PathResult]] = {}
    for result in results:
        if result.state.is_impaired:
            groups.setdefault((result.transport, result.state), []).append(result)
    lines = []
    for (transport, state), group in groups.items():
        peers = sorted(names.get(result.peer_id, result.peer_id) for result in group)
        is_received = all(result.is_received for result in group)
        fault = PathFault(
            transport=transport,
            state=state,
            peers=tuple(peers[:NAMED_PEERS_LIMIT]),
            peer_count=len(peers),
            port=Counter(result.port for result in group).most_common(1)[0][0],
            direction=PathDirection.OUTBOUND if is_received else PathDirection.UNKNOWN,
            loss_percent=max(result.loss_percent for result in group),
            rtt_ms=max(result.rtt_ms for result in group),
        )
        lines.append(describe_fault(name, fault))
    return tuple(lines)
