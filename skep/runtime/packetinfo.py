"""Lets a socket that is bound to all addresses reply from the address that was dialed.

The kernel would otherwise select the source address by the route. On a machine with several
addresses, the sender's socket, firewall or NAT would then drop the reply.
"""

from __future__ import annotations

import socket
from typing import Any

Source = list[tuple[int, int, bytes]]
"""The control messages that make `sendmsg` send from a particular address."""

# From linux/in.h. Python exports it from 3.12.
_IP_PKTINFO = 8
_CONTROL_BYTES = socket.CMSG_SPACE(20)


def enable(sock: socket.socket) -> None:
    """Make the kernel report the destination address of each datagram. Raises OSError."""
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    else:
        sock.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)


def receive(sock: socket.socket, size_bytes: int) -> tuple[bytes, Source, Any]:
    """Return a datagram, the source for a reply, and the sender. Raises OSError.

    The source is empty without `enable`.
    """
    data, messages, _, sender = sock.recvmsg(size_bytes, _CONTROL_BYTES)
    # Clear the interface, because the route back may use another one.
    source = [
        (level, kind, bytes(4) + info[4:] if level == socket.IPPROTO_IP else info[:16] + bytes(4))
        for level, kind, info in messages
    ]
    return data, source, sender
