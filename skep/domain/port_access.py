"""The cluster setting that limits who may connect to published ports.

The ingress router's ports are not published ports, so the limit never applies to them.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_network

from skep.domain.options.values import BadValue
from skep.domain.ports import format_ranges, parse_numbers, parse_ranges
from skep.domain.rows.objects import PortAccess

ALL, NONE = "all", "none"
"""The values of the setting that lift the limit, and that admit only nodes and tasks."""
ENTRIES_LIMIT = 256
"""Enough for the ranges of a CDN. Every node receives the list whenever it changes."""

FILTER_ATTRIBUTE = "network.port-filter"
"""How the node enforces the limit. Absent if it cannot."""


def is_limited(access: PortAccess | None, published: int | None) -> bool:
    """Return whether a limit applies to a port. A port that is yet to be assigned is None."""
    if access is None:
        return False
    return published is None or not any(published in run for run in _parse(access.open_ports))


def parse_access(text: str) -> PortAccess | None:
    """Parse `ALL`, for which None is returned, `NONE`, or a list such as "192.0.2.0/24,::1,25".

    Raises:
        BadValue: An entry is invalid, there are too many, or the networks include everyone.
    """
    if text in (ALL, NONE):
        return None if text == ALL else PortAccess()
    entries = [entry.strip() for entry in text.split(",")]
    if len(entries) > ENTRIES_LIMIT:
        raise BadValue(f"more than {ENTRIES_LIMIT} entries; use fewer, wider networks")
    numbers = [entry for entry in entries if entry.replace("-", "").isdecimal()]
    sources = merge_networks(_check_network(entry) for entry in entries if entry not in numbers)
    if everyone := next((source for source in sources if source.endswith("/0")), ""):
        raise BadValue(f"{everyone} includes everyone; use '{ALL}', or list the ports to open")
    return PortAccess(sources=sources, open_ports=format_ranges(parse_numbers(",".join(numbers))))


def merge_networks(texts: Iterable[str]) -> tuple[str, ...]:
    """Return the fewest networks that cover valid addresses and networks, IPv4 first."""
    networks = [ip_network(text) for text in texts]
    ipv4 = collapse_addresses(item for item in networks if isinstance(item, IPv4Network))
    ipv6 = collapse_addresses(item for item in networks if isinstance(item, IPv6Network))
    return tuple(map(str, (*ipv4, *ipv6)))


def _check_network(text: str) -> str:
    try:
        network = None if "%" in text else ip_network(text, strict=False)
    except ValueError:
        network = None
    if network is None:
        raise BadValue(
            f"{text[:60]!r} is not an IP address, a network or a port; expected '{ALL}', '{NONE}', "
            "or a list such as '203.0.113.0/24,2001:db8::1,25'"
        )
    try:
        return str(ip_network(text))
    except ValueError:
        raise BadValue(f"{text!r} has host bits set; use {network}, or omit the prefix") from None


_parse = lru_cache(maxsize=8)(parse_ranges)
