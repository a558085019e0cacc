"""Rules that let Skep's traffic through Docker's firewall.

Docker drops all forwarded packets except for its own networks and whatever the DOCKER-USER chain
accepts. iptables must be able to read that chain too, so it can contain only simple rules.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from skep.netproxy.kernel.nft.core.reader import items_of

CHAIN = "ip filter DOCKER-USER"


def accept_script(text: str, interfaces: Iterable[str]) -> str:
    """Return the commands that add the missing accept rules for the given interfaces.

    `text` is the JSON listing of the chain.
    """
    rules = list(_rules(text))
    present = {_accepted(rule) for rule in rules}
    # Keep the user's rules first, since they may be meant to drop traffic. Docker's last rule
    # returns from the chain.
    ends_with_return = bool(rules) and rules[-1]["expr"][-1] == {"return": None}
    command = (
        f"insert rule {CHAIN} position {rules[-1]['handle']}"
        if ends_with_return
        else f"add rule {CHAIN}"
    )
    return "".join(
        f'{command} {key} "{name}" accept\n'
        for name in interfaces
        for key in ("iifname", "oifname")
        if (key, name) not in present
    )


def removal_script(text: str, interfaces: Iterable[str]) -> str:
    """Return the commands that delete the accept rules for the given interfaces."""
    names = set(interfaces)
    return "".join(
        f"delete rule {CHAIN} handle {rule['handle']}\n"
        for rule in _rules(text)
        if _accepted(rule)[1] in names
    )


def _rules(text: str) -> Iterator[dict[str, Any]]:
    return (body for kind, body in items_of(text) if kind == "rule")


def _accepted(rule: dict[str, Any]) -> tuple[str, str]:
    """Return the direction and interface of an unconditional accept rule, or empty strings."""
    match [expression for expression in rule["expr"] if "counter" not in expression]:
        case [
            {"match": {"op": "==", "left": {"meta": {"key": str(key)}}, "right": str(name)}},
            {"accept": None},
        ]:
            return key, name
    return "", ""
