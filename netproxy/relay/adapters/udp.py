"""Non-blocking UDP socket operations."""

from __future__ import annotations

import errno
import socket
import struct
from typing import Any, NamedTuple

from skep.domain.address import Address

# A Python socket address: (host, port), plus the flow info and scope ID for IPv6.
SockAddr = tuple[Any, ...]
Ancillary = tuple[tuple[int, int, bytes], ...]

# Errors from ICMP or the routing table that mean the destination is unreachable.
UNREACHABLE_ERRORS = frozenset(
    (errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.EPERM)
)
# Linux constants that Python does not define.
_IP_PKTINFO = 8
_IPV6_RECVPKTINFO, _IPV6_PKTINFO = 49, 50
_INFO4, _INFO6 = struct.Struct("=i4s4s"), struct.Struct("=16si")
_ANCILLARY_BYTES = 128


class Client(NamedTuple):
    """The sender of a datagram.

    `reply_ancillary` is the control data that sets a response's source to the datagram's
    destination address. It is empty if the socket is bound to a single address.
    """

    address: SockAddr
    reply_ancillary: Ancillary


class ListenerSocket:
    """A bound UDP socket that replies from each datagram's original destination address."""

    def __init__(self, bound: socket.socket) -> None:
        bound.setblocking(False)
        self.socket = bound
        # A wildcard socket would respond from the route's preferred source address, which clients
        # reject. Have the kernel report each datagram's destination instead.
        self._is_wildcard = bound.getsockname()[0] in ("0.0.0.0", "::")
        if self._is_wildcard:
            if bound.family == socket.AF_INET6:
                bound.setsockopt(socket.IPPROTO_IPV6, _IPV6_RECVPKTINFO, 1)
            else:
                bound.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)

    def fileno(self) -> int:
        """Return the socket's file descriptor, or -1 if it is closed."""
        return self.socket.fileno()

    def receive_into(self, buffer: memoryview) -> tuple[int, Client]:
        """Receive a datagram into `buffer`, and return its size and sender.

        Raises:
            BlockingIOError: No datagram is available.
            OSError: The socket reported an error.
        """
        if not self._is_wildcard:
            count, address = self.socket.recvfrom_into(buffer)
            return count, Client(address, ())
        count, ancillary, _, address = self.socket.recvmsg_into((buffer,), _ANCILLARY_BYTES)
        return count, Client(address, _reply_ancillary(ancillary))

    def send(self, payload: memoryview, client: Client) -> None:
        """Send a datagram to a client. Raises OSError on failure."""
        if client.reply_ancillary:
            self.socket.sendmsg((payload,), client.reply_ancillary, 0, client.address)
        else:
            self.socket.sendto(payload, client.address)

    def close(self) -> None:
        """Close the socket. Idempotent."""
        self.socket.close()


def connect(address: Address, source: str) -> socket.socket:
    """Return a UDP socket connected to a task, so that it reports ICMP errors.

    The socket is bound to `source`, or to an address that the kernel chooses if `source` is empty.

    Raises:
        OSError: The socket could not be created, bound or connected.
    """
    connected = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    try:
        connected.setblocking(False)
        if source:
            connected.bind((source, 0))
        connected.connect(address)
    except BaseException:
        connected.close()
        raise
    return connected


def _reply_ancillary(ancillary: list[tuple[int, int, bytes]]) -> Ancillary:
    for level, kind, data in ancillary:
        if (level, kind) == (socket.IPPROTO_IP, _IP_PKTINFO):
            _, _, local = _INFO4.unpack_from(data)
            return ((level, kind, _INFO4.pack(0, local, bytes(4))),)
        if (level, kind) == (socket.IPPROTO_IPV6, _IPV6_PKTINFO):
            local, interface = _INFO6.unpack_from(data)
            # Only link-local addresses need an interface index.
            is_link_local = local[0] == 0xFE and local[1] & 0xC0 == 0x80
            return ((level, kind, _INFO6.pack(local, interface if is_link_local else 0)),)
    return ()
