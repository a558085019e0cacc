"""Parses the JSON table listings of libnftables.

A table that differs from what Skep writes is replaced entirely, so the parsers return None or raise
UnexpectedRuleset rather than guess.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec


class UnexpectedRuleset(Exception):
    """The table has contents that this Skep version does not recognize."""


@dataclass(frozen=True, slots=True)
class Listing:
    """The contents of one table: rules by chain, elements by map or set, and counters."""

    rules: Mapping[str, list[Any]]
    """The expressions of each rule, keyed by chain. The list is empty for an empty chain."""
    elements: Mapping[str, list[Any]]
    counters: Mapping[str, tuple[int, int]]
    """Packets and bytes."""
    base_chains: frozenset[str] = frozenset()
    """The chains that are attached to a netfilter hook."""

    def base_rule_count(self) -> int:
        """Return the number of rules in the base chains."""
        return sum(len(self.rules[chain]) for chain in self.base_chains)


def read_listing(text: str) -> Listing:
    """Parse a table listing in libnftables' JSON format.

    Raises:
        msgspec.DecodeError: The text is not valid JSON.
        KeyError: The JSON is not a listing.
    """
    rules: dict[str, list[Any]] = {}
    elements: dict[str, list[Any]] = {}
    counters: dict[str, tuple[int, int]] = {}
    base_chains = set()
    for kind, body in items_of(text):
        if kind == "chain":
            rules.setdefault(body["name"], [])
            if "hook" in body:
                base_chains.add(body["name"])
        elif kind == "rule":
            rules.setdefault(body["chain"], []).append(body["expr"])
        elif kind in ("map", "set"):
            elements[body["name"]] = body.get("elem", [])
        elif kind == "counter":
            counters[body["name"]] = (body["packets"], body["bytes"])
    return Listing(rules, elements, counters, frozenset(base_chains))


@dataclass(frozen=True, slots=True)
class DropChain:
    """A forward chain with a drop policy."""

    family: str
    table: str
    chain: str


def read_forward_drops(text: str) -> tuple[DropChain, ...]:
    """Return the IPv4 forward chains in a listing that have a drop policy.

    Raises the same errors as `read_listing`.
    """
    return tuple(
        DropChain(body["family"], body["table"], body["name"])
        for kind, body in items_of(text)
        if kind == "chain"
        and body.get("hook") == "forward"
        and body.get("policy") == "drop"
        and body["family"] in ("ip", "inet")
    )


def items_of(text: str) -> Iterator[tuple[str, Any]]:
    """Yield the kind and body of each item in a listing.

    Raises the same errors as `read_listing`.
    """
    for item in msgspec.json.decode(text)["nftables"]:
        yield from item.items()


def key_of(element: Any) -> tuple[Any, ...]:
    """Return the components of a map key as a tuple."""
    if isinstance(element, dict):
        if "concat" not in element:
            raise UnexpectedRuleset(f"unexpected element {element!r}")
        return tuple(element["concat"])
    return (element,)


def subnet_of(element: Any) -> str:
    """Return an element of a subnet set in CIDR notation."""
    if isinstance(element, str):
        return f"{element}/32"
    match element:
        case {"prefix": {"addr": str(address), "len": int(length)}}:
            return f"{address}/{length}"
    raise UnexpectedRuleset(f"unexpected subnet {element!r}")


def target_of(verdict: Any) -> str:
    """Return the chain that a verdict map element jumps to."""
    match verdict:
        case {"goto": {"target": str(chain)}}:
            return chain
    raise UnexpectedRuleset(f"unexpected verdict {verdict!r}")
