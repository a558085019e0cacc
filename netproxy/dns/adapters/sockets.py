"""Opens each scope's sockets in its network namespace, on behalf of the DNS process.

This runs in netproxy, because the DNS process can neither enter a namespace nor bind port 53.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
from collections.abc import Generator, Iterable

from skep.domain.system_users import DNS_UID
from skep.netproxy.dns.core.protocol import (
    UPSTREAM_SOCKETS,
    AddSockets,
    Listen,
    NamespaceId,
    ScopeError,
)
from skep.netproxy.dns.core.resolv import DNS_PORT
from skep.netproxy.linux import netns

# Large enough to queue queries from many clients.
RECEIVE_BUFFER_BYTES = 1 << 20
BACKLOG = 64
# Number of attempts to find a port that is free for both UDP and TCP when binding port 0.
PORT_TRIES = 16


def identify_namespaces(listens: Iterable[Listen]) -> dict[str, NamespaceId]:
    """Return the namespace that each scope's path refers to now, unless the file is gone."""
    namespaces = {}
    for listen in listens:
        if listen.namespace is not None:
            with contextlib.suppress(OSError):
                namespaces[listen.scope.scope_id] = _identify(listen.namespace)
    return namespaces


def open_scopes(
    listens: Iterable[Listen], unbound: Iterable[str], errors: list[ScopeError]
) -> Generator[tuple[AddSockets, list[socket.socket]], None, None]:
    """Yield a request and its sockets for each scope that needs any, and add failures to `errors`.

    The sockets are closed before the next scope's are opened, because netproxy must keep its
    descriptor numbers low for libnftables.

    Args:
        listens: The scopes of a `SetScopes` request.
        unbound: The IDs in its response. The DNS process is not trusted, so others are ignored.
        errors: Receives an error for each scope that could not be opened.
    """
    unbound_ids = frozenset(unbound)
    for listen in listens:
        has_listeners = listen.scope.scope_id in unbound_ids
        if not (has_listeners or listen.task_resolvers):
            continue
        with contextlib.ExitStack() as opened:
            try:
                result = _open_scope(opened, listen, has_listeners=has_listeners)
            except OSError as error:
                reason = f"{listen.address}:{listen.port}: {error}"
                errors.append(ScopeError(listen.scope.scope_id, reason))
            else:
                yield result


def _open_scope(
    opened: contextlib.ExitStack, listen: Listen, *, has_listeners: bool
) -> tuple[AddSockets, list[socket.socket]]:
    def work() -> tuple[AddSockets, list[socket.socket]]:
        sockets = list(map(opened.enter_context, _bind(listen))) if has_listeners else []
        resolvers = tuple(filter(_is_supported, listen.task_resolvers))
        for host in resolvers:
            for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM) * UPSTREAM_SOCKETS:
                sockets.append(opened.enter_context(netns.socket_of(DNS_UID, _family(host), kind)))
        namespace = None if listen.namespace is None else _identify(str(netns.OWN))
        request = AddSockets(
            listen=listen, namespace=namespace, has_listeners=has_listeners, resolvers=resolvers
        )
        return request, sockets

    return netns.run_inside(listen.namespace, work)


def _identify(path: str) -> NamespaceId:
    stat = os.stat(path)
    return stat.st_dev, stat.st_ino


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _is_supported(address: str) -> bool:
    """Return whether the kernel supports an address's family. IPv6 may be disabled."""
    try:
        socket.socket(_family(address)).close()
    except OSError as error:
        if error.errno != errno.EAFNOSUPPORT:
            raise
        return False
    return True


def _bind(listen: Listen) -> tuple[socket.socket, socket.socket]:
    family = _family(listen.address)
    _check_route(family, listen.address)
    for _ in range(PORT_TRIES):
        udp = socket.socket(family, socket.SOCK_DGRAM)
        tcp = socket.socket(family, socket.SOCK_STREAM)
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
            return udp, tcp
    raise OSError(errno.EADDRINUSE, f"no port on {listen.address} is free for both UDP and TCP")


def _check_route(family: socket.AddressFamily, address: str) -> None:
    """Raise OSError if the address has no route, for example while loopback is down.

    Linux would still bind the address, but would respond from a different one, and clients discard
    such responses.
    """
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((address, DNS_PORT))  # sends nothing
