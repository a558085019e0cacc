"""Routing rules and default routes in task namespaces; see `core.return_routes`.

All functions block and operate on the calling thread's network namespace.
"""

from __future__ import annotations

import socket
import struct
import sys
from collections.abc import Iterator

from skep.netproxy.kernel.ingress.core.return_routes import (
    NO_ROUTING,
    ROUTE_PROTOCOL,
    RULE_PRIORITIES,
    Gateway,
    IngressLink,
    Routing,
    Rule,
    changes,
)
from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.kernel.links.adapters.messages import CREATE, EXCL, NEW_ROUTE, REPLACE
from skep.netproxy.kernel.nft.core.writer import UDP
from skep.netproxy.linux.netlink import (
    HEADER_BYTES,
    Message,
    Netlink,
    attribute,
    attributes,
    message,
)

# The numbers and layouts are from linux/rtnetlink.h and linux/fib_rules.h.
_DEL_ROUTE, _GET_ROUTE, _NEW_RULE, _DEL_RULE, _GET_RULE = 25, 26, 32, 33, 34
# Family, source prefix length, a route's protocol, a route's type or a rule's action, and flags.
_FIELDS = struct.Struct("=BxBxxBxBI")
_ON_LINK = 4  # RTNH_F_ONLINK
_UNICAST = _TO_TABLE = 1
_TABLE = 15
_DEVICE, _GATEWAY, _METRICS, _METRIC_MTU = 4, 5, 8, 2
_SOURCE, _PRIORITY, _MARK, _SUPPRESSED_LENGTH = 2, 6, 10, 14
_RULE_PROTOCOL, _IP_PROTOCOL, _SOURCE_PORTS = 21, 22, 23
_NO_ADDRESS = "0.0.0.0"


def add_routing(desired: Routing, index: int = 0) -> Routing:
    """Add missing rules and routes, and return the stale entries for `remove_routing`.

    With `index`, gateways are on that interface, wherever the namespace's routes would lead to.
    Raises OSError on failure.
    """
    added, stale = changes(read_routing(), desired)
    with Netlink() as netlink:
        netlink.execute(
            [_route(NEW_ROUTE, CREATE | REPLACE, *route, index) for route in added.gateways.items()]
        )
        netlink.execute([_rule(_NEW_RULE, CREATE | EXCL, rule) for rule in added.rules])
    return stale


def remove_routing(stale: Routing) -> None:
    """Remove the given rules and routes. Raises OSError on failure."""
    if stale != NO_ROUTING:
        with Netlink() as netlink:
            netlink.execute([_rule(_DEL_RULE, 0, rule) for rule in stale.rules])
            netlink.execute([_route(_DEL_ROUTE, 0, *route) for route in stale.gateways.items()])


def clear_routing() -> None:
    """Remove all of Skep's rules and routes. Raises OSError."""
    remove_routing(add_routing(NO_ROUTING))


def read_foreign_priorities() -> frozenset[int]:
    """Return the priorities of the rules that are not Skep's. Raises OSError."""
    with Netlink() as netlink:
        foreign = (values for values in _dump(netlink, _GET_RULE) if not _is_own(values))
        return frozenset(_decode(values.get(_PRIORITY, b"")) for values in foreign)


def read_routing() -> Routing:
    """Return Skep's rules and routes. Raises OSError."""
    with Netlink() as netlink:
        return Routing(frozenset(_read_rules(netlink)), dict(_read_gateways(netlink)))


def _is_own(values: dict[int, bytes]) -> bool:
    return values.get(_RULE_PROTOCOL) == bytes((ROUTE_PROTOCOL,))


def _read_rules(netlink: Netlink) -> Iterator[Rule]:
    """Yield Skep's rules, identified by their routing protocol number."""
    for values in _dump(netlink, _GET_RULE):
        priority = _decode(values.get(_PRIORITY, b""))
        if _is_own(values) and priority in RULE_PRIORITIES:
            source = socket.inet_ntoa(values[_SOURCE]) if _SOURCE in values else None
            yield Rule(
                priority=priority,
                table=_decode(values[_TABLE]),
                mark=_decode(values.get(_MARK, b"")) or None,
                source=None if source == _NO_ADDRESS else source,
                udp_port=_decode(values.get(_SOURCE_PORTS, b"")[:2]) or None,
                is_sourceless=source == _NO_ADDRESS,
                has_no_default=values.get(_SUPPRESSED_LENGTH) == bytes(4),
            )


def _read_gateways(netlink: Netlink) -> Iterator[tuple[int, Gateway]]:
    """Yield Skep's routes with their tables. The kernel filters them by protocol."""
    for values in _dump(netlink, _GET_ROUTE, ROUTE_PROTOCOL):
        if _GATEWAY in values:
            mtu = _decode(dict(attributes(values.get(_METRICS, b""))).get(_METRIC_MTU, b""))
            yield _decode(values[_TABLE]), Gateway(socket.inet_ntoa(values[_GATEWAY]), mtu)


def _dump(netlink: Netlink, number: int, protocol: int = 0) -> Iterator[dict[int, bytes]]:
    fields = _FIELDS.pack(socket.AF_INET, 0, protocol, 0, 0)
    for response in netlink.dump(message(number, 0, fields)):
        yield dict(attributes(response[HEADER_BYTES + _FIELDS.size :]))


def _rule(number: int, flags: int, rule: Rule) -> Message:
    body = _encode(_PRIORITY, rule.priority) + _encode(_TABLE, rule.table)
    body += attribute(_RULE_PROTOCOL, bytes((ROUTE_PROTOCOL,)))
    if rule.mark is not None:
        body += _encode(_MARK, rule.mark)
    if source := _NO_ADDRESS if rule.is_sourceless else rule.source:
        body += attribute(_SOURCE, socket.inet_aton(source))
    if rule.udp_port is not None:
        body += attribute(_IP_PROTOCOL, bytes((UDP,)))
        body += attribute(_SOURCE_PORTS, struct.pack("=HH", rule.udp_port, rule.udp_port))
    if rule.has_no_default:
        body += _encode(_SUPPRESSED_LENGTH, 0)
    fields = _FIELDS.pack(socket.AF_INET, 32 if source else 0, 0, _TO_TABLE, 0)
    return message(number, flags, fields, body)


def _route(number: int, flags: int, table: int, gateway: Gateway, index: int = 0) -> Message:
    body = _encode(_TABLE, table) + attribute(_GATEWAY, socket.inet_aton(gateway.address))
    if gateway.mtu:
        body += attribute(_METRICS, _encode(_METRIC_MTU, gateway.mtu))
    if index:
        body += _encode(_DEVICE, index)
    fields = _FIELDS.pack(socket.AF_INET, 0, ROUTE_PROTOCOL, _UNICAST, _ON_LINK if index else 0)
    return message(number, flags, fields, body)


def _encode(number: int, value: int) -> bytes:
    return attribute(number, value.to_bytes(4, sys.byteorder))


def _decode(value: bytes) -> int:
    return int.from_bytes(value, sys.byteorder)


def find_link_in_use(link: IngressLink) -> int:
    """Return the index of a link, or 0 if it is gone, down or without its address.

    Raises OSError.
    """
    with Netlink() as netlink:
        record = messages.link_named(netlink, link.interface)
        if record is None or not record.is_up:
            return 0
        addresses = {(index, text.partition("/")[0]) for index, text in messages.addresses(netlink)}
    return record.index if (record.index, link.address) in addresses else 0
