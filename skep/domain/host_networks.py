"""The node attributes that list a node's addresses and routes.

Workers report them, so they are untrusted. The parsers skip invalid entries and bound the result.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Network, collapse_addresses

ADDRESSES_ATTRIBUTE = "network.addresses"
"""The node's IPv4 addresses, separated by spaces."""

ROUTES_ATTRIBUTE = "network.routes"
"""The ranges that the node's machine uses apart from Skep, separated by spaces."""

EGRESS_ATTRIBUTE = "network.egress-subnet"
"""The subnet of the node's egress network."""

DEFAULT_EGRESS_SUBNET = "172.29.0.0/16"

# Every node receives the addresses of every other node.
ADDRESSES_LIMIT = 16
ROUTES_LIMIT = 64


def format_addresses(addresses: Iterable[str]) -> str:
    """Return the value of `ADDRESSES_ATTRIBUTE`."""
    return " ".join(list(addresses)[:ADDRESSES_LIMIT])


def parse_addresses(text: str) -> tuple[str, ...]:
    """Return the unicast addresses in a value of `ADDRESSES_ATTRIBUTE`."""
    addresses = []
    for word in text.split(maxsplit=ADDRESSES_LIMIT)[:ADDRESSES_LIMIT]:
        with contextlib.suppress(ValueError):
            address = IPv4Address(word)
            if not (address.is_loopback or address.is_multicast or address.is_unspecified):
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
