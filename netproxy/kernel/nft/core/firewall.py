"""Finds rules of other programs that must see every forwarded connection.

Most rules treat all connections of one client to one port alike. Some don't: they limit their
number or rate, log or mark them, hand them to a program, or look at the client's port. Only what is
known to be of the first kind passes for it. The names are those of libnftables-json(5) and
iptables-extensions(8).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from skep.netproxy.kernel.nft.core.reader import items_of

_ALIKE = frozenset(
    {"match", "counter", "vmap", "accept", "drop", "reject", "return", "continue", "jump", "goto"}
    | {"masquerade", "snat", "dnat", "redirect"}
)
_ALIKE_OF_IPTABLES = frozenset(
    {"addrtype", "comment", "conntrack", "icmp", "iprange", "multiport", "set", "state", "tcp"}
    | {"udp", "DNAT", "MASQUERADE", "REDIRECT", "REJECT", "SNAT"}
)
_VARYING = frozenset({"numgen", "jhash", "symhash"})
# Forwarded packets don't come here.
_LOCAL_HOOKS = ("input", "output")


def foreign_tables(listed: str) -> list[str]:
    """Family and name of the listed tables that packets of IPv4 may meet, except Skep's own. Raises
    as `read_listing`."""
    return [
        f"{body['family']} {body['name']}"
        for kind, body in items_of(listed)
        if kind == "table"
        and body["family"] in ("ip", "inet", "netdev")
        and not body["name"].startswith("skep_")
    ]


def rule_that_needs_all(listed: str) -> str:
    """The first such rule of a listed table, in words; "" if it has none. Raises as
    `read_listing`."""
    items = list(items_of(listed))
    local = {b["name"] for kind, b in items if kind == "chain" and b.get("hook") in _LOCAL_HOOKS}
    for kind, body in items:
        if kind == "rule" and body["chain"] not in local:
            for word in _unknown(body["expr"]):
                return f"table {body['family']} {body['table']}, chain {body['chain']} has {word}"
    return ""


def _unknown(statements: list[Any]) -> Iterator[str]:
    for statement in statements:
        # Older releases give iptables' extensions no name, or as text.
        pairs = statement.items() if isinstance(statement, dict) else [(str(statement), None)]
        for word, body in pairs:
            if word == "xt" and isinstance(body, dict):
                if body.get("name") not in _ALIKE_OF_IPTABLES:
                    yield str(body.get("name"))
            elif word not in _ALIKE:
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
        for each in part:
            yield from _varying(each)
