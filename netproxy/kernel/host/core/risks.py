"""Describes risks in the host's configuration, which Skep reports but cannot repair."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import IPv4Network, ip_address
from typing import Any

from skep.domain.host_networks import EGRESS_REMEDY, INGRESS_REMEDY, describe_overlaps
from skep.domain.messages.endpoints import NetworkEntry, NodeEntry
from skep.netproxy.kernel.links.core.names import HOST_GATEWAY, HOST_INGRESS
from skep.netproxy.kernel.nft.core.reader import items_of

GUIDE = "see docs/guides/firewalls.md"
# The headers of VXLAN, and of IPv4 and UDP inside it.
UDP_OVERHEAD = 50 + 20 + 8
CONNTRACK_FULL_FRACTION = 0.9
_PRIVATE = tuple(
    map(
        IPv4Network,
        ("10.0.0.0/8", "100.64.0.0/10", "127.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"),
    )
)


def describe_clashes(
    networks: Iterable[NetworkEntry], egress: str, used: Mapping[IPv4Network, str]
) -> Iterator[str]:
    """Yield a warning for each subnet that overlaps a range that the host uses."""
    subnets = {egress: ("the egress subnet", EGRESS_REMEDY)}
    for network in networks:
        remedy = "recreate the network with another subnet"
        if network.is_ingress:
            remedy = INGRESS_REMEDY
        subnets.update(dict.fromkeys(network.subnets, (f"network {network.name}", remedy)))
    for subnet, (subject, remedy) in subnets.items():
        if clashes := describe_overlaps(IPv4Network(subnet), used):
            yield (
                f"{subject} ({subnet}) overlaps the host's {clashes}, so traffic to the shared "
                f"addresses can reach the wrong destination; {remedy}"
            )


def describe_exposure(address: str) -> Iterator[str]:
    """Yield a warning if a node sends unencrypted traffic from a public address."""
    if not any(ip_address(address) in network for network in _PRIVATE):
        yield (
            f"traffic to other nodes is not encrypted, and {address} is a public address; use "
            "encrypted networks, or create the cluster with 'skep init --mesh'"
        )


def describe_mtus(own: NodeEntry, nodes: Iterable[NodeEntry]) -> Iterator[str]:
    """Yield a warning if another node sends larger overlay packets than this node's link carries.

    Probes do not reveal this, because they use the lower MTU, as TCP does.
    """
    larger = sorted((node.name, node.mtu) for node in nodes if node.mtu > own.mtu)
    if larger and own.mtu and own.mesh is None:
        name, mtu = larger[0]
        yield (
            f"this node's interface has MTU {own.mtu}, but that of {name} has {mtu}, so UDP "
            f"datagrams over {own.mtu - UDP_OVERHEAD} bytes to this node's tasks can be lost; "
            "use the same MTU on all nodes"
        )


def describe_conntrack(count: int, limit: int) -> Iterator[str]:
    """Yield a warning if the connection tracking table is almost full."""
    if 0 < CONNTRACK_FULL_FRACTION * limit <= count:
        yield (
            f"the connection tracking table has {count} of {limit} entries, and new connections "
            "fail when it is full; increase net.netfilter.nf_conntrack_max"
        )


def describe_firewall(listing: str) -> Iterator[str]:
    """Yield warnings about a third-party table that was not set up for Skep.

    Rules are not evaluated. A chain counts as set up if it names the interface, directly or in a
    chain that it jumps to. Raises the same errors as `read_listing`.
    """
    items = list(items_of(listing))
    rules: dict[str, list[Any]] = {body["name"]: [] for kind, body in items if kind == "chain"}
    for kind, body in items:
        if kind == "rule":
            rules[body["chain"]].append(body["expr"])
    in_sets = set(_words([body.get("elem") for kind, body in items if kind in ("set", "map")]))
    for kind, chain in items:
        if kind != "chain" or chain.get("hook") != "forward":
            continue
        if chain.get("policy") != "drop" and not _ends_with_drop(rules[chain["name"]]):
            continue
        words = in_sets | _reachable_words(rules, chain["name"])
        if missing := [name for name in (HOST_INGRESS, HOST_GATEWAY) if name not in words]:
            yield (
                f"table {chain['family']} {chain['table']}, chain {chain['name']} rejects "
                f"forwarded packets and has no rule for {' or '.join(missing)}, so published ports "
                f"or outbound connections of tasks may fail; {GUIDE}"
            )
        elif "ufw-user-forward" in rules and HOST_INGRESS not in _words(rules["ufw-user-forward"]):
            yield f"ufw is enabled, but its rules do not apply to published ports; {GUIDE}"


def _ends_with_drop(rules: list[Any]) -> bool:
    last = [statement for statement in itertools.chain(*rules[-1:]) if "counter" not in statement]
    words = set(_words(last))
    return len(last) == 1 and not words.isdisjoint(("drop", "reject", "REJECT"))


def _reachable_words(rules: Mapping[str, list[Any]], start: str) -> set[str]:
    words: set[str] = set()
    chains = [start]
    while chains:
        new_words = set(_words(rules[chains.pop()])) - words
        words |= new_words
        chains += new_words & rules.keys()
    return words


def _words(part: Any) -> Iterator[str]:
    """Yield all keys and strings in a part of a listing."""
    if isinstance(part, str):
        yield part
    elif isinstance(part, dict | list):
        for child in itertools.chain(*part.items()) if isinstance(part, dict) else part:
            yield from _words(child)
