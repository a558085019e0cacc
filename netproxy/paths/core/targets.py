"""Derives a node's paths from the cluster state."""

from __future__ import annotations

from collections.abc import Iterator, Set

from skep.domain.base import NetworkId, NodeId
from skep.domain.rows.datapaths import PathTransport
from skep.netproxy.core.probes import PathKey, ProbeTarget
from skep.netproxy.core.snapshot import ClusterSnapshot


def list_targets(snapshot: ClusterSnapshot, own_id: NodeId) -> Iterator[ProbeTarget]:
    """Yield this node's paths.

    All nodes are on the ingress network. Without a mesh, a node has a WireGuard device only while
    it has tasks on encrypted networks, so such a path exists only toward nodes that serve on one of
    this node's encrypted networks.
    """
    ingress = next((entry for entry in snapshot.networks.values() if entry.is_ingress), None)
    own = snapshot.nodes.get(own_id)
    if ingress is None or own is None or not own.ingress_address:
        return
    peers = [n for n in snapshot.nodes.values() if n.node_id != own_id and n.ingress_address]
    transport = PathTransport.MESH if ingress.is_encrypted else PathTransport.VXLAN
    for peer in peers:
        key = PathKey(peer.node_id, transport)
        yield ProbeTarget(key, peer.ingress_address, peer.mtu, (peer.ingress_address,))
    encrypted = {
        network_id
        for network_id, entry in snapshot.networks.items()
        if entry.is_encrypted and network_id in snapshot.here
    }
    if encrypted and transport is PathTransport.VXLAN:
        serving = _list_serving(snapshot, encrypted)
        for peer in peers:
            if peer.node_id in serving and peer.wireguard_key:
                key = PathKey(peer.node_id, PathTransport.WIREGUARD)
                yield ProbeTarget(key, peer.ingress_address, peer.mtu)


def may_change_targets(before: ClusterSnapshot, after: ClusterSnapshot) -> bool:
    """Return whether `list_targets` may differ. Tasks matter only on encrypted networks."""
    if (before.nodes, before.networks, before.here) != (after.nodes, after.networks, after.here):
        return True
    return any(entry.is_encrypted and key in after.here for key, entry in after.networks.items())


def _list_serving(snapshot: ClusterSnapshot, networks: Set[NetworkId]) -> set[NodeId]:
    """Return the nodes with tasks that take traffic on any of these networks."""
    return {
        endpoint.node_id
        for service in snapshot.services.values()
        for endpoint in service.reachable
        if any(attachment.network_id in networks for attachment in endpoint.attachments)
    }
