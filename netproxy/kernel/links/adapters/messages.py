"""Encodes rtnetlink requests and decodes the responses.

The message formats follow the kernel headers (linux/if_link.h and others). pyroute2 took eight
times as long to parse the responses.
"""

from __future__ import annotations

import socket
import struct
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from skep.netproxy.kernel.links.core.names import address_of, mac_of
from skep.netproxy.kernel.links.core.observed import LinkRecord, Records
from skep.netproxy.kernel.links.core.overlays import Vxlan
from skep.netproxy.linux import netns
from skep.netproxy.linux.netlink import (
    HEADER_BYTES,
    Message,
    Netlink,
    attribute,
    attributes,
    message,
)

NEW_LINK, DEL_LINK, GET_LINK, SET_LINK = 16, 17, 18, 19
NEW_ADDRESS, DEL_ADDRESS, GET_ADDRESS = 20, 21, 22
NEW_ROUTE = 24
NEW_NEIGHBOR, DEL_NEIGHBOR, GET_NEIGHBOR = 28, 29, 30
GET_NAMESPACE_NUMBER = 90

REPLACE, EXCL, CREATE = 0x100, 0x200, 0x400
NESTED = 0x8000
UP = 1  # IFF_UP
STATIC, REACHABLE, PERMANENT = 0x40, 0x02, 0x80  # on a bridge, NUD_NOARP means static
OF_DEVICE, OF_BRIDGE = 0x02, 0x04  # NTF_SELF, NTF_MASTER
# A link group reserved for interfaces that this process is about to delete.
_DELETE_GROUP = 0x534B
# In a link response, the index follows the 16-byte header, the family, padding and the type (see
# rtnetlink(7)).
_INDEX, _INDEX_OFFSET = struct.Struct("=i"), 20
SKIP_STATISTICS = 1 << 3  # RTEXT_FILTER_SKIP_STATS

# The fixed header fields of each message type.
_LINK_FIELDS = struct.Struct("=BxHiII")  # family, type, index, flags, change mask
_ADDRESS_FIELDS = struct.Struct("=BBBBI")  # family, prefix length, flags, scope, index
# Family, two prefix lengths, TOS, table, origin, scope, type, flags.
_ROUTE_FIELDS = struct.Struct("=8BI")
_NEIGHBOR_FIELDS = struct.Struct("=BxxxiHBB")  # family, index, state, flags, type
# Link attributes, including nested attributes.
_ADDRESS, _NAME, _MTU, _MASTER, _PROTINFO, _LINKINFO = 1, 3, 4, 10, 12, 18
_ALIAS, _GROUP, _NAMESPACE_FD, _EXT_MASK, _NAMESPACE = 20, 27, 28, 29, 37
_KIND, _DATA = 1, 2
_MULTICAST_SNOOPING = 23
_VXLAN_ID, _VXLAN_LOCAL, _VXLAN_LEARNING, _VXLAN_PROXY, _VXLAN_PORT = 1, 4, 7, 11, 15
_VETH_PEER = 1
_PORT_LEARNING, _PORT_FLOOD, _PORT_ISOLATED = 8, 9, 33
# Address, route and neighbor attributes.
_IF_ADDRESS, _IF_LOCAL = 1, 2
_ROUTE_DEVICE, _ROUTE_GATEWAY, _ROUTE_SOURCE = 4, 5, 7
_TO, _MAC = 1, 2
# Namespace attributes. In these responses, only the family (4 bytes) precedes the attributes.
_NUMBER, _BY_FD = 1, 3
_NUMBER_OFFSET, _SIGNED = HEADER_BYTES + 4, struct.Struct("=i")
_MAIN_TABLE, _BY_ADMINISTRATOR, _UNICAST = 254, 4, 1
_GLOBAL, _LINK = 0, 253
_ETHERNET = 1  # ARPHRD_ETHER


