"""The web UI's HTTP server, built on aiohttp."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import importlib
import socket
import ssl
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from aiohttp import web
from aiohttp.http import HttpProcessingError

from skep import client
from skep.client.env import ClientEnv
from skep.client.errors import from_call
from skep.errors import BudgetExceeded, CallError
from skep.rpc.admission import BoundedServer
from skep.runtime.rejections import create_rejection_log
from skep.ui.accounts import current_account
from skep.ui.actions import SESSION_ACTIONS
from skep.ui.adapters import terminals
from skep.ui.calls import FILES_BYTES, BadRequest
from skep.ui.core import access
from skep.ui.follower import Follower
from skep.ui.output import Lines, read_logs
from skep.ui.users import Authenticator, User, list_hidden_pages

STATIC_DIR = Path(__file__).parents[1] / "static"
XTERM_DIR = STATIC_DIR.with_name("xterm")
CONTENT_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".mjs": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
    ".yaml": "text/plain; charset=utf-8",
}
LOGIN_LIMIT_BYTES = 1024
# Only authenticated users can reach this limit; see `BoundedServer`.
CONNECTIONS_LIMIT = 1_000
PING_PERIOD_S = 20.0

# Browsers cannot set headers on WebSockets, so the UI sends its session key after this name in the
# subprotocol list.
SUBPROTOCOL = "skep"
# WebSocket close code that tells the UI to show the login prompt instead of reconnecting.
LOGGED_OUT = 4401

USER = web.RequestKey("user", User)
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

UseFollower = Callable[[User], contextlib.AbstractContextManager[Follower]]
"""Provides a follower for the lifetime of a connection, limited to what the user may read."""

_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(dict[str, object]).decode


class Server:
    """Serves the web UI of one cluster to authenticated users."""

    def __init__(
        self, env: ClientEnv, use_follower: UseFollower, authenticator: Authenticator
    ) -> None:
        self._env = env
        self._use_follower = use_follower
        self._authenticator = authenticator
        self._origins: frozenset[str] | None = None
        self._runner: web.AppRunner | None = None
        self._listener: BoundedServer | None = None
        self._files = {
            path.name: _load_file(path)
            for path in (*STATIC_DIR.iterdir(), *XTERM_DIR.iterdir())
            if path.suffix in CONTENT_TYPES
        }

    async def start(
        self,
        sock: socket.socket,
        origins: frozenset[str] | None = None,
        tls: ssl.SSLContext | None = None,
        webhooks: Mapping[str, Handler] | None = None,
    ) -> None:
        """Start serving on a bound socket.

        Args:
            sock: The socket to listen on.
            origins: Allowed origins. None allows any hostname that resolves to this host.
            tls: TLS context, or None for plain HTTP.
            webhooks: POST handlers by path. Servers call them, so they get no access control.
        """
        self._origins, hooks = origins, webhooks or {}

        @web.middleware
        async def authorize(request: web.Request, handler: Handler) -> web.StreamResponse:
            try:
                if request.match_info.handler in hooks.values():
                    return await handler(request)
                return self._authenticate(request) or await self._serve(request, handler)
            except (msgspec.DecodeError, RecursionError, ConnectionError) as error:
                return _error_response(400, str(error))
            except CallError as error:
                return _client_error_response(from_call(error))

        app = web.Application(middlewares=[authorize], client_max_size=FILES_BYTES)
        app.router.add_routes(web.post(path, handler) for path, handler in hooks.items())
        app.router.add_post("/login", self._login)
        app.router.add_get("/me", self._me)
        app.router.add_get("/live", self._live)
        app.router.add_get("/output", self._output)
        app.router.add_get("/exec", self._exec)
        app.router.add_get("/ask/{what}", self._handle_read)
        app.router.add_post("/do/{what}", self._handle_change)
        app.router.add_get("/page/{name}", self._serve_static)
        app.router.add_get("/{path:.*}", self._serve_index)
        errors = create_rejection_log(__name__, HttpProcessingError, web.RequestPayloadError)
        self._runner = web.AppRunner(
            app, access_log=None, shutdown_timeout=0.5, logger=errors, auto_decompress=False
        )
        await self._runner.setup()
        server: Any = self._runner.server
        self._listener = BoundedServer(sock, partial(_create_protocol, server), tls)

    async def close(self) -> None:
        """Stop serving."""
        if self._listener is not None:
            self._listener.close()
        if self._runner is not None:
            await self._runner.cleanup()

    # --------------------------------------------------------------------------- access control

    def _authenticate(self, request: web.Request) -> web.Response | None:
        """Authenticate a request. Return an error response if it is rejected, otherwise None."""
        request_info = access.RequestInfo(
            method=request.method,
            host=request.headers.get("Host", ""),
            origin=request.headers.get("Origin", ""),
            is_websocket=request.headers.get("Upgrade", "").lower() == "websocket",
        )
        if reason := access.rejection_reason(request_info, self._origins):
            return _error_response(403, reason)
        user = self._authenticator.user_of(_session_key(request), request.remote or "")
        if user is not None:
            request[USER] = user
            assert self._listener is not None
            self._listener.mark_authenticated(request.transport)
        elif not self._is_public(request):
            return self._unauthorized("Run this command and open the link that it prints")
        return None

    def _is_public(self, request: web.Request) -> bool:
        return request.match_info.handler in (
            self._login,
            self._serve_static,
            self._serve_index,
        )

    async def _serve(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Authorize a request, check its size, and handle it, charging the work to the user's
        account.

        Raises:
            CallError: The user lacks permission or has exceeded a quota.
        """
        if self._is_public(request):
            return await handler(request)
        path = request.path
        action = SESSION_ACTIONS.get(path) or (await _import_changes()).ACTIONS.get(path)
        if action is None:
            return _error_response(404, "unknown action")
        account = self._authenticator.account_for(request[USER])
        size = request.content_length

        async def serve() -> web.StreamResponse:
            account.authorize(action.call)
            if request.body_exists and (size is None or size > action.limit_bytes):
                return _error_response(
                    413, f"request body too large: the limit is {action.limit_bytes} bytes"
                )
            return await handler(request)

        current_account.set(account)
        # WebSockets count toward the stream quota instead.
        is_socket = request.match_info.handler in (self._live, self._output, self._exec)
        return await account.charge(
            serve(), None if is_socket else min(size or 0, action.limit_bytes)
        )

    async def _login(self, request: web.Request) -> web.StreamResponse:
        # Never read a large body from an unauthenticated client.
        if request.content_length is None or request.content_length > LOGIN_LIMIT_BYTES:
            return _error_response(
                413, "invalid login request: the body is too large or has no Content-Length"
            )
        token = _decode(await request.read()).get("token")
        try:
            key = (
                await self._authenticator.log_in(token, _client_port(request))
                if isinstance(token, str) and token.isascii()
                else None
            )
        except client.ClientError as error:
            return _error_response(503, str(error))
        if key is None:
            return self._unauthorized(
                "This link is invalid or has expired. Run this command to get a new one"
            )
        return web.json_response({"key": key}, headers={"Cache-Control": "no-store"})

    def _unauthorized(self, message: str) -> web.Response:
        return _error_response(401, message, command=self._authenticator.command)

    # ----------------------------------------------------------------------------- static files

    async def _serve_index(self, request: web.Request) -> web.StreamResponse:
        return self._static_response(request, "index.html")

    async def _serve_static(self, request: web.Request) -> web.StreamResponse:
        return self._static_response(request, request.match_info["name"])

    def _static_response(self, request: web.Request, name: str) -> web.StreamResponse:
        if name not in self._files:
            return _error_response(404, "file not found")
        body, etag = self._files[name]
        headers = {**access.SECURITY_HEADERS, "Cache-Control": "no-cache", "ETag": etag}
        if request.headers.get("If-None-Match") == etag:
            return web.Response(status=304, headers=headers)
        content_type = CONTENT_TYPES[Path(name).suffix]
        return web.Response(body=body, headers={**headers, "Content-Type": content_type})

    # -------------------------------------------------------------------------------------- API

    def _describe_user(self, user: User) -> dict[str, object]:
        return {
            "user": user.name,
            "role": user.role.value,
            "hidden_pages": list_hidden_pages(user.role),
            "at": self._authenticator.at,
        }

    async def _me(self, request: web.Request) -> web.StreamResponse:
        return web.Response(
            body=_encode(self._describe_user(request[USER])), content_type="application/json"
        )

    async def _live(self, request: web.Request) -> web.StreamResponse:
        """Stream the user's identity, a snapshot of the cluster, and then incremental updates."""

        async def stream(sock: web.WebSocketResponse) -> None:
            await sock.send_str(_encode(self._describe_user(request[USER])).decode())
            with self._use_follower(request[USER]) as follower:
                viewer = follower.join()
                try:
                    await self._send_while_open(sock, _send_all(sock, viewer.next))
                finally:
                    follower.leave(viewer)

        return await self._run_websocket(request, stream)

    async def _output(self, request: web.Request) -> web.StreamResponse:
        """Stream task logs."""
        lines = read_logs(self._authenticator.cluster_for(request[USER]), dict(request.query))
        return await self._run_websocket(
            request, lambda sock: self._send_while_open(sock, _send_logs(sock, lines))
        )

    async def _exec(self, request: web.Request) -> web.StreamResponse:
        """Run a command in a task with a terminal attached."""
        cluster, params = self._authenticator.cluster_for(request[USER]), dict(request.query)
        return await self._run_websocket(
            request, lambda sock: terminals.serve(sock, cluster, params, self._env.tasks)
        )

    async def _run_websocket(
        self,
        request: web.Request,
        work: Callable[[web.WebSocketResponse], Awaitable[None]],
    ) -> web.WebSocketResponse:
        """Open a WebSocket and run `work` on it until it finishes or the user loses access."""
        sock = web.WebSocketResponse(
            heartbeat=PING_PERIOD_S,
            compress=True,
            protocols=(SUBPROTOCOL,),
            max_msg_size=SESSION_ACTIONS[request.path].limit_bytes,
        )
        await sock.prepare(request)
        try:
            await self._authenticator.attend(request[USER], work(sock))
        except CallError:
            await sock.close(code=LOGGED_OUT)
        return sock

    async def _send_while_open(
        self, sock: web.WebSocketResponse, sender: Coroutine[Any, Any, None]
    ) -> None:
        task = self._env.tasks.spawn("ui/viewer", current_account.get().charge(sender))
        try:
            async for _ in sock:
                pass
        finally:
            task.cancel()

    async def _handle_read(self, request: web.Request) -> web.StreamResponse:
        """Handle a read request."""
        user = request[USER]
        params = {**request.query, "at": self._authenticator.at, "caller": user.name}
        cluster, name = self._authenticator.cluster_for(user), request.match_info["what"]
        changes = await _import_changes()
        async with current_account.get().build_response():
            return await _respond(changes.perform_read(cluster, user.role, name, params))

    async def _handle_change(self, request: web.Request) -> web.StreamResponse:
        """Plan or apply a change."""
        params = {**_decode(await request.read()), "at": self._authenticator.at}
        cluster, name = self._authenticator.cluster_for(request[USER]), request.match_info["what"]
        changes = await _import_changes()
        return await _respond(changes.change_as(cluster, request[USER].role, name, params))


