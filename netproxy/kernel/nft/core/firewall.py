"""Detects third-party firewall rules that must inspect every forwarded connection.

Most rules treat all connections from one client to one port the same way. Others limit their number
or rate, log or mark them, queue them to user space, or match on the source port. A rule is
considered uniform only if all of its statements are on an allowlist. The names come from
libnftables-json(5) and iptables-extensions(8).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from skep.netproxy.kernel.nft.core.reader import items_of

_UNIFORM_STATEMENTS = frozenset(
    {"match", "counter", "vmap", "accept", "drop", "reject", "return", "continue", "jump", "goto"}
    | {"masquerade", "snat", "dnat", "redirect"}
)
_UNIFORM_EXTENSIONS = frozenset(
    {"addrtype", "comment", "conntrack", "icmp", "iprange", "multiport", "set", "state", "tcp"}
    | {"udp", "DNAT", "MASQUERADE", "REDIRECT", "REJECT", "SNAT"}
)
_VARYING = frozenset({"numgen", "jhash", "symhash"})
# Forwarded packets do not traverse these hooks.
_LOCAL_HOOKS = ("input", "output")


def foreign_tables(listing: str) -> list[str]:
    """Return the family and name of each third-party table that IPv4 packets can traverse.

    Raises the same errors as `read_listing`.
    """
    return [
        f"{body['family']} {body['name']}"
        for kind, body in items_of(listing)
        if kind == "table"
        and body["family"] in ("ip", "inet", "netdev")
        and not body["name"].startswith("skep_")
    ]


def find_nonuniform_rule(listing: str) -> str:
    """Describe the first rule in a table that must inspect every connection, or return "".

    Raises the same errors as `read_listing`.
    """
    items = list(items_of(listing))
    local = {b["name"] for kind, b in items if kind == "chain" and b.get("hook") in _LOCAL_HOOKS}
    for kind, body in items:
        if kind == "rule" and body["chain"] not in local:
            for word in _unknown(body["expr"]):
                return f"table {body['family']} {body['table']}, chain {body['chain']} uses {word}"
    return ""


def _unknown(statements: list[Any]) -> Iterator[str]:
    for statement in statements:
        # Older versions list iptables extensions without a name, or as plain text.
        pairs = statement.items() if isinstance(statement, dict) else [(str(statement), None)]
        for word, body in pairs:
            if word == "xt" and isinstance(body, dict):
                if body.get("name") not in _UNIFORM_EXTENSIONS:
                    yield str(body.get("name"))
            elif word not in _UNIFORM_STATEMENTS:
                yield word
            yield from _varying(body)


def _varying(part: Any) -> Iterator[str]:
    if isinstance(part, dict):
        yield from part.keys() & _VARYING
        if part.get("key") == "random":
            yield "random"
        if part.get("field") == "sport" and part.get("protocol") in ("tcp", "th"):
            yield "sport"
        part = list(part.values())
    if isinstance(part, list):
        for child in part:
            yield from _varying(child)
