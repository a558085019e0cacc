"""Subnet allocation and the expansion of full networks.

Tasks keep their addresses when their network expands, and netproxies add routes to the new subnet.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from skep.domain.base import lookup, replace
from skep.domain.host_networks import EGRESS_ATTRIBUTE, ROUTES_ATTRIBUTE, parse_routes
from skep.domain.rows.nodes import SUBNETS_LIMIT, Node
from skep.domain.rows.objects import DEFAULT_ADDRESS_POOLS, Cluster, Network
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.allocator.core.numbers import SubnetPool, span_of

# An additional subnet is 16 times the size of the largest existing one. This keeps the number of
# subnets low, since each adds a route to every task on the network.
GROWTH_BITS = 4
# Growth is capped at the size of the relay data plane's range, which all tasks in a cluster share.
MIN_GROWTH_PREFIX = 16
# Cap for clusters with small pools: a network takes at most 1/16 of a pool at a time.
SHARE_BITS = 4
# Fraction of the pools that one deployer's networks may use, not counting their automatically
# allocated first subnets. Networks never shrink after expanding.
DEPLOYER_POOL_FRACTION = 0.25
# A node address in any other format cannot be inside a network's subnet.
IPV4 = re.compile(r"[0-9]{1,3}(\.[0-9]{1,3}){3}")


def pools_of(cluster: Cluster) -> tuple[str, ...]:
    """Return the address pools used for networks without an explicit subnet."""
    return cluster.address_pools or DEFAULT_ADDRESS_POOLS


def min_share_prefix(cluster: Cluster) -> int:
    """Return the minimum prefix length that a network may allocate from a pool."""
    return min(int(pool.partition("/")[2]) for pool in pools_of(cluster)) + SHARE_BITS


def known_subnets(network: Network) -> tuple[str, ...]:
    """Return a network's subnets, including a requested subnet that is not yet allocated."""
    first = network.subnet or network.spec.subnet
    return (first, *network.extra_subnets) if first else network.extra_subnets


def build_subnet_pool(view: View, cluster: Cluster, cursor: int | None) -> SubnetPool:
    """Return the cluster's pools with network subnets and node addresses marked as in use."""
    routes = [
        lookup(node.description.attributes, name)
        for node in view.all(Node)
        for name in (ROUTES_ATTRIBUTE, EGRESS_ATTRIBUTE)
    ]
    reported = set(filter(None, routes)) or {cluster.initial_routes}
    spans = (span for text in reported for span in parse_routes(text))
    subnets = SubnetPool(pools_of(cluster), cursor, spans)
    for row in view.all(Network):
        for subnet in known_subnets(row):
            subnets.hold(subnet, explicit=subnet == row.spec.subnet)
    for node in view.all(Node):
        if IPV4.fullmatch(node.description.address):
            subnets.hold(f"{node.description.address}/32", explicit=True)
    return subnets


def pool_usage_fraction(view: View, networks: Iterable[Network]) -> float:
    """Return the fraction of the cluster's pools used by explicit and additional subnets."""
    pools = [span_of(pool) for cluster in view.all(Cluster) for pool in pools_of(cluster)]
    used = 0
    for row in networks:
        for first, last in map(span_of, filter(None, (row.spec.subnet, *row.extra_subnets))):
            used += sum(max(0, min(last, end) - max(first, begin) + 1) for begin, end in pools)
    return used / max(1, sum(end - begin + 1 for begin, end in pools))


def expand_network(
    view: View, network: Network, cursor: int | None
) -> tuple[Network | str, int | None]:
    """Add a subnet to a full network.

    Returns:
        The expanded network or the reason for failure, and the next cursor.
    """
    if network.spec.subnet and not network.is_ingress:
        reason = (
            "a network with an explicit subnet is not expanded automatically; run 'skep network "
            f"update {network.name} --subnet-add CIDR'"
        )
        return reason, cursor
    cluster = next(iter(view.all(Cluster)))
    if len(network.subnets) < SUBNETS_LIMIT:
        subnets = build_subnet_pool(view, cluster, cursor)
        min_prefix = min(int(subnet.partition("/")[2]) for subnet in network.subnets)
        desired_prefix = max(min_prefix - GROWTH_BITS, MIN_GROWTH_PREFIX, min_share_prefix(cluster))
        prefixes = range(min(desired_prefix, cluster.subnet_prefix), cluster.subnet_prefix + 1)
        # Every node gets a route to an ingress subnet, which would hide its own network.
        if (subnet := subnets.take(*prefixes, is_strict=network.is_ingress)) is not None:
            expanded = replace(network, extra_subnets=(*network.extra_subnets, subnet))
            if owner := network.owner:
                owned = (row for row in view.all(Network) if row.owner == owner)
                networks = {**{row.id: row for row in owned}, expanded.id: expanded}.values()
                if pool_usage_fraction(view, networks) > DEPLOYER_POOL_FRACTION:
                    return _limit_reached_message(network), cursor
            return expanded, subnets.cursor
    remedy = "remove unused networks"
    if network.is_ingress:
        remedy += ", or run 'skep cluster update --ingress-subnet auto'"
    return f"no subnet is available in {', '.join(pools_of(cluster))}: {remedy}", cursor


def _limit_reached_message(network: Network) -> str:
    return (
        f"networks owned by {network.owner} are limited to {DEPLOYER_POOL_FRACTION:.0%} of the "
        f"cluster's addresses; an admin can add more: skep network update {network.name} "
        "--subnet-add CIDR"
    )
