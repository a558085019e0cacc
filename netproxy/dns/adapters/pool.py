"""Reusable sockets for querying a task's own resolvers from the task's network namespace.

The DNS process cannot create sockets there, and must keep working while netproxy is down.
Disconnecting a socket releases its port, so its next use gets a new random one.
"""

from __future__ import annotations

import ctypes
import errno
import os
import socket
from collections.abc import Callable, Iterable, Sequence

from skep.netproxy.dns.core.protocol import UPSTREAM_SOCKETS
from skep.netproxy.dns.core.resolv import DNS_PORT, Resolver

_libc = ctypes.CDLL(None)
# A `struct sockaddr` with the family AF_UNSPEC; see connect(2).
_UNSPECIFIED = bytes(16)


class SocketPool:
    """The sockets of one scope, in the order that `AddSockets` describes."""

    def __init__(self, hosts: Sequence[str], sockets: Iterable[socket.socket]) -> None:
        self.resolvers = tuple(Resolver(host, DNS_PORT) for host in hosts)
        self._idle: dict[tuple[Resolver, int], list[int]] = {}
        for index, sock in enumerate(sockets):
            key = self.resolvers[index // (2 * UPSTREAM_SOCKETS)], sock.type
            self._idle.setdefault(key, []).append(sock.detach())

    def borrow(self, resolver: Resolver, kind: socket.SocketKind) -> socket.socket:
        """Return an unconnected socket. Closing it returns it to the pool.

        Raises:
            OSError: With EBUSY if all of the resolver's sockets are in use.
        """
        key = resolver, kind
        if not self._idle.get(key):
            raise OSError(errno.EBUSY, "all sockets are in use")

        def give_back(fd: int) -> None:
            if key in self._idle:
                self._idle[key].append(fd)
            else:
                os.close(fd)

        borrowed = _BorrowedSocket(fileno=self._idle[key].pop())
        borrowed.on_closed = give_back
        borrowed.setblocking(False)
        return borrowed

    def close(self) -> None:
        """Close the idle sockets now, and the others when they are returned."""
        for descriptors in self._idle.values():
            for fd in descriptors:
                os.close(fd)
        self._idle.clear()


class _BorrowedSocket(socket.socket):
    on_closed: Callable[[int], None]

    def close(self) -> None:
        if self.fileno() >= 0:
            _libc.connect(self.fileno(), _UNSPECIFIED, len(_UNSPECIFIED))
            self.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)  # Clears a pending error.
            self.on_closed(self.detach())
