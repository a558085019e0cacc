"""Finds the sockets that are listening on a port in the current network namespace."""

from __future__ import annotations

import ipaddress
import sys
from collections.abc import Iterator
from dataclasses import dataclass

# The kernel lists listening sockets before connections, of which there may be a million.
_TABLES = {"tcp": ("tcp", "tcp6"), "udp": ("udp", "udp6")}
# TCP_LISTEN, and TCP_CLOSE, which is the state of an unconnected UDP socket. Sockets in other
# states are clients on ephemeral ports.
_STATES = {"tcp": "0A", "udp": "07"}


@dataclass(frozen=True, slots=True)
class PortHolder:
    """A socket's local address, and the user that owns it."""

    host: str
    uid: int


def port_holders(
    port: int, protocol: str, directory: str = "/proc/thread-self/net"
) -> list[PortHolder]:
    """Return the sockets listening on `port` at any address.

    Raises:
        OSError: The socket tables cannot be read.
    """
    holders: list[PortHolder] = []
    for table in _TABLES[protocol]:
        try:
            with open(f"{directory}/{table}") as lines:
                next(lines)
                holders += _read(lines, port, protocol)
        except FileNotFoundError:
            continue  # IPv6 is not enabled in this kernel.
    return holders


def _read(lines: Iterator[str], port: int, protocol: str) -> Iterator[PortHolder]:
    for line in lines:
        _, local, _, state, _, _, _, uid, *_ = line.split()
        if protocol == "tcp" and state != _STATES[protocol]:
            return
        host, _, number = local.partition(":")
        if int(number, 16) == port and state == _STATES[protocol]:
            yield PortHolder(_host(host), int(uid))


def _host(text: str) -> str:
    """Decode an address that the kernel prints as 32-bit words in host byte order."""
    numbers = (text[offset : offset + 8] for offset in range(0, len(text), 8))
    packed = b"".join(int(number, 16).to_bytes(4, sys.byteorder) for number in numbers)
    address = ipaddress.ip_address(packed)
    return str(getattr(address, "ipv4_mapped", None) or address)
