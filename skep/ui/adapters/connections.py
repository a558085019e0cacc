"""How many connections the page takes, and how long from strangers.

A manager needs its files for its own work, and all who reach the page's port can open connections.
"""

from __future__ import annotations

import asyncio
from typing import Protocol, cast

from skep.runtime.env import Clock

# Browsers have up to six for each open page.
CONNECTIONS_LIMIT = 1_000
# Enough to load the page and to use its link.
STRANGERS_S = 30.0


class Handler(Protocol):
    """aiohttp's end of one connection."""

    transport: asyncio.Transport | None


class HttpServer(Protocol):
    """aiohttp's maker of them."""

    @property
    def connections(self) -> list[Handler]:
        """Those that are open."""

    def __call__(self) -> Handler:
        """One for a new connection."""


class Connections:
    """Makes the ends of new connections, as `create_server` wants them."""

    def __init__(self, server: HttpServer, clock: Clock) -> None:
        self._server = server
        self._clock = clock
        self._known: set[Handler] = set()

    def accept(self) -> Handler | asyncio.Protocol:
        """For one more connection, which ends at once if there are too many."""
        present = self._server.connections
        self._known.intersection_update(present)
        if len(present) >= CONNECTIONS_LIMIT:
            return _Refusal()
        handler = self._server()
        ends_at = self._clock.now() + STRANGERS_S
        self._clock.call_at(ends_at, lambda: self._end_stranger(handler))
        return handler

    def is_of_user(self, handler: Handler) -> None:
        """A user has sent something: the connection may stay."""
        self._known.add(handler)

    def _end_stranger(self, handler: Handler) -> None:
        if handler not in self._known and handler.transport is not None:
            handler.transport.abort()


class _Refusal(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.Transport, transport).abort()
