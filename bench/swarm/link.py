"""A simulated worker's connection to the managers, which can be cut without notice."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from skep.rpc.datagrams import UdpSockets
from skep.runtime.env import DatagramSocket


@dataclass
class Link:
    """Drops all of a worker's frames and datagrams, in both directions, while it is cut."""

    is_cut: bool = False
    on_restored: list[Callable[[], None]] = field(default_factory=list)
    """Closes the connections that have lost frames, or that were closed during the cut."""

    def restore(self) -> None:
        """End the cut."""
        self.is_cut = False
        while self.on_restored:
            self.on_restored.pop()()


class LinkSockets(UdpSockets):
    """UDP sockets that use a link."""

    def __init__(self, link: Link) -> None:
        self._link = link

    async def connect(self, address: str, receive: Callable[[bytes], None]) -> DatagramSocket:
        """Return a socket that is silent while the link is cut."""
        link = self._link
        socket = await super().connect(address, lambda data: None if link.is_cut else receive(data))
        return _Socket(link, socket)


@dataclass
class _Socket:
    link: Link
    socket: DatagramSocket

    def send(self, data: bytes) -> None:
        if not self.link.is_cut:
            self.socket.send(data)

    def close(self) -> None:
        self.socket.close()
