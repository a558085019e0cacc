"""The DNS server, which manages each scope's sockets and handles their queries."""

from __future__ import annotations

import contextlib
import functools
import logging
import socket
from collections.abc import Callable
from typing import Any, NamedTuple

from skep.domain.address import Address, format_address
from skep.netproxy.dns.adapters.pool import SocketPool
from skep.netproxy.dns.adapters.upstream import Upstream
from skep.netproxy.dns.core import wire
from skep.netproxy.dns.core.local_resolver import LocalResolver
from skep.netproxy.dns.core.protocol import (
    AddSockets,
    Applied,
    Listen,
    NamespaceId,
    ScopeStatus,
    SetScopes,
)
from skep.netproxy.dns.core.wire import BadQuery, Query
from skep.netproxy.dns.core.zones import ScopeState, ZoneStore
from skep.netproxy.ipc.adapters.loop import Loop, Timer
from skep.netproxy.ipc.adapters.stream import Stream

log = logging.getLogger(__name__)

# Limits per scope and event loop iteration, so that a busy scope cannot starve the others.
BATCH = 64
ACCEPTS_PER_TURN = 16
# TCP is needed only for large responses, and each connection uses a file descriptor. At a limit,
# the least recently used connection is closed, because it may be waiting for an unresponsive zone.
SCOPE_CONNECTIONS_LIMIT = 64
CONNECTIONS_LIMIT = 512
CONNECTION_IDLE_S = 10.0
# Per-connection limit on unread responses.
UNSENT_LIMIT_BYTES = 4 * wire.MESSAGE_LIMIT_BYTES


class Sockets(NamedTuple):
    """The listening sockets of one scope, and their namespace."""

    udp: socket.socket
    tcp: socket.socket
    namespace: NamespaceId | None


class Server:
    """Serves all DNS scopes of this process."""

    def __init__(self, loop: Loop, names: ZoneStore, upstream: Upstream) -> None:
        self.loop = loop
        self.upstream = upstream
        self.resolver = LocalResolver(names)
        self.connections: dict[str, set[_Connection]] = {}  # by scope
        self._names = names
        self._served: dict[str, _ScopeServer] = {}

    def apply(self, request: SetScopes) -> Applied:
        """Update and close scopes. A socket stays open if its address is unchanged."""
        desired = {listen.scope.scope_id: listen for listen in request.listen}
        removed = set(self._served if request.is_complete else request.unlisten) - set(desired)
        moved = {key for key, listen in desired.items() if self._has_moved(listen, request)}
        to_close = [key for key in removed | moved if key in self._served]
        for key in to_close:
            self._close(key)
        for key in removed:
            self._names.drop_scope(key)
        for key, listen in desired.items():
            self._names.put_scope(listen.scope)
            if key in self._served:
                self._served[key].listen = listen
            if not listen.task_resolvers:
                self.upstream.set_pool(key, None)
        unbound = tuple(key for key in desired if key not in self._served)
        return Applied(touched=len(to_close), unbound=unbound)

    def add_sockets(self, request: AddSockets, sockets: list[socket.socket]) -> Applied:
        """Take over the sockets of a scope, which replace any that it has."""
        listen, scope_id = request.listen, request.listen.scope.scope_id
        if request.has_listeners:
            udp, tcp, *sockets = sockets
            if scope_id in self._served:
                self._close(scope_id)
            self._names.put_scope(listen.scope)
            listeners = Sockets(udp, tcp, request.namespace)
            served = _ScopeServer(self, listen, listeners, self._names.views[scope_id])
            self._served[scope_id] = served
            if listen.namespace is None:
                self.upstream.own |= {served.address}
            log.info(
                "scope=%s state=listening address=%s namespace=%s",
                *(scope_id, format_address(served.address), listen.namespace),
            )
        self.upstream.set_pool(scope_id, SocketPool(request.resolvers, sockets))
        return Applied(touched=int(request.has_listeners))

    def _has_moved(self, listen: Listen, request: SetScopes) -> bool:
        served = self._served.get(listen.scope.scope_id)
        if served is None:
            return False
        current = served.listen
        if (current.address, current.port, current.namespace) != (
            listen.address,
            listen.port,
            listen.namespace,
        ):
            return True
        # The path may now refer to a different namespace. If the file no longer exists, the scope
        # stays open until it is explicitly removed.
        namespace = request.namespaces.get(listen.scope.scope_id)
        return namespace not in (None, served.sockets.namespace)

    def _close(self, scope_id: str) -> None:
        served = self._served.pop(scope_id)
        served.close()
        self.upstream.set_pool(scope_id, None)
        if served.listen.namespace is None:
            self.upstream.own -= {served.address}
        log.info("scope=%s state=closed", scope_id)

    def close(self) -> None:
        """Close all scopes."""
        for scope_id in tuple(self._served):
            self._close(scope_id)

    def listen_of(self, view: ScopeState) -> Listen:
        """Return the current settings of an open scope."""
        return self._served[view.scope.scope_id].listen

    def statuses(self) -> tuple[ScopeStatus, ...]:
        """Return the status of every open scope."""
        return tuple(served.status() for _, served in sorted(self._served.items()))