@dataclass(frozen=True, slots=True)
class Veth:
    """The desired state of a veth pair between a sandbox bridge and another namespace."""

    name: str
    """Name of the end on the bridge."""
    alias: str
    """Tag of the end on the bridge."""
    bridge: int
    """Interface index of the bridge."""
    mtu: int
    peer: str
    """Name of the end in the other namespace."""
    peer_alias: str
    """Tag of the peer."""
    address: str
    """IPv4 address of the peer."""
    prefix_length: int
    gateway: str = ""
    """Default gateway for the peer, or "" for none."""
    is_isolated: bool = False
    """Whether the bridge port is isolated. Isolated ports cannot reach each other."""
    subnets: tuple[str, ...] = ()
    """Additional subnets that are routed through the peer."""


# ------------------------------------------------------------------------------------- requests


def _text(number: int, value: str) -> bytes:
    return attribute(number, value.encode() + b"\0")


def _byte(number: int, value: int) -> bytes:
    return attribute(number, bytes((value,)))


def _number(number: int, value: int) -> bytes:
    return attribute(number, value.to_bytes(4, sys.byteorder))


def _ip(number: int, address: str) -> bytes:
    return attribute(number, socket.inet_pton(socket.AF_INET, address))


def _mac(address: str) -> bytes:
    """Return the neighbor attribute for the MAC derived from an address."""
    return attribute(_MAC, _packed(mac_of(address)))


def _packed(mac: str) -> bytes:
    return bytes.fromhex(mac.replace(":", ""))


def _of_kind(kind: str, data: bytes = b"") -> bytes:
    nested = attribute(_DATA, data) if data else b""
    return attribute(_LINKINFO, _text(_KIND, kind) + nested)


def _link(number: int, flags: int, index: int, *attributes: bytes, is_up: bool = False) -> Message:
    fields = _LINK_FIELDS.pack(0, 0, index, UP * is_up, UP * is_up)
    return message(number, flags, fields, b"".join(attributes))


def make_bridge(name: str, mtu: int, alias: str) -> list[Message]:
    """Build the requests that create a bridge and bring it up."""
    # With snooping disabled, the bridge sends no multicast queries to the networks.
    kind = _of_kind("bridge", _byte(_MULTICAST_SNOOPING, 0))
    attributes = (_text(_NAME, name), _number(_MTU, mtu), kind)
    return [_link(NEW_LINK, CREATE | EXCL, 0, *attributes, is_up=True), set_alias(name, alias)]


def make_vxlan(name: str, vxlan: Vxlan, namespace_fd: int) -> list[Message]:
    """Build the request that creates a VXLAN device in the given namespace.

    The device's UDP socket stays in the namespace where the request is sent.
    """
    data = (
        _number(_VXLAN_ID, vxlan.vni),
        _ip(_VXLAN_LOCAL, vxlan.local),
        attribute(_VXLAN_PORT, vxlan.port.to_bytes(2, "big")),
        _byte(_VXLAN_LEARNING, 0),
        # The device answers ARP requests for known peers, so they never leave the node.
        _byte(_VXLAN_PROXY, 1),
    )
    attributes = (
        _text(_NAME, name),
        _number(_MTU, vxlan.mtu),
        _number(_NAMESPACE_FD, namespace_fd),
        _of_kind("vxlan", b"".join(data)),
    )
    return [_link(NEW_LINK, CREATE | EXCL, 0, *attributes)]


def make_wireguard(name: str, namespace_fd: int | None = None) -> Message:
    """Build the request that creates a WireGuard device in the given namespace.

    The device's UDP socket stays in the namespace where the request is sent.
    """
    namespace = _number(_NAMESPACE_FD, namespace_fd) if namespace_fd is not None else b""
    return _link(NEW_LINK, CREATE | EXCL, 0, _text(_NAME, name), _of_kind("wireguard"), namespace)


def move_link(index: int, namespace_fd: int) -> Message:
    """Build the request that moves an interface to another namespace, where it will be down."""
    return _link(NEW_LINK, 0, index, _number(_NAMESPACE_FD, namespace_fd))


