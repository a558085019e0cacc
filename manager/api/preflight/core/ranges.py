"""Tells a joining machine which ranges the cluster would route on it."""

from __future__ import annotations

from ipaddress import IPv4Network

from skep.domain.base import replace
from skep.domain.host_networks import format_routes, parse_networks
from skep.domain.messages.preflight import CheckJoinResponse
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.allocator.core import ingress
from skep.manager.orchestration.allocator.core.networks import find_ingress_network


def with_ranges(response: CheckJoinResponse, view: View, routes: str) -> CheckJoinResponse:
    """Add the cluster's ranges to the response for a machine that uses `routes`."""
    network = find_ingress_network(view)
    if network is None or network.vni is None:
        return response
    used = parse_networks(routes)
    has_conflict = any(IPv4Network(s).overlaps(other) for s in network.subnets for other in used)
    return replace(
        response,
        ingress_subnets=network.subnets,
        spare_subnet=ingress.find_spare_subnet(view, network, routes) if has_conflict else "",
        cluster_ranges=format_routes(ingress.list_cluster_ranges(view)),
    )
