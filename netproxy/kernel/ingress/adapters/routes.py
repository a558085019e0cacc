"""Routing rules and default routes in task namespaces; see `core.return_routes`.

All functions block and operate on the calling thread's network namespace.
"""

from __future__ import annotations

from typing import Any

from pyroute2 import IPRoute
from pyroute2.netlink.exceptions import NetlinkError

from skep.netproxy.kernel.ingress.core.return_routes import (
    NO_ROUTING,
    ROUTE_PROTOCOL,
    RULE_PRIORITIES,
    Gateway,
    Routing,
    Rule,
    changes,
)
from skep.netproxy.kernel.nft.core.writer import UDP

_AF_INET = 2
_NO_ADDRESS = "0.0.0.0"


def add_routing(desired: Routing) -> Routing:
    """Add missing rules and routes, and return the stale entries for `remove_routing`.

    Raises OSError on failure.
    """
    with IPRoute() as links:
        added, stale = changes(_routing(links), desired)
        for table, gateway in added.gateways.items():
            _route(links, "replace", table, gateway=gateway)
        for rule in added.rules:
            _rule(links, "add", rule)
    return stale


def remove_routing(stale: Routing) -> None:
    """Remove the given rules and routes. Raises OSError on failure."""
    if stale != NO_ROUTING:
        with IPRoute() as links:
            for rule in stale.rules:
                _rule(links, "del", rule)
            for table in stale.gateways:
                _route(links, "del", table)


def clear_routing() -> None:
    """Remove all of Skep's rules and routes. Raises OSError."""
    remove_routing(add_routing(NO_ROUTING))


def _routing(links: Any) -> Routing:
    """Return Skep's rules and routes, identified by their routing protocol number."""
    rules = frozenset(
        _read_rule(rule)
        for rule in links.get_rules(family=_AF_INET)
        if rule.get_attr("FRA_PROTOCOL") == ROUTE_PROTOCOL
        and rule.get_attr("FRA_PRIORITY") in RULE_PRIORITIES
    )
    gateways = {
        int(route.get_attr("RTA_TABLE")): Gateway(
            str(route.get_attr("RTA_GATEWAY")), route.get_nested("RTA_METRICS", "RTAX_MTU") or 0
        )
        for route in links.get_routes(family=_AF_INET, proto=ROUTE_PROTOCOL)
        if route["proto"] == ROUTE_PROTOCOL
    }
    return Routing(rules, gateways)


def _read_rule(message: Any) -> Rule:
    source, ports = message.get_attr("FRA_SRC"), message.get_attr("FRA_SPORT_RANGE")
    is_sourceless = source == _NO_ADDRESS
    return Rule(
        priority=message.get_attr("FRA_PRIORITY"),
        table=message.get_attr("FRA_TABLE"),
        mark=message.get_attr("FRA_FWMARK"),
        source=None if is_sourceless else source,
        udp_port=None if ports is None else int(ports.partition(":")[0]),
        is_sourceless=is_sourceless,
        has_no_default=message.get_attr("FRA_SUPPRESS_PREFIXLEN") == 0,
    )


def _rule(links: Any, command: str, rule: Rule) -> None:
    fields: dict[str, Any] = {}
    if rule.mark is not None:
        fields["fwmark"] = rule.mark
    if rule.source is not None or rule.is_sourceless:
        fields |= {"src": rule.source or _NO_ADDRESS, "src_len": 32}
    if rule.udp_port is not None:
        fields |= {"ip_proto": UDP, "sport_range": f"{rule.udp_port}:{rule.udp_port}"}
    if rule.has_no_default:
        fields["suppress_prefixlen"] = 0
    try:
        links.rule(
            command,
            family=_AF_INET,
            priority=rule.priority,
            table=rule.table,
            protocol=ROUTE_PROTOCOL,
            **fields,
        )
    except NetlinkError as error:
        raise OSError(error.code, f"failed to {command} routing rule {rule}: {error}") from None


def _route(links: Any, command: str, table: int, gateway: Gateway | None = None) -> None:
    fields: dict[str, Any] = {} if gateway is None else {"gateway": gateway.address}
    if gateway is not None and gateway.mtu:
        fields["metrics"] = {"mtu": gateway.mtu}
    try:
        links.route(command, dst="0.0.0.0/0", table=table, proto=ROUTE_PROTOCOL, **fields)
    except NetlinkError as error:
        raise OSError(
            error.code, f"failed to {command} the route in table {table}: {error}"
        ) from None