def make_veth(veth: Veth, namespace_fd: int) -> list[Message]:
    """Build the requests that create a veth pair with its peer in another namespace.

    The local end is attached to the bridge, tagged and brought up. The peer cannot be brought up
    until it exists.
    """
    peer = (
        _LINK_FIELDS.pack(0, 0, 0, 0, 0),
        _text(_NAME, veth.peer),
        _number(_MTU, veth.mtu),
        attribute(_ADDRESS, _packed(mac_of(veth.address))),
        _number(_NAMESPACE_FD, namespace_fd),
    )
    attributes = (
        _text(_NAME, veth.name),
        _number(_MTU, veth.mtu),
        _number(_MASTER, veth.bridge),
        _of_kind("veth", attribute(_VETH_PEER, b"".join(peer))),
    )
    create = _link(NEW_LINK, CREATE | EXCL, 0, *attributes, is_up=True)
    return [create, set_alias(veth.name, veth.alias)]


def set_alias(name: str, alias: str) -> Message:
    """Build the request that tags an interface."""
    return _link(NEW_LINK, 0, 0, _text(_NAME, name), _text(_ALIAS, alias))


def set_up(index: int, *, mtu: int = 0, master: int = 0, alias: str = "") -> Message:
    """Build the request that brings an interface up and optionally sets its MTU, bridge and tag."""
    attributes = []
    if alias:
        attributes.append(_text(_ALIAS, alias))
    if mtu:
        attributes.append(_number(_MTU, mtu))
    if master:
        attributes.append(_number(_MASTER, master))
    return _link(NEW_LINK, 0, index, *attributes, is_up=True)


def set_port(index: int, *, is_isolated: bool = False) -> Message:
    """Build the request that disables learning and unicast flooding on a bridge port."""
    data = _byte(_PORT_LEARNING, 0) + _byte(_PORT_FLOOD, 0) + _byte(_PORT_ISOLATED, is_isolated)
    fields = _LINK_FIELDS.pack(socket.AF_BRIDGE, 0, index, 0, 0)
    return message(SET_LINK, 0, fields, attribute(_PROTINFO | NESTED, data))


def drop_link(index: int) -> Message:
    """Build the request that deletes an interface. Deleting a veth also deletes its peer."""
    return _link(DEL_LINK, 0, index)


def drop_links(indexes: Sequence[int]) -> list[Message]:
    """Build the requests that delete several interfaces in a namespace owned by Skep.

    The interfaces are deleted as a group, so the kernel's slow synchronization happens only once.
    """
    if not indexes:
        return []
    group = _number(_GROUP, _DELETE_GROUP)
    return [*(_link(NEW_LINK, 0, index, group) for index in indexes), _link(DEL_LINK, 0, 0, group)]


def set_address(index: int, address: str) -> Message:
    """Build the request that adds or replaces an address, such as "10.0.1.1/24"."""
    host, _, length = address.partition("/")
    fields = _ADDRESS_FIELDS.pack(socket.AF_INET, int(length), 0, 0, index)
    attributes = _ip(_IF_LOCAL, host) + _ip(_IF_ADDRESS, host)
    return message(NEW_ADDRESS, CREATE | REPLACE, fields, attributes)


def drop_address(index: int, address: str) -> Message:
    """Build the request that removes an address from an interface."""
    host, _, length = address.partition("/")
    fields = _ADDRESS_FIELDS.pack(socket.AF_INET, int(length), 0, 0, index)
    return message(DEL_ADDRESS, 0, fields, _ip(_IF_LOCAL, host))


def default_route(index: int, gateway: str) -> Message:
    """Build the request that sets the default route."""
    return _route(index, 0, _GLOBAL, _ip(_ROUTE_GATEWAY, gateway))


