"""The relay's listening sockets, which outlive its workers.

The netproxy opens the sockets, passes them to the workers and keeps them open, so clients queued on
a crashed worker are served by its replacement. Each worker has a separate socket on every address.
With SO_REUSEPORT the kernel distributes clients by source and destination address, so all datagrams
from one client reach the same worker.

SO_REUSEPORT must not let another process share a port unnoticed. The first socket on an address is
therefore bound without it, which fails if the port is in use, and the option is enabled afterward.
Linux also restricts port sharing to a single user, so the sockets are assigned to an unused UID
where possible. Addresses that a service specifies explicitly are the exception: nodes on the same
machine share them and split their clients.
"""

from __future__ import annotations

import contextlib
import os
import socket

from skep.netproxy.relay.adapters import sockets
from skep.netproxy.relay.core.protocol import UDP, Key

# Outside the UID ranges used by distributions, user namespaces and NFS.
OWNER_UID = 4_294_000_001

# Values from the Linux headers; Python does not define them.
_IP_FREEBIND = (socket.IPPROTO_IP, 15)
_IPV6_FREEBIND = (socket.IPPROTO_IPV6, 78)


class ListenerSockets:
    """All listening sockets of a netproxy, with `count` sockets per address."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._sockets: dict[Key, tuple[socket.socket, ...]] = {}

    @property
    def addresses(self) -> tuple[Key, ...]:
        """The addresses being listened on."""
        return tuple(self._sockets)

    def open(self, address: Key, *, shared: bool = False) -> None:
        """Listen on an address.

        If `shared` is set, other nodes on this machine may listen on it too, and the address does
        not have to exist yet.

        Raises:
            OSError: The address cannot be bound.
        """
        opened: list[socket.socket] = []
        try:
            for number in range(self._count):
                exclusive = number == 0 and not shared
                opened.append(_bind(address, exclusive=exclusive, freebind=shared))
                if number == 0 and self._count > 1:
                    opened[0].setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            for sock in opened:
                if address.protocol != UDP:
                    sock.listen(sockets.BACKLOG)
        except BaseException:
            for sock in opened:
                sock.close()
            raise
        self._sockets[address] = tuple(opened)

    def get(self, number: int, address: Key) -> socket.socket:
        """Return worker `number`'s socket for an address."""
        return self._sockets[address][number]

    def close(self, address: Key) -> None:
        """Close the sockets for an address. Workers close their own duplicates."""
        for sock in self._sockets.pop(address):
            sock.close()


def _bind(address: Key, *, exclusive: bool, freebind: bool) -> socket.socket:
    is_ipv6, is_udp = ":" in address.host, address.protocol == UDP
    listener = socket.socket(
        socket.AF_INET6 if is_ipv6 else socket.AF_INET,
        socket.SOCK_DGRAM if is_udp else socket.SOCK_STREAM,
    )
    try:
        listener.setblocking(False)
        # This requires privileges and fails in user namespaces.
        with contextlib.suppress(OSError):
            os.fchown(listener.fileno(), OWNER_UID, -1)
        if not is_udp:  # For UDP, SO_REUSEADDR would let other processes bind the port too.
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sockets.set_inherited(listener)
        if freebind:
            listener.setsockopt(*(_IPV6_FREEBIND if is_ipv6 else _IP_FREEBIND), 1)
        if not exclusive:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if is_ipv6:
            # IPv4 and IPv6 use separate listeners.
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        listener.bind(address.address)
    except BaseException:
        listener.close()
        raise
    return listener
