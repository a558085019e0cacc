"""Reads this machine's addresses, IPv4 routes, name servers and container networks.

Routes come from netlink, because /proc/net/route lists only the main table, and VPN clients such as
Tailscale use other tables. All functions block, and use the calling thread's network namespace.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import socket
import struct
import sys
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Network, IPv6Address
from pathlib import Path
from typing import NamedTuple

# A router with a full BGP table has a million routes.
ROUTES_LIMIT = 4096
# VPN clients replace the default route with a few shorter prefixes, such as 0.0.0.0/1 and
# 128.0.0.0/1. No private range is that large.
SHORTEST_PREFIX = 8
# The second file lists the upstream servers if the first one only has the stub at 127.0.0.53.
RESOLVERS = (Path("/etc/resolv.conf"), Path("/run/systemd/resolve/resolv.conf"))
# Podman and CNI plugins create a network's bridge only while a container is running on it.
NETWORK_DIRECTORIES = ("/etc/containers/networks", "/etc/cni/net.d")
PODMAN, PODMAN_DEFAULT_NETWORK = "/usr/bin/podman", IPv4Network("10.88.0.0/16")
_SUBNET = re.compile(r'"subnet"\s*:\s*"([0-9./]+)"')
# An earlier cluster may have left these behind.
SKEP_INTERFACES = INGRESS_INTERFACE, EGRESS_INTERFACE = "skep-ing", "skep-gw"

# From linux/rtnetlink.h.
_HEADER, _ROUTE, _ATTRIBUTE = map(struct.Struct, ("=IHHII", "=8BI", "=HH"))
_GET_ROUTE, _REQUEST, _DUMP = 26, 0x1, 0x300
_UNICAST, _LOCAL = 1, 2
_GET_ADDRESS, _GET_RULE, _LAST_CONTROL_MESSAGE = 22, 34, 15
# The first fields of a rule are those of a route.
_ADDRESS = struct.Struct("=4BI")
_TO_TABLE, _MAIN_TABLE, _INVERTED = 1, 254, 0x2
_DESTINATION, _INTERFACE, _GATEWAY = 1, 4, 5
# From linux/if_addr.h. An address with a peer has its own in `_LOCAL_ADDRESS`.
_LOCAL_ADDRESS, _GLOBAL_SCOPE = 2, 0
_TIMEOUT_S = 10.0


class Route(NamedTuple):
    """A route to a network, or to one of this machine's addresses if `is_local` is set."""

    destination: IPv4Network
    interface: str = ""
    gateway: str = ""
    is_local: bool = False

    @property
    def is_default(self) -> bool:
        """Whether this is a default route, or a part of one."""
        return self.destination.prefixlen < SHORTEST_PREFIX


def read_routes() -> list[Route]:
    """Return the routes of all routing tables. Raises OSError."""
    return _query(_DUMP, _ROUTE.pack(socket.AF_INET, *[0] * 8))


def find_interface(address: str) -> str:
    """Return the interface through which this machine sends to an address, or "" if there is none.

    Raises OSError.
    """
    destination = _ATTRIBUTE.pack(8, _DESTINATION) + socket.inet_aton(address)
    routes = _query(0, _ROUTE.pack(socket.AF_INET, 32, *[0] * 7) + destination)
    return routes[0].interface if routes else ""


def list_addresses(routes: Iterable[Route]) -> list[str]:
    """Return this machine's addresses, except those on the loopback network and Skep's networks."""
    addresses = {
        route.destination.network_address
        for route in routes
        if route.is_local
        and route.destination.prefixlen == 32
        and route.interface not in SKEP_INTERFACES
    }
    return [str(address) for address in sorted(addresses) if not address.is_loopback]


def list_ipv6_addresses() -> list[str]:
    """Return this machine's IPv6 addresses of global scope. Raises OSError."""
    addresses = set()
    for message in _request(_GET_ADDRESS, _DUMP, _ADDRESS.pack(socket.AF_INET6, 0, 0, 0, 0)):
        family, _, _, scope, _ = _ADDRESS.unpack_from(message)
        # A kernel without IPv6 responds with the addresses of the other families.
        if family == socket.AF_INET6 and scope == _GLOBAL_SCOPE:
            values = _parse_attributes(message, _ADDRESS.size)
            addresses.add(IPv6Address(values.get(_LOCAL_ADDRESS) or values[_DESTINATION]))
    return list(map(str, sorted(addresses)))


def list_used_networks(routes: Iterable[Route]) -> dict[IPv4Network, str]:
    """Return the ranges that this machine uses apart from Skep, each with a description.

    This includes interfaces that are down, and container networks that have no interface now.
    Raises OSError.
    """
    used = {server: f"name server {server.network_address}" for server in _read_name_servers()}
    used.update(_read_container_networks())
    used.update(_read_rules())
    used.update(_read_interface_networks())
    used.update(list_routed_networks(routes))
    return {network: text for network, text in used.items() if not network.is_loopback}