def subnet_route(index: int, subnet: str, source: str, *, replace: bool = True) -> Message:
    """Build the request that adds an on-link route. `source` is the interface's address.

    Without `replace`, the request fails with EEXIST if the subnet already has a route.
    """
    network, _, length = subnet.partition("/")
    attributes = _ip(_TO, network) + _ip(_ROUTE_SOURCE, source)
    return _route(index, int(length), _LINK, attributes, REPLACE if replace else EXCL)


def _route(index: int, length: int, scope: int, attributes: bytes, flag: int = REPLACE) -> Message:
    settings = (_MAIN_TABLE, _BY_ADMINISTRATOR, scope, _UNICAST)
    fields = _ROUTE_FIELDS.pack(socket.AF_INET, length, 0, 0, *settings, 0)
    return message(NEW_ROUTE, CREATE | flag, fields, attributes + _number(_ROUTE_DEVICE, index))


def set_peer(index: int, address: str, vtep: str) -> list[Message]:
    """Build the requests that forward an address on a VXLAN device to the node at `vtep`."""
    state, flags = STATIC | REACHABLE, OF_BRIDGE | OF_DEVICE
    on_bridge = _NEIGHBOR_FIELDS.pack(socket.AF_BRIDGE, index, state, flags, 0)
    # The device uses the neighbor entry to answer ARP requests for the address.
    neighbor = _NEIGHBOR_FIELDS.pack(socket.AF_INET, index, PERMANENT, 0, 0)
    return [
        message(NEW_NEIGHBOR, CREATE | REPLACE, on_bridge, _mac(address) + _ip(_TO, vtep)),
        message(NEW_NEIGHBOR, CREATE | REPLACE, neighbor, _ip(_TO, address) + _mac(address)),
    ]


def drop_peer(index: int, address: str) -> list[Message]:
    """Build the requests that delete a peer's three entries. Each may fail with ENOENT."""
    return [
        message(DEL_NEIGHBOR, 0, _NEIGHBOR_FIELDS.pack(family, index, 0, flags, 0), target)
        for family, flags, target in (
            (socket.AF_INET, 0, _ip(_TO, address)),
            (socket.AF_BRIDGE, OF_BRIDGE, _mac(address)),
            (socket.AF_BRIDGE, OF_DEVICE, _mac(address)),
        )
    ]


def configure_port(index: int, address: str, *, is_isolated: bool = False) -> list[Message]:
    """Build the requests that restrict a bridge port to broadcast and its own unicast traffic.

    Isolated ports cannot reach each other.
    """
    # The FDB entry is added last, so its presence shows that the port is fully configured.
    fields = _NEIGHBOR_FIELDS.pack(socket.AF_BRIDGE, index, STATIC, OF_BRIDGE, 0)
    entry = message(NEW_NEIGHBOR, CREATE | REPLACE, fields, _mac(address))
    return [set_port(index, is_isolated=is_isolated), entry]


# ------------------------------------------------------------------------------------ responses


def link_named(netlink: Netlink, name: str) -> LinkRecord | None:
    """Return the interface with the given name, or None if it does not exist."""
    response = netlink.get(_get_link(name))
    return None if response is None else _link_record(response)


def index_named(netlink: Netlink, name: str) -> int:
    """Return the index of an interface, or 0 if it does not exist.

    This is much faster than `link_named`.
    """
    response = netlink.get(_get_link(name))
    return 0 if response is None else int(_INDEX.unpack_from(response, _INDEX_OFFSET)[0])


def _get_link(name: str) -> Message:
    return _link(GET_LINK, 0, 0, _text(_NAME, name), _number(_EXT_MASK, SKIP_STATISTICS))


def namespace_id(netlink: Netlink, namespace: Path) -> int | None:
    """Return the ID (nsid) of a peer namespace, or None if none is assigned yet.

    Raises OSError on failure.
    """
    with netns.open_namespace(namespace) as fd:
        response = netlink.get(
            message(GET_NAMESPACE_NUMBER, 0, bytes(4), _number(_BY_FD, fd)),
        )
    for number, value in attributes(response[_NUMBER_OFFSET:] if response else b""):
        if number == _NUMBER and _SIGNED.unpack(value)[0] >= 0:
            return int(_SIGNED.unpack(value)[0])
    return None


