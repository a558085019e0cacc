"""Builds the snapshots from which a node resolves names."""

from __future__ import annotations

from skep.domain.base import NetworkId, ServiceId
from skep.domain.messages.endpoints import (
    Endpoint,
    NetworkAttachment,
    NetworkEntry,
    ServiceEndpoints,
)
from skep.domain.rows.objects import Vip
from skep.netproxy.core.snapshot import ClusterSnapshot

BACK = NetworkEntry(network_id=NetworkId("back"), name="back", vni=4097, subnet="10.0.1.0/24")
FRONT = NetworkEntry(network_id=NetworkId("front"), name="front", vni=4098, subnet="10.0.1.0/24")
INGRESS = NetworkEntry(
    network_id=NetworkId("ingress"),
    name="ingress",
    vni=4099,
    subnet="10.255.0.0/16",
    is_ingress=True,
)


def service(
    name: str, index: int, *endpoints: Endpoint, **by_network: tuple[str, ...]
) -> ServiceEndpoints:
    """Return a service with aliases by network. Its VIP on each is 10.0.1.(100 + index)."""
    return ServiceEndpoints(
        service_id=ServiceId(name),
        name=name,
        endpoints=endpoints,
        networks=tuple(
            NetworkAttachment(network_id=NetworkId(n), aliases=aliases)
            for n, aliases in by_network.items()
        ),
        vips=tuple(
            Vip(network_id=NetworkId(n), index=index, address=f"10.0.1.{100 + index}")
            for n in by_network
        ),
    )


def snapshot(*services: ServiceEndpoints) -> ClusterSnapshot:
    return ClusterSnapshot(
        version=1,
        services={entry.service_id: entry for entry in services},
        networks={entry.network_id: entry for entry in (BACK, FRONT, INGRESS)},
    )
