"""The aiohttp server for the Docker API, on a Unix socket and over TLS for cluster users.

Importing aiohttp costs 15 MB and a quarter of a second, so the import is deferred until the first
client connects.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import logging
import socket
import ssl
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from skep.domain.identity import Caller, Identity, current_caller
from skep.errors import Rejected, StreamBroken
from skep.identity.adapters.tls import identify_peer
from skep.manager.api.dockerapi.adapters.halfclose import HalfClosingTls
from skep.manager.api.dockerapi.core.facts import API_VERSION
from skep.manager.api.dockerapi.messages import Request, Response, Upgrade, error_response
from skep.rpc.admission import BoundedServer
from skep.runtime import unixsocket
from skep.runtime.env import Env

if TYPE_CHECKING:
    from aiohttp import web


Handler = Callable[[Request], Awaitable[Response | Upgrade]]

# Far larger than a spec with its configs. The control API does not accept larger requests either.
BODY_LIMIT_BYTES = 8 * 1024 * 1024
# Same as dockerd: dockerode repeats the entire spec in the query string, and registry credentials
# are long.
HEAD_LIMIT_BYTES = 1024 * 1024
BACKLOG = 1024
CHUNK_BYTES = 64 * 1024
# The identity of Unix socket callers never expires.
_FOREVER_NS = (1 << 63) - 1


class HttpServer:
    """An HTTP server that binds its sockets eagerly and starts serving on the first connection."""

    def __init__(self, env: Env, handler: Handler, local: Identity) -> None:
        """Create the server. Callers on the Unix socket get the identity `local`."""
        self._env = env
        self._handler = handler
        self._local = Caller(identity=local, serial="", expires_at_ns=_FOREVER_NS, address="unix")
        self._idle_sockets: list[socket.socket] = []
        self._servers: list[asyncio.Server] = []
        self._tls_servers: list[BoundedServer] = []
        self._starting: list[asyncio.Task[None]] = []
        self._runner: web.ServerRunner | None = None
        self._path: Path | None = None
        self._setup_lock = asyncio.Lock()

    def listen_unix(self, path: Path) -> None:
        """Listen on a Unix socket that only this process's user and root can open.

        Raises:
            OSError: The socket cannot be bound.
        """
        self._listen(unixsocket.bind(path), None)
        self._path = path

    def listen_tls(self, address: tuple[str, int], context: ssl.SSLContext) -> int:
        """Listen for clients with a cluster certificate, and return the bound port.

        Raises:
            OSError: The address cannot be bound.
        """
        sock = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            sock.bind(address)
        except OSError:
            sock.close()
            raise
        self._listen(sock, context)
        return int(sock.getsockname()[1])

    def _listen(self, sock: socket.socket, context: ssl.SSLContext | None) -> None:
        sock.listen(BACKLOG)
        sock.setblocking(False)
        self._idle_sockets.append(sock)
        loop = asyncio.get_running_loop()

        def on_connection() -> None:
            loop.remove_reader(sock)
            self._idle_sockets.remove(sock)
            self._starting.append(self._env.spawn("gateway/http", self._serve(sock, context)))

        loop.add_reader(sock, on_connection)

    async def _serve(self, sock: socket.socket, context: ssl.SSLContext | None) -> None:
        async with self._setup_lock:
            if self._runner is None:
                loop = asyncio.get_running_loop()
                module = await loop.run_in_executor(None, importlib.import_module, "aiohttp.web")
                # Cancel the handler when its client disconnects, so that idle streams end too.
                server = module.Server(
                    self._handle_request,
                    access_log=None,
                    handler_cancellation=True,
                    logger=_request_logger(),
                    max_line_size=HEAD_LIMIT_BYTES,
                    max_field_size=HEAD_LIMIT_BYTES,
                )
                self._runner = module.ServerRunner(server, shutdown_timeout=0.5)
                await self._runner.setup()
        factory: Any = self._runner.server
        if context is not None:
            self._tls_servers.append(BoundedServer(sock, partial(HalfClosingTls, context, factory)))
            return
        listen: Any = asyncio.get_running_loop().create_unix_server
        self._servers.append(
            await listen(factory, sock=sock, backlog=BACKLOG, **unixsocket.KEEP_PATH)
        )

    async def close(self) -> None:
        """Stop listening and close all open connections."""
        loop = asyncio.get_running_loop()
        for sock in self._idle_sockets:
            loop.remove_reader(sock)
            sock.close()
        self._idle_sockets.clear()
        if self._starting:
            await asyncio.wait(self._starting)
        for server in self._servers:
            server.close()
        for tls_server in self._tls_servers:
            tls_server.close()
        if self._runner is not None:
            await self._runner.cleanup()
        if self._path is not None:
            self._path.unlink(missing_ok=True)

    # --------------------------------------------------------------------------- request handling

    async def _handle_request(self, http: web.BaseRequest) -> web.StreamResponse:
        from aiohttp import web

        try:
            caller = self._identify_caller(http)
            if "Origin" in http.headers and caller is not self._local:
                # A browser holds the user's certificate, so any website could send requests with
                # it. Browsers cannot open the Unix socket; an Origin header there is just Portainer
                # forwarding requests from its own UI.
                return _to_http_response(
                    error_response(403, "requests from web pages are not allowed")
                )
            current_caller.set(caller)
            request = await _read_request(http)
            for server in self._tls_servers:
                server.mark_authenticated(http.transport)
            result = await self._handler(request)
        except _TooLarge:
            result = error_response(
                413, f"request body exceeds the limit of {BODY_LIMIT_BYTES} bytes"
            )
        except Rejected as error:
            result = error_response(403, str(error))
        if isinstance(result, Upgrade):
            return await _upgrade(http, result)
        if result.chunks is None:
            whole = _to_http_response(result)
            if result.status >= 400 and http.secure:
                # A revoked certificate passes the handshake, and must not keep its connection.
                whole.force_close()
            return whole
        headers = {"Content-Type": result.content_type, **_HEADERS, **result.headers}
        response = web.StreamResponse(status=result.status, headers=headers)
        response.enable_chunked_encoding()
        await response.prepare(http)
        with contextlib.suppress(ConnectionError):
            # Clients wait for the headers, and the first chunk may be delayed.
            if result.body:
                await response.write(result.body)
            async with contextlib.aclosing(result.chunks) as chunks:
                async for chunk in chunks:
                    await response.write(chunk)
            await response.write_eof()
        return response

    def _identify_caller(self, http: web.BaseRequest) -> Caller:
        transport = http.transport
        if transport is None:
            raise Rejected("connection closed")
        if transport.get_extra_info("sslcontext") is None:
            return self._local
        host, port, *_ = transport.get_extra_info("peername")
        return identify_peer(
            transport.get_extra_info("ssl_object").getpeercert(True), f"{host}:{port}"
        )


_HEADERS = {
    "Api-Version": API_VERSION,
    "Docker-Experimental": "false",
    "Ostype": "linux",
    "Server": "Skep (linux)",
    "Cache-Control": "no-cache, no-store, must-revalidate",
}


def _to_http_response(response: Response) -> web.Response:
    from aiohttp import web

    content_type = {"Content-Type": response.content_type} if response.body else {}
    headers = {**content_type, **_HEADERS, **response.headers}
    return web.Response(status=response.status, body=response.body, headers=headers)


def _request_logger() -> logging.Logger:
    """Return a logger that drops aiohttp's malformed-request records, which may contain secrets."""
    from aiohttp.http import HttpProcessingError

    def should_log(record: logging.LogRecord) -> bool:
        return not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError))

    logger = logging.getLogger(f"{__name__}.requests")
    logger.addFilter(should_log)
    return logger


