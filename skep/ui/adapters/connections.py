"""Limits the number of web UI connections and the lifetime of unauthenticated connections.

Anyone who can reach the port can open connections, and they must not exhaust the manager's file
descriptors.
"""

from __future__ import annotations

import asyncio
from typing import Protocol, cast

from skep.runtime.env import Clock

# A browser opens up to six connections per tab.
CONNECTIONS_LIMIT = 1_000
# Long enough to load the UI and log in.
UNAUTHENTICATED_TIMEOUT_S = 30.0


class Handler(Protocol):
    """The aiohttp protocol object for one connection."""

    transport: asyncio.Transport | None


class HttpServer(Protocol):
    """The aiohttp protocol factory."""

    @property
    def connections(self) -> list[Handler]:
        """Handlers of the open connections."""

    def __call__(self) -> Handler:
        """Create a handler for a new connection."""


class ConnectionLimiter:
    """A protocol factory for `create_server` that enforces the connection limits."""

    def __init__(self, server: HttpServer, clock: Clock) -> None:
        self._server = server
        self._clock = clock
        self._authenticated: set[Handler] = set()

    def accept(self) -> Handler | asyncio.Protocol:
        """Return a protocol for a new connection, which is aborted if the limit is reached."""
        open_handlers = self._server.connections
        self._authenticated.intersection_update(open_handlers)
        if len(open_handlers) >= CONNECTIONS_LIMIT:
            return _RejectingProtocol()
        handler = self._server()
        deadline = self._clock.now() + UNAUTHENTICATED_TIMEOUT_S
        self._clock.call_at(deadline, lambda: self._abort_if_unauthenticated(handler))
        return handler

    def mark_authenticated(self, handler: Handler) -> None:
        """Exempt a connection from the timeout after it carries an authenticated request."""
        self._authenticated.add(handler)

    def _abort_if_unauthenticated(self, handler: Handler) -> None:
        if handler not in self._authenticated and handler.transport is not None:
            handler.transport.abort()


class _RejectingProtocol(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.Transport, transport).abort()
