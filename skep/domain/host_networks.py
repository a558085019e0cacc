"""The ranges that a node's machine uses, and the rules for keeping Skep's routes out of them.

Skep gives each machine two routes: one to the cluster's ingress network, and one to the node's
egress subnet. All other networks exist only in separate network namespaces.

Workers report their ranges in node attributes, so they are untrusted.
The parsers skip invalid entries and bound the result.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from ipaddress import IPv4Address, IPv4Network, IPv6Address, collapse_addresses

from skep.domain.address import is_public

ADDRESSES_ATTRIBUTE = "network.addresses"
"""The node's IPv4 addresses, separated by spaces."""

IPV6_ATTRIBUTE = "network.ipv6-addresses"
"""The node's global IPv6 addresses, separated by spaces. Absent if it has none."""

ROUTES_ATTRIBUTE = "network.routes"
"""The ranges that the node's machine uses apart from Skep, separated by spaces."""

EGRESS_ATTRIBUTE = "network.egress-subnet"
"""The subnet of the node's egress network."""
INGRESS_CONFLICTS_ATTRIBUTE = "network.ingress-conflicts"
"""The ranges that the machine uses and that overlap its route to the ingress network, if any."""
EGRESS_CONFLICTS_ATTRIBUTE = "network.egress-conflicts"
"""The ranges that the machine uses and that overlap the node's egress subnet, if any."""

INGRESS_REMEDY = "run 'skep cluster update --ingress-subnet auto'"
EGRESS_REMEDY = 'drain the node, set "egress-subnet" in netproxy.json, and reboot it'

DEFAULT_EGRESS_SUBNET = "172.29.0.0/16"
"""For a netproxy that has a network namespace to itself. `skep init` and `skep join` select one."""

AUTO_SUBNET = "auto"
"""Lets the managers select a subnet."""

SPARE_RANGES = (
    # Outside the defaults of Docker (172.17 to 172.31, 192.168), Podman (10.88 and above),
    # Kubernetes distributions (10.1, 10.32 to 10.47, 10.96 and above), most clouds and homes.
    ("10.72.0.0/13", "10.56.0.0/13", "10.24.0.0/13", "172.16.0.0/16"),
    # Docker reaches this range with its eighth network, and skips subnets that have a route.
    ("172.24.0.0/14",),
    # Reserved for benchmarks (RFC 2544), and not routed on the internet.
    ("198.18.0.0/15",),
)
"""The ranges from which Skep selects subnets, in groups of decreasing preference.

100.64.0.0/10 is never one of them: carriers and clouds use it without a route, and Tailscale drops
packets from it that arrive on other interfaces.
"""
_PRIVATE_RANGES = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "198.18.0.0/15")
OVERLAPS_SHOWN = 3

# Every node receives the addresses of every other node.
ADDRESSES_LIMIT = 16
ROUTES_LIMIT = 64


def format_addresses(addresses: Iterable[str]) -> str:
    """Return the value of `ADDRESSES_ATTRIBUTE` or `IPV6_ATTRIBUTE`.

    If there are too many addresses, as with many container networks, public ones are preferred.
    """
    addresses = list(addresses)
    kept = sorted(addresses, key=is_public, reverse=True)[:ADDRESSES_LIMIT]
    return " ".join(address for address in addresses if address in kept)


def parse_addresses(text: str) -> tuple[str, ...]:
    """Return the unicast addresses in a value of `ADDRESSES_ATTRIBUTE`."""
    addresses = []
    for word in text.split(maxsplit=ADDRESSES_LIMIT)[:ADDRESSES_LIMIT]:
        with contextlib.suppress(ValueError):
            address = IPv4Address(word)
            if not (address.is_loopback or address.is_multicast or address.is_unspecified):
                addresses.append(str(address))
    return tuple(addresses)


def parse_ipv6_addresses(text: str) -> tuple[str, ...]:
    """Return the unicast addresses in a value of `IPV6_ATTRIBUTE`."""
    addresses = []
    for word in text.split(maxsplit=ADDRESSES_LIMIT)[:ADDRESSES_LIMIT]:
        with contextlib.suppress(ValueError):
            address = IPv6Address(word)
            if not (address.is_reserved or address.is_multicast or address.scope_id):
                addresses.append(str(address))
    return tuple(addresses)


def format_routes(networks: Iterable[IPv4Network]) -> str:
    """Return the value of `ROUTES_ATTRIBUTE`. If there are too many ranges, they are widened."""
    ranges = list(collapse_addresses(networks))
    while len(ranges) > ROUTES_LIMIT:
        longest = max(network.prefixlen for network in ranges)
        widened = (n.supernet() if n.prefixlen == longest else n for n in ranges)
        ranges = list(collapse_addresses(widened))
    return " ".join(map(str, ranges))


def is_private(subnet: IPv4Network) -> bool:
    """Return whether a subnet is reserved for the use of individual organizations."""
    return any(subnet.subnet_of(IPv4Network(text)) for text in _PRIVATE_RANGES)


def describe_overlaps(subnet: IPv4Network, used: Mapping[IPv4Network, str]) -> str:
    """Join the descriptions of the widest ranges that overlap a subnet. "" means no conflict."""
    widest_first = sorted(filter(subnet.overlaps, used), key=lambda n: (n.prefixlen, n))
    return ", ".join(used[network] for network in widest_first[:OVERLAPS_SHOWN])


def iter_spare_subnets(
    used: Iterable[IPv4Network], prefixes_of: Callable[[int], Iterable[int]]
) -> Iterator[IPv4Network]:
    """Yield the subnets of `SPARE_RANGES` that overlap nothing in `used`, best first.

    `prefixes_of` maps the prefix length of a range to the prefix lengths to try in it, in order.
    """
    taken = list(collapse_addresses(used))
    for group in SPARE_RANGES:
        attempts = [
            (number, parent, prefix)
            for parent in map(IPv4Network, group)
            for number, prefix in enumerate(prefixes_of(parent.prefixlen))
        ]
        for _, parent, prefix in sorted(attempts, key=lambda attempt: attempt[0]):
            nearby = list(filter(parent.overlaps, taken))
            # Other tools, and Skep's allocator, start at the low end.
            for subnet in reversed(list(parent.subnets(new_prefix=prefix))):
                if not any(map(subnet.overlaps, nearby)):
                    yield subnet


def parse_networks(text: str) -> tuple[IPv4Network, ...]:
    """Return the ranges in a value of `ROUTES_ATTRIBUTE`."""
    return tuple(
        IPv4Network((first, 32 - (last - first).bit_length())) for first, last in parse_routes(text)
    )


# Cached because every allocation of a subnet reads the routes of all nodes.
@functools.lru_cache(maxsize=4096)
def parse_routes(text: str) -> tuple[tuple[int, int], ...]:
    """Return the first and last address of each range in a value of `ROUTES_ATTRIBUTE`."""
    spans = []
    for word in text.split(maxsplit=ROUTES_LIMIT)[:ROUTES_LIMIT]:
        with contextlib.suppress(ValueError):
            network = IPv4Network(word)
            spans.append((int(network.network_address), int(network.broadcast_address)))
    return tuple(spans)
