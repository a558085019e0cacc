"""Connects to Git servers. Every connection is made here, so that its address is checked."""

from __future__ import annotations

import socket

from skep.domain.address import is_unrestricted
from skep.manager.controllers.git.core.reports import SILENCE_LIMIT_S, Unreachable
from skep.manager.controllers.git.core.urls import GitUrl

# A name may have many addresses, and each can take until the timeout.
_ADDRESSES_LIMIT = 3


def connect(url: GitUrl, name: str, *, is_admin: bool) -> socket.socket:
    """Connect to the server of a URL, which errors call `name`. Raise Unreachable on failure."""
    try:
        addresses = socket.getaddrinfo(url.host.encode(), url.port, type=socket.SOCK_STREAM)
    except OSError:
        raise Unreachable(
            f"cannot resolve {name}; check the URL, and the DNS settings of the managers"
        ) from None
    allowed = [info for info in addresses if is_admin or is_unrestricted(str(info[4][0]))]
    if not allowed:
        raise Unreachable(
            f"{name} has a loopback, link-local or reserved address, to which only admins may "
            "connect; use the server's address on the network"
        )
    # Try one address of each family first, because one family may have no working route.
    firsts = [info for i, info in enumerate(allowed) if info[0] not in (a[0] for a in allowed[:i])]
    reasons = []
    for family, kind, protocol, _, address in [*dict.fromkeys(firsts + allowed)][:_ADDRESSES_LIMIT]:
        try:
            return _open(socket.socket(family, kind, protocol), address)
        except OSError as error:
            reasons.append((error.strerror or "timed out").lower())
    raise Unreachable(
        f"cannot connect to {name}: {reasons[0]}; check that the server is running, and that the "
        "managers can reach it"
    )


def _open(sock: socket.socket, address: tuple[object, ...]) -> socket.socket:
    try:
        sock.settimeout(SILENCE_LIMIT_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.connect(address)
    except OSError:
        sock.close()
        raise
    return sock


def describe_silence(name: str) -> str:
    """Return the error for a server that has stopped responding."""
    return f"{name} did not respond for {SILENCE_LIMIT_S:g} s; check that the server is healthy"
