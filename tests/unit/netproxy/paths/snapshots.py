"""A cluster whose nodes probe their paths to each other."""

from __future__ import annotations

from skep.domain.base import NetworkId, NodeId, ServiceId, TaskId
from skep.domain.messages.endpoints import Endpoint, NetworkEntry, NodeEntry, ServiceEndpoints
from skep.domain.rows.datapaths import PathTransport
from skep.domain.rows.objects import Attachment
from skep.netproxy.core.probes import PathKey
from skep.netproxy.core.snapshot import ClusterSnapshot

VXLAN, WIREGUARD, MESH = PathTransport
OWN = NodeId("n0000")
INGRESS = NetworkEntry(network_id=NetworkId("in"), name="in", vni=1, subnet="", is_ingress=True)
VAULT = NetworkEntry(network_id=NetworkId("va"), name="va", vni=2, subnet="", is_encrypted=True)


def key(number: int, transport: PathTransport = VXLAN) -> PathKey:
    return PathKey(NodeId(f"n{number:04}"), transport)


def endpoint(number: int) -> Endpoint:
    attachments = tuple(
        Attachment(network_id=network.network_id, address=f"{network.name}{number}")
        for network in (INGRESS, VAULT)
    )
    node_id = key(number).node_id
    return Endpoint(task_id=TaskId(node_id), node_id=node_id, address="", attachments=attachments)


def build_snapshot(ingress: NetworkEntry = INGRESS) -> ClusterSnapshot:
    """Return a cluster in which node 1 has not reported its MTU, and node 3 has no task."""
    nodes = [
        NodeEntry(
            node_id=key(n).node_id,
            ingress_address=f"a{n}",
            wireguard_key="key",
            mtu=0 if n == 1 else 1500,
        )
        for n in range(4)
    ]
    service = ServiceEndpoints(
        service_id=ServiceId("web"),
        name="web",
        endpoints=(endpoint(1), endpoint(2)),
        router_labels=(("traefik.enable", "true"),),
    )
    return ClusterSnapshot(
        services={service.service_id: service},
        nodes={node.node_id: node for node in nodes},
        networks={network.network_id: network for network in (ingress, VAULT)},
        here=frozenset({VAULT.network_id}),
    )
