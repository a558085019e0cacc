"""Briefly queues accepted clients before connecting them to a task.

Most clients send data immediately. Having the first bytes makes connecting cheaper: they are
carried by the last packet of the TCP handshake, and a successful send confirms the connection.
Clients therefore get two event loop iterations to send data, which is negligible on an idle worker
and no more than the usual latency on a busy one. (With one iteration, a third more clients had sent
nothing.) Clients that send nothing are then connected anyway.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from functools import partial

from skep.domain.address import Address
from skep.netproxy.ipc.adapters.loop import ENDED, WATCH_READING, Loop
from skep.netproxy.relay.adapters import sockets
from skep.netproxy.relay.core.protocol import Key

# A new socket can always send this much at once. Clients that exceed it usually send much more.
FIRST_BYTES = 4096


class AcceptedClient:
    """An accepted client registered with the event loop. `events` holds its pending events."""

    __slots__ = ("accepted_at", "address", "client", "events", "peer")

    def __init__(
        self, address: Key, client: socket.SocketType, peer: Address, accepted_at: float
    ) -> None:
        self.address = address
        self.client = client
        self.peer = peer
        self.accepted_at = accepted_at
        self.events = 0

    def read(self) -> bytes:
        """Return the client's first bytes, if any. Raises OSError if the client is gone."""
        if not self.events:
            return b""
        try:
            first = self.client.recv(FIRST_BYTES, sockets.DONT_WAIT)
        except BlockingIOError:
            return b""
        if len(first) < FIRST_BYTES:
            self.events &= ENDED
        return first


class AcceptQueue:
    """A queue that calls `serve` when a client sends data, or after two loop iterations."""

    def __init__(self, loop: Loop, serve: Callable[[AcceptedClient], None]) -> None:
        self._loop = loop
        self._serve = serve
        self._silent: dict[int, AcceptedClient] = {}
        self._are_awaited = False

    def __len__(self) -> int:
        """Return the number of clients still waiting to be served."""
        return len(self._silent)

    def add(self, address: Key, client: socket.SocketType, peer: Address) -> None:
        """Add an accepted client.

        Call this at the end of a loop iteration; see `Loop.call_soon`.
        """
        loop, fd = self._loop, client.fileno()
        if not self._are_awaited:
            self._are_awaited = True
            loop.call_soon(self._wait_once_more)
        self._silent[fd] = AcceptedClient(address, client, peer, loop.now())
        loop.watch(fd, partial(self._on_event, fd), WATCH_READING)

    def abort(self) -> None:
        """Reset all clients."""
        for fd, accepted in self._silent.items():
            self._loop.forget(fd)
            accepted.client.close()
        self._silent.clear()

    def _on_event(self, fd: int, events: int) -> None:
        accepted = self._silent.pop(fd)
        accepted.events = events
        self._serve(accepted)

    def _wait_once_more(self) -> None:
        self._are_awaited = False
        self._loop.call_soon(partial(self._serve_silent, tuple(self._silent)))

    def _serve_silent(self, fds: tuple[int, ...]) -> None:
        for fd in fds:
            accepted = self._silent.pop(fd, None)
            if accepted is not None:
                self._serve(accepted)
