"""Bounds the number and the lifetime of connections that have not authenticated.

Anyone who can reach a port can open connections, and each costs memory before its TLS handshake has
even started. They therefore count from the moment that they are accepted. A full listener drops an
old connection instead of rejecting the new one, or else idle connections would lock everyone out.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

from skep import portability

# A pending TLS handshake takes about 54 KiB with uvloop, and 280 KiB with asyncio's own loop.
UNAUTHENTICATED_LIMIT = 256
# Long enough to load the web UI and log in.
UNAUTHENTICATED_TIMEOUT_S = 30.0
BACKLOG = 1024
# Small enough that a burst of clients authenticates faster than it fills the listener.
ACCEPTS_PER_ITERATION = 16
ACCEPT_RETRY_S = 1.0


class _Connection(NamedTuple):
    sock: socket.socket
    source: bytes
    deadline: float


class UnauthenticatedConnections:
    """The unauthenticated connections of one listener, oldest first. It is not thread-safe.

    A connection is dropped by shutting its socket down, so that its owner sees EOF and closes it,
    regardless of the protocol. Owners need not report the sockets that they close.
    """

    def __init__(self, limit: int, timeout_s: float) -> None:
        self._limit = limit
        self._timeout_s = timeout_s
        self._connections: dict[int, _Connection] = {}

    def add(self, sock: socket.socket, host: str, now: float) -> None:
        """Count a connection from the IP address `host`.

        At the limit, drop the oldest connection of the client that has the most, so that a flood
        displaces its own connections instead of those of slower clients.
        """
        self.release(sock.fileno())
        if len(self._connections) >= self._limit:
            entries = self._connections.items()
            self._connections = {fd: entry for fd, entry in entries if entry.sock.fileno() == fd}
        if len(self._connections) >= self._limit:
            counts = Counter(entry.source for entry in self._connections.values())
            self._drop(max(self._connections, key=lambda fd: counts[self._connections[fd].source]))
        self._connections[sock.fileno()] = _Connection(sock, _source(host), now + self._timeout_s)

    def release(self, fd: int) -> None:
        """Exempt the connection with this file descriptor from the limit and the deadline."""
        self._connections.pop(fd, None)

    def expire(self, now: float) -> float | None:
        """Drop overdue connections. Return the seconds until the next deadline, if there is one."""
        while self._connections:
            fd, oldest = next(iter(self._connections.items()))
            if oldest.deadline > now:
                return oldest.deadline - now
            self._drop(fd)
        return None

    def _drop(self, fd: int) -> None:
        with contextlib.suppress(OSError):
            # The method of an SSLSocket would also discard the TLS state, which may be in use.
            socket.socket.shutdown(self._connections.pop(fd).sock, socket.SHUT_RDWR)


def _source(host: str) -> bytes:
    """Return an IPv4 address, or an IPv6 prefix, because one client often has a whole /64."""
    if "." in host:
        return socket.inet_aton(host.rpartition(":")[2])
    return socket.inet_pton(socket.AF_INET6, host.partition("%")[0])[:8]


class BoundedServer:
    """Serves a bound TCP socket, which it takes over, on the running event loop.

    The protocols that `factory` creates must call `mark_authenticated` within `timeout_s`.
    """

    def __init__(
        self,
        sock: socket.socket,
        factory: Callable[[], Any],
        tls: ssl.SSLContext | None = None,
        timeout_s: float = UNAUTHENTICATED_TIMEOUT_S,
    ) -> None:
        self._sock = sock
        self._factory = factory
        self._tls = tls
        self._loop = asyncio.get_running_loop()
        self._unauthenticated = UnauthenticatedConnections(UNAUTHENTICATED_LIMIT, timeout_s)
        self._handshakes: set[asyncio.Task[None]] = set()
        self._expiry: asyncio.TimerHandle | None = None
        self._pause: Callable[[], object] = lambda: None
        sock.listen(BACKLOG)
        sock.setblocking(False)
        self._resume()

    def mark_authenticated(self, transport: asyncio.BaseTransport | None) -> None:
        """Exempt a connection from the limit and the deadline."""
        if transport is not None and not transport.is_closing():
            self._unauthenticated.release(transport.get_extra_info("socket").fileno())

    def close(self) -> None:
        """Stop listening, and drop the connections that have not authenticated."""
        if self._sock.fileno() >= 0:
            self._pause()
            self._sock.close()
        if self._expiry is not None:
            self._expiry.cancel()
        self._unauthenticated.expire(float("inf"))

    def _resume(self) -> None:
        if self._sock.fileno() >= 0:
            self._pause = portability.watch_listener(self._sock, self._accept)

    def _accept(self) -> None:
        for _ in range(ACCEPTS_PER_ITERATION):
            try:
                sock, peer = self._sock.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError:
                # The process is out of file descriptors or memory, and the socket stays readable.
                self._pause()
                self._loop.call_later(ACCEPT_RETRY_S, self._resume)
                return
            self._unauthenticated.add(sock, peer[0], self._loop.time())
            handshake = self._loop.create_task(self._connect(sock))
            self._handshakes.add(handshake)
            handshake.add_done_callback(self._handshakes.discard)
            if self._expiry is None:
                self._expire()

    async def _connect(self, sock: socket.socket) -> None:
        # The transport closes the socket if the handshake fails.
        try:
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await self._loop.connect_accepted_socket(self._factory, sock, ssl=self._tls)
        except OSError as error:
            # The traceback is part of a reference cycle that holds asyncio's TLS buffer of 256 KiB.
            error.__traceback__ = None

    def _expire(self) -> None:
        delay_s = self._unauthenticated.expire(self._loop.time())
        self._expiry = None if delay_s is None else self._loop.call_later(delay_s, self._expire)


def stream_factory(
    accept: Callable[[asyncio.StreamReader, asyncio.StreamWriter], None], limit_bytes: int
) -> Callable[[], asyncio.StreamReaderProtocol]:
    """Return a protocol factory that passes streams to `accept`, like `asyncio.start_server`."""
    return lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader(limit_bytes), accept)
