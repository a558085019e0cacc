"""Chooses the addresses for a built-in probe from the sockets that listen on its port.

A probe needs no configured address, and cannot be pointed at anything but the task's own sockets.
"""

from __future__ import annotations

import ipaddress
import struct
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

# Servers listen on one or two addresses. Each address costs a socket.
ADDRESSES_LIMIT = 4
# The address of the node's DNS server in the network namespace of each task.
TASK_DNS = "127.0.0.11"

_LISTEN = "0A"
_ANY_V4, _ANY_V6 = "0.0.0.0", "::"
# A socket on "::" usually accepts IPv4 too, and many containers have no IPv6 loopback address.
_LOOPBACK = {_ANY_V4: ("127.0.0.1",), _ANY_V6: ("127.0.0.1", "::1")}


class Listener(NamedTuple):
    """A listening TCP socket."""

    address: str
    inode: int


def parse_listeners(table: Iterable[str], port: int) -> Iterator[Listener]:
    """Yield the listeners on a port from /proc/net/tcp or /proc/net/tcp6; see proc_net(5)."""
    rows, suffix = iter(table), f":{port:04X}"
    next(rows, None)
    for row in rows:
        fields = row.split()
        if fields[3] != _LISTEN:
            return  # The kernel lists all listeners before any connection.
        if fields[1].endswith(suffix):
            yield Listener(_parse_address(fields[1].removesuffix(suffix)), int(fields[9]))


def _parse_address(text: str) -> str:
    words = [int(text[start : start + 8], 16) for start in range(0, len(text), 8)]
    address = ipaddress.ip_address(struct.pack(f"={len(words)}I", *words))
    return str(getattr(address, "ipv4_mapped", None) or address)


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
