"""Parses the node's nftables table, as written by `table`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from skep.netproxy.core.stats import PortStats
from skep.netproxy.kernel.ingress.core.confinement import RULE_COUNTS
from skep.netproxy.kernel.ingress.core.fastpath import Traffic
from skep.netproxy.kernel.ingress.core.table import (
    BASE_RULE_COUNT,
    IngressTable,
    PortKey,
    connections_of,
)
from skep.netproxy.kernel.links.core.names import HOST_GATEWAY
from skep.netproxy.kernel.nft.core import writer
from skep.netproxy.kernel.nft.core.reader import (
    DropChain,
    Listing,
    UnexpectedRuleset,
    key_of,
    subnet_of,
    target_of,
)
from skep.netproxy.kernel.nft.core.round_robin import observed_state, read_backends, read_rule
from skep.netproxy.kernel.nft.core.writer import PROTOCOL_NAMES, STRAYS


def read_table(body: str, listing: Listing) -> IngressTable | None:
    """Parse a table listing. Returns None if the table does not match the definition in `body`."""
    if writer.layout_mark(body) not in listing.rules:
        return None
    if listing.base_rule_count() != BASE_RULE_COUNT:
        return None
    if any(len(listing.rules.get(chain, ())) != count for chain, count in RULE_COUNTS.items()):
        return None
    try:
        elements = listing.elements
        ranges = {
            (protocol, port): read_rule(listing.rules[target_of(verdict)][-1])
            for (protocol, port), verdict in _pairs(elements["ports"])
        }
        guards = {key: target_of(verdict) for key, verdict in _pairs(elements["guard"])}
        table = IngressTable(
            observed_state(ranges, read_backends(elements["backends"])),
            frozenset(key for key, chain in guards.items() if chain == "refuse"),
            frozenset(map(subnet_of, elements["gateways"])),
            frozenset(map(subnet_of, elements["overlays"])),
            frozenset(int(str(port)) for port in elements["untracked"]),
            frozenset(map(str, elements["uplinks"])),
        )
        table.check_invariants()
        if set(guards) != table.published() or _counters_missing(table, listing):
            return None
    except (UnexpectedRuleset, AssertionError, LookupError, ValueError):
        return None
    return table


def _pairs(elements: list[object]) -> list[tuple[PortKey, object]]:
    pairs: list[tuple[PortKey, object]] = []
    for element in elements:
        match element:
            case [key, verdict]:
                protocol, port = key_of(key)
                pairs.append(((int(protocol), int(port)), verdict))
            case _:
                raise UnexpectedRuleset(f"unexpected element {element!r}")
    return pairs


def _counters_missing(table: IngressTable, listing: Listing) -> bool:
    counted = {
        (number, int(element[0]))
        for number in PROTOCOL_NAMES
        for element in listing.elements[f"traffic_{number}"]
    }
    return counted != table.published()


def read_counters(listing: Listing) -> tuple[tuple[PortStats, ...], int]:
    """Return the counters of all ports (without service names) and the stray packet count."""
    ports = {}
    for name, (packets, size) in listing.counters.items():
        if name.startswith("traffic_"):
            number, published = map(int, name.split("_")[1:])
            connections, _ = listing.counters.get(connections_of((number, published)), (0, 0))
            port = f"{published}/{PROTOCOL_NAMES[number]}"
            ports[number, published] = PortStats("", port, connections, packets, size)
    stats = tuple(port for _, port in sorted(ports.items()))
    return stats, listing.counters.get(STRAYS, (0, 0))[0]


def tcp_ports(ports: Iterable[PortStats]) -> tuple[int, ...]:
    """Return the numbers of the TCP ports in `ports`."""
    named = (port.port.partition("/") for port in ports)
    return tuple(int(number) for number, _, protocol in named if protocol == "tcp")


def add_fastpath_traffic(
    ports: Iterable[PortStats], traffic: Mapping[int, Traffic]
) -> tuple[PortStats, ...]:
    """Add the fast path traffic, keyed by published TCP port, to the nftables counters."""
    return tuple(
        replace(
            port,
            packets=port.packets + extra.packets,
            bytes=port.bytes + extra.bytes,
        )
        for port in ports
        for extra in [traffic.get(next(iter(tcp_ports([port])), 0), Traffic())]
    )


def forward_problems(drops: Iterable[DropChain], interface: str) -> tuple[str, ...]:
    """Describe the third-party chains that drop forwarded packets.

    Skep cannot override these chains.
    """
    return tuple(
        f"table {drop.family} {drop.table}, chain {drop.chain} drops forwarded "
        f"packets; add rules there that accept traffic to and from {interface} and {HOST_GATEWAY}"
        for drop in drops
    )
