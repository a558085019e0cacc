"""Chooses the addresses for a built-in probe from the sockets that listen on its port.

A probe needs no configured address, and cannot be pointed at anything but the task's own sockets.
"""

from __future__ import annotations

import ipaddress
import itertools
import struct
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

# Servers listen on one or two addresses. Each address costs a socket.
ADDRESSES_LIMIT = 4
# The address of the node's DNS server in the network namespace of each task.
TASK_DNS = "127.0.0.11"

# The fields that are needed from struct nlmsghdr, inet_diag_req_v2 and inet_diag_msg.
_HEADER = struct.Struct("=IHH8x")
_REQUEST = struct.Struct("=BB2xI2s46x")
_SOCKET = struct.Struct("=B3x2s2x16s44xI")
_ATTRIBUTE = struct.Struct("=HH")
_INET_DIAG_SKV6ONLY = 11
_NLMSG_ERROR, _NLMSG_DONE, _SOCK_DIAG_BY_FAMILY = 2, 3, 20
_DUMP_REQUEST = 0x301
_AF_INET, _IPPROTO_TCP, _TCP_LISTEN = 2, 6, 10
_ANY_V4, _ANY_V6 = "0.0.0.0", "::"
# A socket on "::" usually accepts IPv4 too, and many containers have no IPv6 loopback address.
_LOOPBACK = {_ANY_V4: ("127.0.0.1",), _ANY_V6: ("127.0.0.1", "::1")}


class Listener(NamedTuple):
    """A listening TCP socket."""

    address: str
    inode: int
    port: int = 0
    is_ipv6_only: bool = False


def encode_query(family: int, port: int) -> bytes:
    """Return a netlink request for the TCP listeners of an address family; see sock_diag(7)."""
    request = _REQUEST.pack(family, _IPPROTO_TCP, 1 << _TCP_LISTEN, port.to_bytes(2, "big"))
    size = _HEADER.size + len(request)
    return _HEADER.pack(size, _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST) + request


def decode_listeners(datagram: bytes, port: int) -> tuple[list[Listener], bool]:
    """Return the listeners on a port in one part of a response, and whether it is the last part.

    Port 0 selects all ports. Raises OSError if the kernel reports an error.
    """
    listeners: list[Listener] = []
    offset = 0
    while offset < len(datagram):
        size, kind, _ = _HEADER.unpack_from(datagram, offset)
        if kind in (_NLMSG_ERROR, _NLMSG_DONE):
            if code := struct.unpack_from("=i", datagram, offset + _HEADER.size)[0]:
                raise OSError(-code, "cannot list sockets; the kernel needs the tcp_diag module")
            return listeners, True
        family, own_port, raw, inode = _SOCKET.unpack_from(datagram, offset + _HEADER.size)
        address = ipaddress.ip_address(raw[:4] if family == _AF_INET else raw)
        if port in (0, number := int.from_bytes(own_port, "big")):
            host = str(getattr(address, "ipv4_mapped", None) or address)
            attributes = datagram[offset + _HEADER.size + _SOCKET.size : offset + size]
            listeners.append(Listener(host, inode, number, _is_ipv6_only(attributes)))
        offset += size + -size % 4
    return listeners, False


def parse_listeners(lines: Iterable[str]) -> list[Listener]:
    """Return the listeners in /proc/PID/net/tcp or tcp6, which list them before all connections.

    These files do not show whether a socket is for IPv6 only.
    """
    listeners = []
    for line in itertools.islice(lines, 1, None):
        fields = line.split()
        if int(fields[3], 16) != _TCP_LISTEN:
            break
        words, _, port = fields[1].partition(":")
        numbers = [int(words[start : start + 8], 16) for start in range(0, len(words), 8)]
        address = ipaddress.ip_address(struct.pack(f"={len(numbers)}I", *numbers))
        host = str(getattr(address, "ipv4_mapped", None) or address)
        listeners.append(Listener(host, int(fields[9]), int(port, 16)))
    return listeners


def _is_ipv6_only(attributes: bytes) -> bool:
    offset = 0
    while offset + _ATTRIBUTE.size < len(attributes):
        size, kind = _ATTRIBUTE.unpack_from(attributes, offset)
        if kind == _INET_DIAG_SKV6ONLY:
            return bool(attributes[offset + _ATTRIBUTE.size])
        offset += max(size + -size % 4, _ATTRIBUTE.size)
    return False


def is_reachable(listener: Listener, task_address: str | None) -> bool:
    """Return whether a task's listener accepts its clients, which the data planes connect by IPv4.

    `task_address` is None in a dedicated namespace, and "" if clients do not use a data plane.
    """
    if task_address == "" or listener.address in (_ANY_V4, task_address):
        return True
    if ":" in listener.address:
        return listener.address == _ANY_V6 and not listener.is_ipv6_only
    return task_address is None and not listener.address.startswith("127.")


def is_task_address(address: str) -> bool:
    """Return whether an address may be dedicated to a task of the relay data plane."""
    return address.startswith("127.") and not address.startswith("127.0.0.")


def choose_addresses(listeners: Sequence[Listener], owned: Collection[int]) -> list[str]:
    """Return the addresses at which only sockets with the `owned` inodes accept connections.

    Loopback addresses come first.
    """
    candidates = dict.fromkeys(
        address
        for listener in listeners
        if listener.inode in owned
        for address in _LOOPBACK.get(listener.address, (listener.address,))
    )
    ordered = sorted(candidates, key=lambda address: not ipaddress.ip_address(address).is_loopback)
    return [
        address
        for address in ordered[:ADDRESSES_LIMIT]
        if all(listener.inode in owned for listener in _find_acceptors(listeners, address))
    ]


def _find_acceptors(listeners: Sequence[Listener], address: str) -> list[Listener]:
    """Return the listeners that may accept a connection to an address."""
    wildcard = _ANY_V6 if ":" in address else _ANY_V4
    same_family = [listener for listener in listeners if listener.address in (address, wildcard)]
    return same_family or [listener for listener in listeners if listener.address == _ANY_V6]