class _ScopeServer:
    """The sockets and connections of one open scope."""

    def __init__(self, server: Server, listen: Listen, sockets: Sockets, view: ScopeState) -> None:
        self.listen = listen
        self.sockets = sockets
        self.address: Address = sockets.udp.getsockname()[:2]
        self._server = server
        self._view = view
        self._scope_id = view.scope.scope_id
        self._connections = server.connections[self._scope_id] = set()
        sockets.udp.setblocking(False)
        sockets.tcp.setblocking(False)
        server.loop.watch(sockets.udp.fileno(), self._on_readable)
        server.loop.watch(sockets.tcp.fileno(), self._on_acceptable)

    def status(self) -> ScopeStatus:
        """Return the scope's status for diagnostics."""
        return ScopeStatus(
            scope_id=self._scope_id,
            address=self.address[0],
            port=self.address[1],
            namespace=self.listen.namespace,
            queries=self._view.queries,
        )

    def close(self) -> None:
        """Close the sockets and connections so that they do not keep the namespace alive."""
        for sock in (self.sockets.udp, self.sockets.tcp):
            self._server.loop.unwatch(sock.fileno())
            sock.close()
        for connection in tuple(self._connections):
            connection.close()
        del self._server.connections[self._scope_id]

    def _on_readable(self, _: int) -> None:
        udp, view = self.sockets.udp, self._view
        respond = self._server.resolver.respond
        for _ in range(BATCH):
            try:
                data, client = udp.recvfrom(wire.QUERY_LIMIT_BYTES + 1)
            except OSError:
                return  # No more queries, or an error caused by an earlier response.
            result = respond(view, data, is_udp=True)
            if isinstance(result, bytes):
                self._send(client, result)
            elif result is not None:
                upstream = self._server.upstream
                reply = functools.partial(self._send, client)
                upstream.forward(upstream.new_key(), (self.listen, result, True), reply)

    def _send(self, client: Any, response: bytes) -> None:
        # The client may be gone, the buffer full, or the socket closed. Clients retry.
        with contextlib.suppress(OSError):
            self.sockets.udp.sendto(response, client)

    def _on_acceptable(self, _: int) -> None:
        for _ in range(ACCEPTS_PER_TURN):
            try:
                client, _ = self.sockets.tcp.accept()
            except OSError:
                return
            self._make_space()
            connection = _Connection(self._server, self._view, client, self._connections.discard)
            self._connections.add(connection)

    def _make_space(self) -> None:
        """Close a connection if this scope cannot have another."""
        connections, scopes = self._connections, self._server.connections.values()
        if len(connections) < SCOPE_CONNECTIONS_LIMIT:
            if sum(map(len, scopes)) < CONNECTIONS_LIMIT:
                return
            connections = max(scopes, key=len)
        min(connections, key=lambda connection: connection.used_at).close()


class _Connection:
    """A DNS-over-TCP connection."""

    def __init__(
        self,
        server: Server,
        view: ScopeState,
        client: socket.socket,
        on_close: Callable[[_Connection], None],
    ) -> None:
        self._server = server
        self._view = view
        self._on_close = on_close
        self.used_at = server.loop.now()
        self._forwarded: set[int] = set()
        self._stream = Stream(server.loop, client, self._on_data, self.close)
        self._idle: Timer = server.loop.call_later(CONNECTION_IDLE_S, self.close)

    def close(self) -> None:
        """Close the connection and cancel its pending queries. Idempotent."""
        self._idle.cancel()
        # Release the connection slot first, because the client may reconnect immediately.
        self._on_close(self)
        self._stream.close()
        for key in self._forwarded:
            self._server.upstream.drop(key)
        self._forwarded.clear()

    def _on_data(self, buffer: bytearray) -> None:
        self.used_at = self._server.loop.now()
        self._idle.cancel()
        self._idle = self._server.loop.call_later(CONNECTION_IDLE_S, self.close)
        try:
            messages = wire.unframe(buffer, wire.QUERY_LIMIT_BYTES)
        except BadQuery:
            self.close()
            return
        for message in messages:
            result = self._server.resolver.respond(self._view, message, is_udp=False)
            if isinstance(result, bytes):
                self._stream.write(wire.frame(result))
            elif result is not None:
                self._forward(result)
            if self._stream.unsent_bytes > UNSENT_LIMIT_BYTES or not self._stream.is_open:
                self.close()
                return

    def _forward(self, query: Query) -> None:
        upstream = self._server.upstream
        key = upstream.new_key()
        self._forwarded.add(key)

        def reply(response: bytes) -> None:
            self._forwarded.discard(key)
            self._stream.write(wire.frame(response))

        upstream.forward(key, (self._server.listen_of(self._view), query, False), reply)