class _TooLarge(Exception):
    """The request body exceeds the size limit."""


def _send_continue(http: web.BaseRequest) -> None:
    """Send "100 Continue" if the client expects it.

    Without it, some clients wait a second before sending the body, and others wait forever.
    """
    is_expected = http.headers.get("Expect", "").lower() == "100-continue"
    if is_expected and http.transport is not None and not http.transport.is_closing():
        http.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")


async def _read_body(http: web.BaseRequest) -> bytes:
    """Read the request body, which may have no declared length.

    Raises:
        _TooLarge: The body exceeds the size limit.
    """
    if (http.content_length or 0) > BODY_LIMIT_BYTES:
        raise _TooLarge
    if http.headers.get("Upgrade", "").lower() == "tcp":
        # Any bytes after the body are input for the process that the client starts.
        length = http.content_length
        return await http.content.readexactly(length) if length else b""
    _send_continue(http)
    body = bytearray()
    async for chunk in http.content.iter_any():
        body += chunk
        if len(body) > BODY_LIMIT_BYTES:
            raise _TooLarge
    return bytes(body)


async def _read_request(http: web.BaseRequest) -> Request:
    # PUT is only used to upload archives.
    is_archive = http.method == "PUT"
    if is_archive:
        _send_continue(http)
    body = b"" if is_archive else await _read_body(http)
    return Request(
        method=http.method,
        path=unquote(http.rel_url.raw_path),
        query=dict(http.query),
        body=body,
        registry_auth=http.headers.get("X-Registry-Auth", ""),
        user_agent=http.headers.get("User-Agent", ""),
        body_chunks=http.content.iter_any(),
    )


