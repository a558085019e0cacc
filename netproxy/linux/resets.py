"""Resets TCP connections in the calling thread's namespace when their peer is unreachable.

The kernel would otherwise retransmit for about 15 minutes, or wait forever if there is nothing to
send. Destroying a socket (SOCK_DESTROY in sock_diag(7)) gives the application an immediate error.

An unreachable peer does not notice and keeps its half of the connection. Once it is reachable
again, `challenge` sends it a packet that does not match the connection. The peer responds with a
challenge ACK (RFC 5961, section 4), and the local kernel, which no longer knows the connection,
replies with an RST that has the exact sequence number. This also works for clients of a published
port.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import struct
from collections.abc import Callable, Iterable
from typing import NamedTuple

from skep.netproxy.linux.connections import (
    CLOSE_WAIT,
    ESTABLISHED,
    FIN_WAIT_1,
    HEAD_BYTES,
    INET_DIAG_INFO,
    IPV4,
    NETLINK_SOCK_DIAG,
    TCPDIAG_GETSOCK,
    parse_connection,
)
from skep.netproxy.linux.netlink import HEADER_BYTES, Netlink, attributes, message

SOCK_DESTROY, INET_DIAG_MARK = 21, 15
SYN_SENT, FIN_WAIT_2 = 2, 5
# States in which an application may be blocked on the peer.
_STATES = sum(1 << s for s in (ESTABLISHED, SYN_SENT, FIN_WAIT_1, FIN_WAIT_2, CLOSE_WAIT))
# struct inet_diag_req, and the start of inet_diag_req_v2, which is followed by the socket ID copied
# from the response.
_LIST, _DESTROY = struct.Struct("=3xB48xI4x"), struct.Struct("=BBxxI")
_ID, _PORTS = slice(4, 52), struct.Struct("!4xHH")
_SOURCE, _DESTINATION = slice(8, 24), slice(24, 40)
_UNDELIVERED = slice(60, 64)
_MAPPED = b"\0" * 10 + b"\xff\xff"

_IP = struct.Struct("!BBHHHBBH4s4s")
_TCP = struct.Struct("!HHIIBBHHH")
_PSEUDO = struct.Struct("!4s4sBBH")
_SYN_ACK = 0x12


class ConnectionTuple(NamedTuple):
    """The local and remote address and port of an IPv4 connection, and its packet mark."""

    host: str
    port: int
    peer_host: str
    peer_port: int
    mark: int = 0

    def reverse(self) -> ConnectionTuple:
        """Return the connection as the peer sees it."""
        return ConnectionTuple(self.peer_host, self.peer_port, self.host, self.port)


def list_waiting() -> list[ConnectionTuple]:
    """Return the connections in this namespace that depend on their peer. Raises OSError.

    A connection that the peer has closed does not, unless it still has data to deliver.
    """
    waiting = []
    with Netlink(NETLINK_SOCK_DIAG) as netlink:
        for response in netlink.dump(message(TCPDIAG_GETSOCK, 0, _LIST.pack(0, _STATES))):
            body = response[HEADER_BYTES:]
            is_finished = body[1] == CLOSE_WAIT and not any(body[_UNDELIVERED])
            if not is_finished and (ends := _ends(body, b"")) is not None:
                waiting.append(ends)
    return waiting


def destroy(is_lost: Callable[[ConnectionTuple], bool], silent_ms: int) -> list[ConnectionTuple]:
    """Destroy the connections in this namespace that match `is_lost`, and return them.

    Connections that received anything within the last `silent_ms` are skipped.

    Raises:
        OSError: The request failed; EOPNOTSUPP means the kernel cannot destroy sockets.
    """
    destroyed: list[ConnectionTuple] = []
    requests = []
    with Netlink(NETLINK_SOCK_DIAG) as netlink:
        request = _LIST.pack(1 << (INET_DIAG_INFO - 1), _STATES)
        for response in netlink.dump(message(TCPDIAG_GETSOCK, 0, request)):
            body = response[HEADER_BYTES:]
            attrs = dict(attributes(body[HEAD_BYTES:]))
            ends = _ends(body, attrs.get(INET_DIAG_MARK, b""))
            if ends is None or not is_lost(ends):
                continue
            times = parse_connection(body, attrs[INET_DIAG_INFO])
            if min(times.received_ms, times.acknowledged_ms) >= silent_ms:
                destroyed.append(ends)
                fields = _DESTROY.pack(body[0], socket.IPPROTO_TCP, _STATES) + body[_ID]
                requests.append(message(SOCK_DESTROY, 0, fields))
        # Some connections may have closed in the meantime.
        netlink.execute(requests, ignore=(errno.ENOENT,))
    return destroyed


def _ends(body: bytes, mark: bytes) -> ConnectionTuple | None:
    """Parse the connection tuple in a sock_diag(7) response, or return None for IPv6."""
    hosts = []
    for address in (body[_SOURCE], body[_DESTINATION]):
        if body[0] != IPV4 and not address.startswith(_MAPPED):
            return None
        at = 0 if body[0] == IPV4 else len(_MAPPED)
        hosts.append(socket.inet_ntoa(address[at : at + 4]))
    port, peer_port = _PORTS.unpack_from(body)
    return ConnectionTuple(
        hosts[0], port, hosts[1], peer_port, struct.unpack("=I", mark)[0] if mark else 0
    )


def challenge(connections: Iterable[ConnectionTuple]) -> None:
    """Provoke a challenge ACK from each peer that still has its connection open.

    The local kernel replies with an RST, which closes the peer's half of the connection.

    Raises:
        OSError: Raw sockets are not permitted in this namespace.
    """
    raw = socket.socket(socket.AF_INET, socket.SOCK_RAW | socket.SOCK_CLOEXEC, socket.IPPROTO_RAW)
    with raw:
        for ends in connections:
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, ends.mark)
            with contextlib.suppress(OSError):  # There may be no route to the peer.
                raw.sendto(packet(ends), (ends.peer_host, 0))


def packet(ends: ConnectionTuple) -> bytes:
    """Build a SYN-ACK packet that does not match the open connection.

    Stateful firewalls let a SYN-ACK through, unlike other unexpected packets.
    """
    source, target = socket.inet_aton(ends.host), socket.inet_aton(ends.peer_host)
    fields = (ends.port, ends.peer_port, 0, 0, _TCP.size // 4 << 4, _SYN_ACK, 0)
    pseudo = _PSEUDO.pack(source, target, 0, socket.IPPROTO_TCP, _TCP.size)
    segment = _TCP.pack(*fields, _checksum(pseudo + _TCP.pack(*fields, 0, 0)), 0)
    # The kernel fills in the length, ID and checksum.
    return _IP.pack(0x45, 0, 0, 0, 0, 64, socket.IPPROTO_TCP, 0, source, target) + segment


def _checksum(data: bytes) -> int:
    total = sum(struct.unpack(f"!{len(data) // 2}H", data))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF
