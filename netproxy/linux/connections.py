"""Detects a task's busy TCP connections using sock_diag(7), and measures connection times.

A connection is busy while the client is waiting for a response (the client sent data last), while
data is being transferred, and until a response has been delivered. A keep-alive connection between
requests is idle. sock_diag requires no privileges.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import logging
import socket
import struct
import time
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass

from skep.domain.messages.attach import CheckBusyResponse
from skep.netproxy.core.addressing import TASK_DNS
from skep.netproxy.linux.netlink import (
    HEADER_BYTES,
    Netlink,
    attribute,
    attributes,
    message,
)
from skep.netproxy.linux.netns import run_inside

log = logging.getLogger(__name__)

# The legacy request lists IPv4 and IPv6 sockets together. Each request scans the connections of all
# namespaces.
NETLINK_SOCK_DIAG, TCPDIAG_GETSOCK = 4, 18
INET_DIAG_REQ_BYTECODE, INET_DIAG_INFO = 1, 2
TABLES: dict[int, str] = {
    socket.AF_INET: "/proc/thread-self/net/tcp",
    socket.AF_INET6: "/proc/thread-self/net/tcp6",
}
# struct inet_diag_req: extensions and states.
_REQUEST = struct.Struct("=3xB48xI4x")
# A filter that matches the local address: jump offsets for a match and a mismatch (past the end),
# then family, prefix length, port (any) and address.
_FILTER = struct.Struct("=BBHBBxxi4s")
_LOCAL_ADDRESS = 7

# Data sent or received within this time indicates an ongoing transfer, such as a download.
RECENT_MS = 1000
# The kernel retransmits a SYN after 1, 3 and 7 s, which is too rare to tell loss from failure.
ATTEMPT_PERIOD_S = 0.5

# The kernel's address family and TCP state numbers.
IPV4 = 2
ESTABLISHED, FIN_WAIT_1, CLOSE_WAIT, LAST_ACK, LISTENING, CLOSING = 1, 4, 8, 9, 10, 11
# States in which the application has closed its end.
_CLOSED = (FIN_WAIT_1, LAST_ACK, CLOSING)
OPEN = (ESTABLISHED, CLOSE_WAIT, *_CLOSED)

# struct inet_diag_msg: family, state and local port, both addresses, the sizes of both queues, and
# the inode.
HEAD_BYTES = 72
_HEAD = struct.Struct("!BB2xH")
_REMOTE_PORT = slice(6, 8)
_SOURCE, _DESTINATION = slice(8, 24), slice(24, 40)
_QUEUES, _QUEUES_AT = struct.Struct("=II4xI"), 56
# struct tcp_info: ms since data was sent, received and acknowledged, and the bytes received.
_TCP_INFO = struct.Struct("=44xI4xII68xQ")
# The host is down or there is no route to it.
_UNREACHABLE_ERRORS = frozenset((errno.EHOSTUNREACH, errno.ENETUNREACH))
_MAPPED = b"\0" * 10 + b"\xff\xff"


@dataclass(frozen=True, slots=True, kw_only=True)
class Connection:
    """The state of one of a task's TCP sockets.

    The `_ms` fields are milliseconds since the event, accurate to a few milliseconds.
    """

    family: int
    state: int
    port: int
    host: str = ""
    """The local address, or "" if it is not an IPv4 address."""
    remote_host: str = ""
    """The remote address, or "" if it is not an IPv4 address."""
    remote_port: int = 0
    is_internal: bool
    """Whether both ends are in the same network namespace, provided it has non-loopback
    addresses.
    """
    inode: int
    unread_bytes: int
    """Bytes that the application has not read yet."""
    undelivered_bytes: int
    """Bytes that the client has not acknowledged yet."""
    received_bytes: int
    sent_ms: int
    received_ms: int
    acknowledged_ms: int


SelectClients = Callable[[Sequence[Connection]], Sequence[Connection]]
"""Selects the connections that count from those that may be busy. It may block."""


def except_from(hosts: Container[str], connections: Sequence[Connection]) -> list[Connection]:
    """Return the connections that do not come from one of `hosts`."""
    return [connection for connection in connections if connection.remote_host not in hosts]


def only_from(hosts: Container[str], connections: Sequence[Connection]) -> list[Connection]:
    """Return the connections that come from one of `hosts`."""
    return [connection for connection in connections if connection.remote_host in hosts]


@dataclass(frozen=True, slots=True, kw_only=True)
class BusyRules:
    """The exceptions to `has_work` for one task; see `skep.netproxy.core.peers.Callers`."""

    select: SelectClients = list
    routed_ports: Container[int] = ()
    select_routed: SelectClients = list
    """Selects a router's connections from those to `routed_ports`. They are always busy."""


def parse_connection(message: bytes, tcp_info: bytes) -> Connection:
    """Parse a sock_diag(7) response and its INET_DIAG_INFO attribute."""
    family, state, port = _HEAD.unpack_from(message)
    source, destination = message[_SOURCE], message[_DESTINATION]
    unread, undelivered, inode = _QUEUES.unpack_from(message, _QUEUES_AT)
    is_internal = source == destination or _is_loopback(family, destination)
    sent_ms, received_ms, acknowledged_ms, received = _TCP_INFO.unpack_from(tcp_info)
    return Connection(
        family=family,
        state=state,
        port=port,
        host=_ipv4_text(family, source),
        remote_host=_ipv4_text(family, destination),
        remote_port=int.from_bytes(message[_REMOTE_PORT], "big"),
        is_internal=is_internal,
        inode=inode,
        unread_bytes=unread,
        undelivered_bytes=undelivered,
        received_bytes=received,
        sent_ms=sent_ms,
        received_ms=received_ms,
        acknowledged_ms=acknowledged_ms,
    )


def has_work(connection: Connection) -> bool | None:
    """Return whether a connection is busy, or None if that cannot be determined.

    It cannot be determined if it is unclear which side sent data last.
    """
    if connection.state in _CLOSED:
        return connection.undelivered_bytes > 1  # The FIN counts as one byte.
    if (
        connection.unread_bytes
        or connection.undelivered_bytes
        or min(connection.sent_ms, connection.received_ms) < RECENT_MS
    ):
        return True
    if not connection.received_bytes:
        return False  # The client opened the connection but has not used it yet.
    if connection.sent_ms != connection.received_ms:
        return connection.received_ms < connection.sent_ms
    # The last data was either a request or a response. Only a response is followed by a pure ACK.
    return False if connection.acknowledged_ms < connection.sent_ms else None


def unanswered_inode(line: str) -> int | None:
    """Return the inode from a /proc/net/tcp line if the socket has an unanswered request.

    A socket that acknowledges data before responding leaves ping-pong mode, in which ACKs are
    piggybacked on responses. A request that spans several packets may be acknowledged without
    leaving that mode, and is then not detected.
    """
    fields = line.split()
    # The header line and the lines of closed connections are shorter.
    return int(fields[9]) if len(fields) > 14 and not int(fields[14]) & 1 else None


def _ipv4_text(family: int, address: bytes) -> str:
    if family == IPV4:
        return socket.inet_ntoa(address[:4])
    return socket.inet_ntoa(address[len(_MAPPED) :]) if address.startswith(_MAPPED) else ""


def _is_loopback(family: int, address: bytes) -> bool:
    if family == IPV4:
        return address[0] == 127
    if address.startswith(_MAPPED):
        return address[len(_MAPPED)] == 127
    return address == b"\0" * 15 + b"\1"


async def check_busy(namespace: str | None, address: str, rules: BusyRules) -> CheckBusyResponse:
    """Return the state of a task's client connections.

    The task is identified by its network `namespace` file, or by its `address` in this process's
    namespace. Reports none if the kernel query fails, because the caller could otherwise never
    detect that the task is idle.
    """
    check = functools.partial(_check_busy, address, rules)
    try:
        return await asyncio.get_running_loop().run_in_executor(None, run_inside, namespace, check)
    except FileNotFoundError:
        return CheckBusyResponse()  # The task has exited, or Skep does not manage its namespace.
    except OSError as error:
        log.warning("connections=unknown at=%s why=%r", namespace or address, str(error))
        return CheckBusyResponse()


def _check_busy(address: str, rules: BusyRules) -> CheckBusyResponse:
    # Takes a few milliseconds, depending on the size of the kernel's connection table.
    # On the DNS address, the task is the client of a held connection.
    clients = [sock for sock in list_clients(address) if sock.host != TASK_DNS[0]]
    routable = [s for s in clients if s.state == ESTABLISHED and s.port in rules.routed_ports]
    routed = set(rules.select_routed(routable) if routable else ())
    candidates = [sock for sock in clients if sock not in routed and has_work(sock) is not False]
    count = len(routed)
    ambiguous: dict[int, set[int]] = {}
    for sock in rules.select(candidates) if candidates else ():
        if has_work(sock):
            count += 1
        else:
            ambiguous.setdefault(sock.family, set()).add(sock.inode)
    count += sum(_count_unanswered(family, inodes) for family, inodes in ambiguous.items())
    return CheckBusyResponse(connections=count)


def list_clients(address: str) -> list[Connection]:
    """Return a task's inbound connections. Raises OSError.

    The task is the one with `address`, or else the owner of the current namespace.
    """
    with contextlib.closing(Netlink(NETLINK_SOCK_DIAG)) as netlink:
        listeners = [s for s in _sockets(netlink, (LISTENING,), "") if s.host != TASK_DNS[0]]
        ports = {sock.port for sock in listeners}
        return [
            sock
            for sock in _sockets(netlink, OPEN, address)
            if sock.port in ports and (address or not sock.is_internal)
        ]


def list_connections() -> list[Connection]:
    """Return the open TCP connections in the current namespace. Raises OSError."""
    with contextlib.closing(Netlink(NETLINK_SOCK_DIAG)) as netlink:
        return list(_sockets(netlink, OPEN, ""))


def _sockets(netlink: Netlink, states: Iterable[int], address: str) -> Iterator[Connection]:
    request = _REQUEST.pack(1 << (INET_DIAG_INFO - 1), sum(1 << state for state in states))
    bytecode = attribute(INET_DIAG_REQ_BYTECODE, _filter(address)) if address else b""
    for response in netlink.dump(message(TCPDIAG_GETSOCK, 0, request, bytecode)):
        body = response[HEADER_BYTES:]
        yield parse_connection(body, dict(attributes(body[HEAD_BYTES:]))[INET_DIAG_INFO])


def _filter(address: str) -> bytes:
    size = _FILTER.size
    packed = socket.inet_aton(address)
    return _FILTER.pack(_LOCAL_ADDRESS, size, size + 4, socket.AF_INET, 32, -1, packed)


def _count_unanswered(family: int, inodes: set[int]) -> int:
    with open(TABLES[family]) as table:
        return len(inodes.intersection(map(unanswered_inode, table)))


async def time_connection(
    address: str, port: int, deadline_s: float, namespace: str | None = None
) -> int:
    """Connect to an address from a namespace, and return the nanoseconds that it took.

    Attempts overlap, so that neither a lost packet nor a slow path looks like a failure.

    Raises:
        OSError: The connection failed.
        TimeoutError: No connection was established within `deadline_s`.
    """

    async def attempt() -> int:
        with run_inside(namespace, functools.partial(socket.socket, family)) as sock:
            sock.setblocking(False)
            started_at_ns = time.monotonic_ns()
            await asyncio.get_running_loop().sock_connect(sock, (address, port))
            return time.monotonic_ns() - started_at_ns

    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    attempts: list[asyncio.Task[int]] = []
    try:
        async with asyncio.timeout(deadline_s):
            while True:
                attempts.append(asyncio.create_task(attempt()))
                done, _ = await asyncio.wait(
                    attempts, timeout=ATTEMPT_PERIOD_S, return_when=asyncio.FIRST_COMPLETED
                )
                if done:
                    return done.pop().result()
    finally:
        for task in attempts:
            task.cancel()
        await asyncio.gather(*attempts, return_exceptions=True)


async def is_alive(
    address: str, port: int, deadline_s: float, namespace: str | None = None
) -> bool:
    """Return whether a host responds on `port`, even if only by refusing the connection.

    Returns True if the probe cannot be sent.
    """
    try:
        await time_connection(address, port, deadline_s, namespace)
    except TimeoutError:
        return False
    except OSError as error:
        return error.errno not in _UNREACHABLE_ERRORS
    return True