async def _upgrade(http: web.BaseRequest, upgrade: Upgrade) -> web.StreamResponse:
    """Hand the connection over to `upgrade`, and close it afterward."""
    from aiohttp import web

    headers = {"Connection": "Upgrade", "Upgrade": "tcp", "Content-Type": upgrade.content_type}
    response = web.StreamResponse(status=101, headers=headers)
    response.force_close()
    await response.prepare(http)
    transport = http.transport
    if transport is None:
        return response
    stream = _HijackedStream(transport)
    # Replace aiohttp's protocol, which would close the connection when the client half-closes.
    transport.set_protocol(stream)
    try:
        await upgrade.run(stream)
    except StreamBroken:
        pass
    finally:
        transport.close()
    return response


class _HijackedStream(asyncio.Protocol):
    """A hijacked HTTP connection, exposed as a `skep.runtime.env.Stream` of raw bytes."""

    certificate = b""

    def __init__(self, transport: asyncio.Transport) -> None:
        self.peer = str(transport.get_extra_info("peername") or "a unix socket")
        self._transport = transport
        self._received = bytearray()
        self._at_eof = False
        self._is_lost = False
        self._changed = asyncio.Event()
        self._is_writable = asyncio.Event()
        self._is_writable.set()

    def data_received(self, data: bytes) -> None:
        self._received += data
        if len(self._received) > CHUNK_BYTES:
            self._transport.pause_reading()
        self._changed.set()

    def eof_received(self) -> bool:
        self._at_eof = True
        self._changed.set()
        # Keep the write side open.
        return True

    def connection_lost(self, error: Exception | None) -> None:
        self._at_eof = self._is_lost = True
        self._changed.set()
        self._is_writable.set()

    def pause_writing(self) -> None:
        self._is_writable.clear()

    def resume_writing(self) -> None:
        self._is_writable.set()

    async def send(self, frame: bytes) -> None:
        await self._is_writable.wait()
        if self._transport.is_closing():
            raise StreamBroken(f"{self.peer}: closed by the client")
        self._transport.write(frame)

    async def receive(self) -> bytes | None:
        """Return the next bytes, or None once the client has closed its write side.

        Raises:
            StreamBroken: The connection was lost.
        """
        while not self._received and not self._at_eof:
            self._changed.clear()
            await self._changed.wait()
        if self._is_lost:
            raise StreamBroken(f"{self.peer}: closed by the client")
        data = bytes(self._received)
        self._received.clear()
        if data and not self._at_eof:
            self._transport.resume_reading()
        return data or None

    async def close(self) -> None:
        self._transport.close()
