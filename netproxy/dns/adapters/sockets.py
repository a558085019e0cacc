"""Opens each scope's sockets in its network namespace.

A socket stays in the namespace of the thread that created it. The thread that enters the namespaces
is discarded afterward, because it does not return to the original one.
"""

from __future__ import annotations

import ctypes
import errno
import os
import socket
import threading
from collections.abc import Sequence
from dataclasses import dataclass

from skep.netproxy.dns.core.protocol import Listen
from skep.netproxy.dns.core.resolv import DNS_PORT

_CLONE_NEWNET = 0x40000000
# Large enough to queue queries from many clients.
RECEIVE_BUFFER_BYTES = 1 << 20
BACKLOG = 64
# Number of attempts to find a port that is free for both UDP and TCP when binding port 0.
PORT_TRIES = 16


@dataclass(frozen=True, slots=True)
class Sockets:
    """The sockets of one scope, and the device and inode of their namespace."""

    udp: socket.socket
    tcp: socket.socket
    namespace: tuple[int, int] | None

    def close(self) -> None:
        """Close both sockets. Idempotent."""
        self.udp.close()
        self.tcp.close()


def namespace_at(path: str) -> tuple[int, int] | None:
    """Return the device and inode of a namespace file, or None if it does not exist."""
    try:
        stat = os.stat(path)
    except OSError:
        return None
    return stat.st_dev, stat.st_ino


def open_all(listens: Sequence[Listen]) -> list[Sockets | OSError]:
    """Open the sockets of each scope, returning the error for any scope that fails."""
    opened: list[Sockets | OSError] = []

    def work() -> None:
        for listen in listens:
            try:
                opened.append(_open(listen))
            except OSError as error:
                opened.append(error)

    if all(listen.namespace is None for listen in listens):
        work()
        return opened
    assert all(listen.namespace is not None for listen in listens), (
        "batch mixes scopes with and without a namespace"
    )
    thread = threading.Thread(target=work, name="namespaces")
    thread.start()
    thread.join()
    return opened


def create_socket(
    family: socket.AddressFamily, kind: socket.SocketKind, namespace: str | None
) -> socket.socket:
    """Return a non-blocking socket in a namespace, or in this one if None. Raises OSError."""
    if namespace is None:
        return socket.socket(family, kind | socket.SOCK_NONBLOCK)
    created: list[socket.socket | OSError] = []

    def work() -> None:
        try:
            _enter(namespace)
            created.append(create_socket(family, kind, None))
        except OSError as error:
            created.append(error)

    thread = threading.Thread(target=work, name="namespaces")
    thread.start()
    thread.join()
    if isinstance(created[0], OSError):
        raise created[0]
    return created[0]


def _open(listen: Listen) -> Sockets:
    namespace = None if listen.namespace is None else _enter(listen.namespace)
    family = socket.AF_INET6 if ":" in listen.address else socket.AF_INET
    _check_route(family, listen.address)
    for _ in range(PORT_TRIES):
        udp = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        tcp = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
            udp.bind((listen.address, listen.port))
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            tcp.bind((listen.address, udp.getsockname()[1]))
            tcp.listen(BACKLOG)
        except OSError as error:
            udp.close()
            tcp.close()
            if listen.port or error.errno != errno.EADDRINUSE:
                raise
        else:
            return Sockets(udp, tcp, namespace)
    raise OSError(errno.EADDRINUSE, f"no port on {listen.address} is free for both UDP and TCP")


def _check_route(family: socket.AddressFamily, address: str) -> None:
    """Raise OSError if the address has no route, for example while loopback is down.

    Linux would still bind the address, but would respond from a different one, and clients discard
    such responses.
    """
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((address, DNS_PORT))  # sends nothing


def _enter(path: str) -> tuple[int, int]:
    """Move this thread into a network namespace, and return its device and inode."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        if ctypes.CDLL(None, use_errno=True).setns(fd, _CLONE_NEWNET) != 0:
            error_number = ctypes.get_errno()
            raise OSError(error_number, f"{path}: {os.strerror(error_number)}")
        stat = os.fstat(fd)
        return stat.st_dev, stat.st_ino
    finally:
        os.close(fd)