def list_routed_networks(routes: Iterable[Route]) -> dict[IPv4Network, str]:
    """Return the destinations and gateways of routes that are not Skep's, with descriptions."""
    used = {}
    for route in routes:
        if route.interface in SKEP_INTERFACES:
            continue
        if route.gateway:
            used[IPv4Network(route.gateway)] = f"gateway {route.gateway}"
        if not route.is_default:
            kind = "address" if route.is_local else "route to"
            interface = f" on {route.interface}" if route.interface else ""
            used[route.destination] = f"{kind} {route.destination}{interface}"
    return used


def find_conflicts(
    routes: Iterable[Route], used: Iterable[IPv4Network], interface: str
) -> list[IPv4Network]:
    """Return the ranges in `used` that overlap a route through one of Skep's interfaces."""
    own = [route.destination for route in routes if route.interface == interface]
    return [network for network in used if any(map(network.overlaps, own))]


def name_servers(text: str) -> Iterator[IPv4Network]:
    """Yield the IPv4 name servers listed in a resolv.conf file."""
    for line in text.splitlines():
        match line.split():
            case ["nameserver", address, *_]:
                with contextlib.suppress(ValueError):
                    yield IPv4Network(address)


def _read_name_servers() -> Iterator[IPv4Network]:
    for path in RESOLVERS:
        with contextlib.suppress(OSError):
            yield from name_servers(path.read_text(errors="replace"))


def _read_container_networks() -> Iterator[tuple[IPv4Network, str]]:
    if os.path.exists(PODMAN):
        yield PODMAN_DEFAULT_NETWORK, f"default Podman network ({PODMAN_DEFAULT_NETWORK})"
    for directory in filter(os.path.isdir, NETWORK_DIRECTORIES):
        for path in Path(directory).glob("*"):
            with contextlib.suppress(OSError, ValueError):
                for text in _SUBNET.findall(path.read_text()):
                    yield IPv4Network(text, strict=False), f"container network {text} in {path}"


def _read_rules() -> Iterator[tuple[IPv4Network, str]]:
    """Yield the destinations that rules send to another table, which may have only a default."""
    for message in _request(_GET_RULE, _DUMP, _ROUTE.pack(socket.AF_INET, *[0] * 8)):
        _, prefix_length, _, _, table, _, _, action, flags = _ROUTE.unpack_from(message)
        is_diverted = action == _TO_TABLE and table != _MAIN_TABLE and not flags & _INVERTED
        if is_diverted and prefix_length >= SHORTEST_PREFIX:
            destination = _parse_attributes(message, _ROUTE.size)[_DESTINATION]
            network = IPv4Network((destination, prefix_length), strict=False)
            yield network, f"routing rule for {network}"


def _read_interface_networks() -> Iterator[tuple[IPv4Network, str]]:
    """Yield the subnets of all addresses. An interface that is down has no route to its subnet."""
    for message in _request(_GET_ADDRESS, _DUMP, _ADDRESS.pack(socket.AF_INET, 0, 0, 0, 0)):
        _, prefix_length, _, _, index = _ADDRESS.unpack_from(message)
        with contextlib.suppress(KeyError, OSError):  # a deleted interface
            name = socket.if_indextoname(index)
            address = _parse_attributes(message, _ADDRESS.size)[_DESTINATION]
            if name not in SKEP_INTERFACES and prefix_length >= SHORTEST_PREFIX:
                network = IPv4Network((address, prefix_length), strict=False)
                yield network, f"network {network} on {name}"


def _query(flags: int, body: bytes) -> list[Route]:
    return list(filter(None, map(_parse_route, _request(_GET_ROUTE, flags, body))))


def _request(kind: int, flags: int, body: bytes) -> list[bytes]:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as netlink:
        netlink.settimeout(_TIMEOUT_S)
        netlink.send(_HEADER.pack(_HEADER.size + len(body), kind, _REQUEST | flags, 1, 0) + body)
        return list(itertools.islice(_receive(netlink), ROUTES_LIMIT if flags else 1))


def _receive(netlink: socket.socket) -> Iterator[bytes]:
    """Yield the messages of a response, until it ends or reports an error."""
    while True:
        data, offset = netlink.recv(1 << 16), 0
        while offset < len(data):
            length, kind, *_ = _HEADER.unpack_from(data, offset)
            if kind <= _LAST_CONTROL_MESSAGE:
                return
            yield data[offset + _HEADER.size : offset + length]
            offset += (length + 3) & ~3


def _parse_attributes(message: bytes, offset: int) -> dict[int, bytes]:
    values = {}
    while offset < len(message):
        length, number = _ATTRIBUTE.unpack_from(message, offset)
        values[number] = message[offset + _ATTRIBUTE.size : offset + length]
        offset += (length + 3) & ~3
    return values


def _parse_route(message: bytes) -> Route | None:
    _, prefix_length, *_, kind, _ = _ROUTE.unpack_from(message)
    if kind not in (_UNICAST, _LOCAL):
        return None
    values = _parse_attributes(message, _ROUTE.size)
    interface = ""
    with contextlib.suppress(KeyError, OSError):  # a multipath route, or a deleted interface
        interface = socket.if_indextoname(int.from_bytes(values[_INTERFACE], sys.byteorder))
    return Route(
        IPv4Network((values.get(_DESTINATION, bytes(4)), prefix_length)),
        interface,
        socket.inet_ntoa(values[_GATEWAY]) if _GATEWAY in values else "",
        is_local=kind == _LOCAL,
    )
