"""Applies handovers to the endpoints of services.

One write to the predecessor's row changes the endpoints of all services in a handover, so every
node sees a port, route or alias move in a single update.
"""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import replace
from skep.domain.claims import add_requests, drop_requests
from skep.domain.exposure import address_of, find_withheld, get_declared, subtract
from skep.domain.messages.endpoints import NetworkAttachment, ServiceEndpoints
from skep.domain.rows.handovers import Exposure, ServiceHandover
from skep.domain.rows.objects import Network, Service
from skep.manager.database.store.core.tables import View


def with_handovers(
    view: View, projected: ServiceEndpoints, service: Service, predecessors: Iterable[Service]
) -> ServiceEndpoints:
    """Return a service's endpoints with the ports, routes and aliases that it serves now."""
    withheld, handover = find_withheld(service, predecessors), service.handover or ServiceHandover()
    if service.is_removing or (withheld.is_empty and handover.retained.is_empty):
        return projected
    retained = subtract(handover.retained, get_declared(service.spec))
    hidden = set(map(address_of, withheld.ports))
    # Without its published number, a port is still reachable through the virtual IP.
    ports = (
        replace(port, published=None) if address_of(port) in hidden else port
        for port in projected.ports
    )
    projected = replace(
        projected,
        ports=(*ports, *subtract(retained, Exposure(ports=projected.ports)).ports),
        networks=tuple(
            _with_aliases(view, item, withheld, retained) for item in projected.networks
        ),
        router_labels=drop_requests(projected.router_labels, withheld.requests),
    )
    if not retained.requests:
        return projected
    return replace(
        projected,
        router_labels=add_requests(
            projected.router_labels, handover.router_labels, retained.requests
        ),
        routed=tuple(sorted({*projected.routed, *handover.routed})),
        claims=(*projected.claims, *handover.claims),
        created_at_ns=service.created_at_ns,
    )


def _with_aliases(
    view: View, attachment: NetworkAttachment, withheld: Exposure, retained: Exposure
) -> NetworkAttachment:
    row = view.get(Network, attachment.network_id)
    network = "" if row is None else row.name
    own = (alias for alias in attachment.aliases if (network, alias) not in withheld.aliases)
    earlier = (alias for name, alias in retained.aliases if name == network)
    return replace(attachment, aliases=(*own, *earlier))