_STATUS: dict[type[Exception], int] = {
    client.InvalidArgument: 400,
    client.PermissionDenied: 403,
    client.NotFound: 404,
    client.Unavailable: 503,
    client.OutcomeUnknown: 504,
}


async def _import_changes() -> Any:
    """Import `skep.ui.changes` on demand, in a thread.

    The import takes about 0.25 s, which is too long to block a manager's event loop.
    """
    loop = asyncio.get_running_loop()
    return await loop.run_in_executor(None, importlib.import_module, "skep.ui.changes")


async def _respond(work: Awaitable[object]) -> web.Response:
    try:
        result = await work
    except BadRequest as error:
        result = {"problem": str(error), "problems": error.problems}
        return web.Response(status=400, body=_encode(result), content_type="application/json")
    except BudgetExceeded as error:
        return _error_response(
            413, f"this request {error}; use the 'skep' command, which has no such limit"
        )
    except client.ClientError as error:
        return _client_error_response(error)
    body = _encode(result)
    current_account.get().hold_response(len(body))
    return web.Response(body=body, content_type="application/json")


def _client_error_response(error: client.ClientError) -> web.Response:
    return _error_response(_STATUS.get(type(error), 409), str(error))


def _load_file(path: Path) -> tuple[bytes, str]:
    body = path.read_bytes()
    return body, f'"{hashlib.sha256(body).hexdigest()[:16]}"'


