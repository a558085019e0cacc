"""The web UI's HTTP server, built on aiohttp."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import importlib
import socket
import ssl
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any

import msgspec
from aiohttp import web
from aiohttp.http import HttpProcessingError

from skep import client
from skep.client.env import ClientEnv
from skep.client.errors import from_call
from skep.errors import BudgetExceeded, CallError
from skep.runtime.rejections import create_rejection_log
from skep.ui.accounts import current_account
from skep.ui.actions import ACTIONS
from skep.ui.adapters import terminals
from skep.ui.adapters.connections import Connections
from skep.ui.calls import Wrong
from skep.ui.core import access
from skep.ui.follower import Follower
from skep.ui.output import Lines, follow
from skep.ui.users import Door, User, allowed

PAGE = Path(__file__).parents[1] / "static"
KINDS = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
    ".yaml": "text/plain; charset=utf-8",
}
LOGIN_LIMIT_BYTES = 1024
BACKLOG = 128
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

    def __init__(self, env: ClientEnv, use_follower: UseFollower, door: Door) -> None:
        self._env = env
        self._use_follower = use_follower
        self._door = door
        self._origins: frozenset[str] | None = None
        self._runner: web.AppRunner | None = None
        self._connections: Connections
        self._listening: asyncio.Server | None = None
        self._files = {path.name: _file(path) for path in PAGE.iterdir() if path.suffix in KINDS}

    async def start(
        self,
        sock: socket.socket,
        origins: frozenset[str] | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        """Start serving on a bound socket.

        Args:
            sock: The socket to listen on.
            origins: Allowed origins. None allows any hostname that resolves to this host.
            tls: TLS context, or None for plain HTTP.
        """
        self._origins = origins

        @web.middleware
        async def authorize(request: web.Request, handler: Handler) -> web.StreamResponse:
            try:
                return self._refusal(request) or await self._serve(request, handler)
            except (msgspec.DecodeError, RecursionError, ConnectionError) as error:
                return _problem(400, str(error))
            except CallError as error:
                return _client_problem(from_call(error))

        body_limit = max(action.limit_bytes for action in ACTIONS.values())
        app = web.Application(middlewares=[authorize], client_max_size=body_limit)
        app.router.add_post("/login", self._login)
        app.router.add_get("/me", self._me)
        app.router.add_get("/live", self._live)
        app.router.add_get("/output", self._output)
        app.router.add_get("/exec", self._exec)
        app.router.add_get("/ask/{what}", self._ask)
        app.router.add_post("/do/{what}", self._do)
        app.router.add_get("/page/{name}", self._file)
        app.router.add_get("/library/{name}", self._library)
        app.router.add_get("/{path:.*}", self._page)
        errors = create_rejection_log(__name__, HttpProcessingError, web.RequestPayloadError)
        self._runner = web.AppRunner(
            app, access_log=None, shutdown_timeout=0.5, logger=errors, auto_decompress=False
        )
        await self._runner.setup()
        server: Any = self._runner.server
        self._connections = Connections(server, self._env.clock)
        accept: Any = self._connections.accept
        self._listening = await asyncio.get_running_loop().create_server(
            accept, sock=sock, ssl=tls, backlog=BACKLOG
        )

    async def close(self) -> None:
        """Stop serving."""
        if self._listening is not None:
            self._listening.close()
        if self._runner is not None:
            await self._runner.cleanup()

    # --------------------------------------------------------------------------- access control

    def _refusal(self, request: web.Request) -> web.Response | None:
        """Authenticate a request. Return an error response if it is rejected, otherwise None."""
        request_info = access.Asked(
            method=request.method,
            host=request.headers.get("Host", ""),
            origin=request.headers.get("Origin", ""),
            is_socket=request.headers.get("Upgrade", "").lower() == "websocket",
        )
        if reason := access.refusal(request_info, self._origins):
            return _problem(403, reason)
        user = self._door.user_of(_key_of(request), request.remote or "")
        if user is not None:
            request[USER] = user
            self._connections.is_of_user(request.protocol)
        elif not self._is_public(request):
            return self._logged_out("Run this command and open the link that it prints")
        return None

    def _is_public(self, request: web.Request) -> bool:
        return request.match_info.handler in (self._login, self._file, self._library, self._page)

    async def _serve(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Authorize a request, check its size, and handle it, charging the work to the user's
        account.

        Raises:
            CallError: The user lacks permission or has exceeded a quota.
        """
        if self._is_public(request):
            return await handler(request)
        action = ACTIONS.get(request.path)
        if action is None:
            return _problem(404, "unknown action")
        account = self._door.account_for(request[USER])
        size = request.content_length

        async def serve() -> web.StreamResponse:
            account.authorize(action.call)
            if request.body_exists and (size is None or size > action.limit_bytes):
                return _problem(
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
            return _problem(
                413, "invalid login request: the body is too large or has no Content-Length"
            )
        token = _decode(await request.read()).get("token")
        try:
            key = (
                await self._door.log_in(token, _port_of(request))
                if isinstance(token, str) and token.isascii()
                else None
            )
        except client.ClientError as error:
            return _problem(503, str(error))
        if key is None:
            return self._logged_out(
                "This link is invalid or has expired. Run this command to get a new one"
            )
        return web.json_response({"key": key}, headers={"Cache-Control": "no-store"})

    def _logged_out(self, why: str) -> web.Response:
        return _problem(401, why, command=self._door.command)

    # ----------------------------------------------------------------------------- static files

    async def _page(self, request: web.Request) -> web.StreamResponse:
        return self._answer(request, "index.html")

    async def _file(self, request: web.Request) -> web.StreamResponse:
        return self._answer(request, request.match_info["name"])

    async def _library(self, request: web.Request) -> web.StreamResponse:
        """Serve an xterm.js file from its installed package."""
        path = terminals.library(request.match_info["name"])
        if path is None:
            return _problem(404, terminals.MISSING)
        headers = {**access.PAGE_HEADERS, "Content-Type": KINDS[path.suffix]}
        return web.FileResponse(path, headers=headers)

    def _answer(self, request: web.Request, name: str) -> web.StreamResponse:
        if name not in self._files:
            return _problem(404, "file not found")
        body, etag = self._files[name]
        headers = {**access.PAGE_HEADERS, "Cache-Control": "no-cache", "ETag": etag}
        if request.headers.get("If-None-Match") == etag:
            return web.Response(status=304, headers=headers)
        content_type = KINDS[Path(name).suffix]
        return web.Response(body=body, headers={**headers, "Content-Type": content_type})

    # -------------------------------------------------------------------------------------- API

    def _hello(self, user: User) -> dict[str, object]:
        actions = allowed(user.role)
        return {"user": user.name, "role": user.role.value, "may": actions, "at": self._door.at}

    async def _me(self, request: web.Request) -> web.StreamResponse:
        return web.Response(
            body=_encode(self._hello(request[USER])), content_type="application/json"
        )

    async def _live(self, request: web.Request) -> web.StreamResponse:
        """Stream the user's identity, a snapshot of the cluster, and then incremental updates."""

        async def stream(sock: web.WebSocketResponse) -> None:
            await sock.send_str(_encode(self._hello(request[USER])).decode())
            with self._use_follower(request[USER]) as follower:
                viewer = follower.join()
                try:
                    await self._send_while_open(sock, _send_all(sock, viewer.next))
                finally:
                    follower.leave(viewer)

        return await self._socket(request, stream)

    async def _output(self, request: web.Request) -> web.StreamResponse:
        """Stream task logs."""
        lines = follow(self._door.cluster_for(request[USER]), dict(request.query))
        return await self._socket(
            request, lambda sock: self._send_while_open(sock, _send_output(sock, lines))
        )

    async def _exec(self, request: web.Request) -> web.StreamResponse:
        """Run a command in a task with a terminal attached."""
        cluster, params = self._door.cluster_for(request[USER]), dict(request.query)
        return await self._socket(
            request, lambda sock: terminals.serve(sock, cluster, params, self._env.tasks)
        )

    async def _socket(
        self,
        request: web.Request,
        work: Callable[[web.WebSocketResponse], Awaitable[None]],
    ) -> web.WebSocketResponse:
        """Open a WebSocket and run `work` on it until it finishes or the user loses access."""
        sock = web.WebSocketResponse(
            heartbeat=PING_PERIOD_S,
            compress=True,
            protocols=(SUBPROTOCOL,),
            max_msg_size=ACTIONS[request.path].limit_bytes,
        )
        await sock.prepare(request)
        try:
            await self._door.attend(request[USER], work(sock))
        except CallError:
            await sock.close(code=LOGGED_OUT)
        return sock

    async def _send_while_open(
        self, sock: web.WebSocketResponse, sending: Coroutine[Any, Any, None]
    ) -> None:
        task = self._env.tasks.spawn("ui/viewer", current_account.get().charge(sending))
        try:
            async for _ in sock:
                pass
        finally:
            task.cancel()

    async def _ask(self, request: web.Request) -> web.StreamResponse:
        """Handle a read request."""
        read = (await _loaded("reads")).READS[request.match_info["what"]]
        cluster = self._door.cluster_for(request[USER])
        return await _answered(read(cluster, {**request.query, "at": self._door.at}))

    async def _do(self, request: web.Request) -> web.StreamResponse:
        """Plan or apply a change."""
        params = {**_decode(await request.read()), "at": self._door.at}
        cluster = self._door.cluster_for(request[USER])
        changes = await _loaded("changes")
        return await _answered(changes.change(cluster, request.match_info["what"], params))


_STATUS: dict[type[Exception], int] = {
    client.InvalidArgument: 400,
    client.PermissionDenied: 403,
    client.NotFound: 404,
    client.Unavailable: 503,
    client.OutcomeUnknown: 504,
}


async def _loaded(name: str) -> Any:
    """Import a `skep.ui` module on demand, in a thread.

    The import takes about 0.25 s, which is too long to block a manager's event loop.
    """
    loop = asyncio.get_running_loop()
    return await loop.run_in_executor(None, importlib.import_module, f"skep.ui.{name}")


async def _answered(work: Awaitable[object]) -> web.Response:
    try:
        result = await work
    except Wrong as error:
        result = {"problem": str(error), "problems": error.problems}
        return web.Response(status=400, body=_encode(result), content_type="application/json")
    except BudgetExceeded as error:
        return _problem(
            413, f"this request {error}; use the 'skep' command, which has no such limit"
        )
    except client.ClientError as error:
        return _client_problem(error)
    body = _encode(result)
    current_account.get().hold_response(len(body))
    return web.Response(body=body, content_type="application/json")


def _client_problem(error: client.ClientError) -> web.Response:
    return _problem(_STATUS.get(type(error), 409), str(error))


def _file(path: Path) -> tuple[bytes, str]:
    body = path.read_bytes()
    return body, f'"{hashlib.sha256(body).hexdigest()[:16]}"'


def _port_of(request: web.Request) -> int:
    """Return the client's source port, or 0 if the connection is closed."""
    peer = None if request.transport is None else request.transport.get_extra_info("peername")
    return int(peer[1]) if peer else 0


def _key_of(request: web.Request) -> str:
    """Return the session key sent with a request, or "" if there is none.

    The key is not stored in a cookie because browsers send cookies to every port of a host, which
    would leak it to services published there.
    """
    scheme, _, key = request.headers.get("Authorization", "").partition(" ")
    if scheme != "Bearer":
        scheme, _, key = request.headers.get("Sec-WebSocket-Protocol", "").partition(",")
    # aiohttp decodes invalid bytes as surrogates, which cannot be encoded again.
    return key.strip() if scheme in ("Bearer", SUBPROTOCOL) and key.isascii() else ""


def _problem(status: int, why: str, **more: str) -> web.Response:
    return web.json_response({"problem": why, **more}, status=status, headers=access.PAGE_HEADERS)


async def _send_all(sock: web.WebSocketResponse, following: Callable[[], Awaitable[bytes]]) -> None:
    with contextlib.suppress(ConnectionError):
        while True:
            await sock.send_str((await following()).decode())


async def _send_output(sock: web.WebSocketResponse, found: AsyncGenerator[Lines, None]) -> None:
    with contextlib.suppress(ConnectionError):
        try:
            async with contextlib.aclosing(found):
                async for lines in found:
                    await sock.send_str(_encode(lines).decode())
        except (client.ClientError, Wrong) as error:
            await sock.send_str(_encode(Lines(problem=str(error))).decode())
        await sock.close()