def links(netlink: Netlink) -> tuple[LinkRecord, ...]:
    """Return all interfaces."""
    request = _link(GET_LINK, 0, 0, _number(_EXT_MASK, SKIP_STATISTICS))
    return tuple(map(_link_record, netlink.dump(request)))


def addresses(netlink: Netlink) -> set[tuple[int, str]]:
    """Return all IPv4 addresses as pairs of interface index and address, such as "10.0.1.1/24"."""
    pairs = set()
    for response in netlink.dump(
        message(GET_ADDRESS, 0, _ADDRESS_FIELDS.pack(socket.AF_INET, *[0] * 4))
    ):
        (_, prefix_length, _, _, index), attrs = _read(response, _ADDRESS_FIELDS)
        pairs.add((index, f"{_ip_in(attrs[_IF_LOCAL])}/{prefix_length}"))
    return pairs


def records(netlink: Netlink) -> Records:
    """Return the links, FDB entries and neighbor entries in the namespace."""
    entries, vteps = set(), {}
    for index, vtep, mac in _neighbors(netlink, socket.AF_BRIDGE, STATIC):
        address = address_of(mac)
        if address and vtep:
            vteps[index, address] = vtep
        elif address:
            entries.add((index, address))
    neighbors = {
        (index, address)
        for index, address, mac in _neighbors(netlink, socket.AF_INET, PERMANENT)
        if mac == mac_of(address)
    }
    return Records(links(netlink), entries, vteps, neighbors)


def _neighbors(netlink: Netlink, family: int, state: int) -> Iterator[tuple[int, str, str]]:
    """Yield the interface index, address and MAC of each neighbor in one of the given states."""
    for response in netlink.dump(message(GET_NEIGHBOR, 0, _NEIGHBOR_FIELDS.pack(family, *[0] * 4))):
        (_, index, entry_state, _, _), attrs = _read(response, _NEIGHBOR_FIELDS)
        if entry_state & state:
            yield index, _ip_in(attrs.get(_TO, b"")), attrs.get(_MAC, b"").hex(":")


def _read(response: bytes, fields: struct.Struct) -> tuple[tuple[int, ...], dict[int, bytes]]:
    """Return the fixed header fields of a response, and its attributes by type."""
    attrs = dict(attributes(response[HEADER_BYTES + fields.size :]))
    return fields.unpack_from(response, HEADER_BYTES), attrs


def _link_record(response: bytes) -> LinkRecord:
    (_, hardware, index, flags, _), attrs = _read(response, _LINK_FIELDS)
    info = dict(attributes(attrs.get(_LINKINFO, b"")))
    kind = _text_in(info.get(_KIND, b""))
    vxlan = dict(attributes(info[_DATA])) if kind == "vxlan" else {}
    return LinkRecord(
        index,
        _text_in(attrs[_NAME]),
        kind,
        _text_in(attrs.get(_ALIAS, b"")),
        _number_in(attrs[_MTU]),
        _number_in(attrs.get(_MASTER, b"")),
        bool(flags & UP),
        _number_in(vxlan.get(_VXLAN_ID, b"")),
        _ip_in(vxlan.get(_VXLAN_LOCAL, b"")),
        int.from_bytes(vxlan.get(_VXLAN_PORT, b""), "big"),
        _SIGNED.unpack(attrs[_NAMESPACE])[0] if _NAMESPACE in attrs else None,
        hardware == _ETHERNET,
    )


def _text_in(value: bytes) -> str:
    return value.rstrip(b"\0").decode()


def _number_in(value: bytes) -> int:
    return int.from_bytes(value, sys.byteorder)


def _ip_in(value: bytes) -> str:
    """Decode an IPv4 or IPv6 address. Returns "" for an empty value."""
    return (
        socket.inet_ntop(socket.AF_INET if len(value) == 4 else socket.AF_INET6, value)
        if value
        else ""
    )