def _client_port(request: web.Request) -> int:
    """Return the client's source port, or 0 if the connection is closed."""
    peer = None if request.transport is None else request.transport.get_extra_info("peername")
    return int(peer[1]) if peer else 0


def _session_key(request: web.Request) -> str:
    """Return the session key sent with a request, or "" if there is none.

    The key is not stored in a cookie because browsers send cookies to every port of a host, which
    would leak it to services published there.
    """
    scheme, _, key = request.headers.get("Authorization", "").partition(" ")
    if scheme != "Bearer":
        scheme, _, key = request.headers.get("Sec-WebSocket-Protocol", "").partition(",")
    # aiohttp decodes invalid bytes as surrogates, which cannot be encoded again.
    return key.strip() if scheme in ("Bearer", SUBPROTOCOL) and key.isascii() else ""


def _create_protocol(server: web.Server) -> asyncio.BaseProtocol:
    return server() if len(server.connections) < CONNECTIONS_LIMIT else _RejectingProtocol()


class _RejectingProtocol(asyncio.Protocol):
    def connection_made(self, transport: Any) -> None:
        transport.abort()


def _error_response(status: int, message: str, **extra: str) -> web.Response:
    return web.json_response(
        {"problem": message, **extra}, status=status, headers=access.SECURITY_HEADERS
    )


async def _send_all(
    sock: web.WebSocketResponse, next_batch: Callable[[], Awaitable[bytes]]
) -> None:
    with contextlib.suppress(ConnectionError, CallError):
        while True:
            text = (await next_batch()).decode()
            with current_account.get().hold_frame(len(text)):
                await sock.send_str(text)
    await sock.close()


async def _send_logs(sock: web.WebSocketResponse, batches: AsyncGenerator[Lines, None]) -> None:
    with contextlib.suppress(ConnectionError):
        try:
            async with contextlib.aclosing(batches):
                async for lines in batches:
                    await sock.send_str(_encode(lines).decode())
        except (client.ClientError, BadRequest) as error:
            await sock.send_str(_encode(Lines(problem=str(error))).decode())
        await sock.close()
