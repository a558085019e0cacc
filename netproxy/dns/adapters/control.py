"""Control socket of the DNS process, used by netproxy to update records.

It is a Unix socket with mode 0600, so only its owner and root can connect. Records are retained
when netproxy disconnects.
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
from collections import deque
from pathlib import Path

from skep.netproxy.dns.adapters.server import Server
from skep.netproxy.dns.adapters.upstream import Upstream
from skep.netproxy.dns.core.protocol import (
    FORMAT,
    REQUESTS,
    UPSTREAM_SOCKETS,
    AddSockets,
    Applied,
    End,
    GetStatus,
    Hello,
    Refused,
    Request,
    Response,
    SetNetworks,
    SetScopes,
    Status,
    Welcome,
)
from skep.netproxy.dns.core.zones import ZoneStore
from skep.netproxy.ipc.adapters.loop import Loop
from skep.netproxy.ipc.adapters.stream import FrameError, Stream, pack, unpack

log = logging.getLogger(__name__)

# Enough for the netproxy, its replacement, and debugging sessions.
CONNECTIONS_LIMIT = 16


def listen(path: Path) -> socket.socket:
    """Open the control socket, replacing any stale socket file.

    Raises:
        OSError: The socket could not be bound.
    """
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        path.unlink(missing_ok=True)
        # Use umask, because chmod would leave a window in which other users could connect.
        mask = os.umask(0o177)
        try:
            listener.bind(str(path))
        finally:
            os.umask(mask)
        listener.listen(CONNECTIONS_LIMIT)
    except BaseException:
        listener.close()
        raise
    return listener


class ControlServer:
    """Executes control requests sequentially."""

    def __init__(self, loop: Loop, names: ZoneStore, server: Server, upstream: Upstream) -> None:
        self._loop = loop
        self._names = names
        self._server = server
        self._upstream = upstream
        self._connections: set[_Connection] = set()

    def serve(self, listener: socket.socket) -> None:
        """Start accepting connections on `listener`."""

        def on_acceptable(_: int) -> None:
            with contextlib.suppress(OSError):
                client, _ = listener.accept()
                if len(self._connections) >= CONNECTIONS_LIMIT:
                    client.close()
                else:
                    self._connections.add(_Connection(self, self._loop, client))

        self._loop.watch(listener.fileno(), on_acceptable)

    def close(self) -> None:
        """Close every connection."""
        for connection in tuple(self._connections):
            connection.close()

    def on_closed(self, connection: _Connection) -> None:
        """Stop tracking a connection that has closed."""
        self._connections.discard(connection)

    def handle(self, request: Request, received: deque[socket.socket]) -> Response | None:
        """Execute a request and return the response, or None if the process is exiting.

        The request's sockets are removed from `received`.
        """
        match request:
            case Hello(format):
                log.info("control=connected format=%d", format)
                return Welcome(FORMAT, os.getpid())
            case SetNetworks():
                return self._set_networks(request)
            case SetScopes():
                return self._server.apply(request)
            case AddSockets():
                count = 2 * (request.has_listeners + UPSTREAM_SOCKETS * len(request.resolvers))
                if len(received) < count:
                    return Refused(f"expected {count} sockets, but received {len(received)}")
                return self._server.add_sockets(request, [received.popleft() for _ in range(count)])
            case GetStatus():
                return self._status()
            case End():
                log.info("control=end")
                self._loop.stop()
                return None

    def _set_networks(self, request: SetNetworks) -> Response:
        try:
            touched = self._names.change_networks(
                request.version, request.changed, request.removed, request.is_complete
            )
        except ValueError as error:
            return Refused(f"version {request.version}: {error}")
        return Applied(touched=touched)

    def _status(self) -> Status:
        return Status(
            pid=os.getpid(),
            version=self._names.version,
            networks=len(self._names.zones),
            records=sum(len(zone.entries) for zone in self._names.zones.values()),
            scopes=self._server.statuses(),
            counts=tuple(sorted(self._server.resolver.counts.items())),
            outstanding=self._upstream.outstanding,
            resolvers=tuple(f"[{host}]:{port}" for host, port in self._upstream.resolvers()),
        )


class _Connection:
    def __init__(self, control: ControlServer, loop: Loop, client: socket.socket) -> None:
        self._control = control
        self._sockets: deque[socket.socket] = deque()
        self._stream = Stream(loop, client, self._on_data, self.close, self._sockets)

    def close(self) -> None:
        """Close the connection. Idempotent."""
        self._stream.close()
        while self._sockets:
            self._sockets.pop().close()
        self._control.on_closed(self)

    def _on_data(self, buffer: bytearray) -> None:
        try:
            for request in unpack(buffer, REQUESTS):
                response = self._control.handle(request, self._sockets)
                if response is None or not self._stream.is_open:
                    return
                self._stream.write(pack(response))
        except FrameError as error:
            log.warning("control=refused why=%r", str(error))
            self._stream.write(pack(Refused(str(error))))
            self._stream.end()
            self._control.on_closed(self)
