"""A minimal image registry for Docker Engine that can fail like real ones.

It implements the read half of the distribution protocol without TLS. Engines accept that on
127.0.0.1; those of tests do so on the networks of local clusters as well.
"""

from __future__ import annotations

import asyncio
import base64
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field

from aiohttp import web

from tests.support.images import MANIFEST, MANIFEST_LIST, Image, digest_of, list_of

TOKEN = "a-token-of-this-registry"
_PIECE = 64 * 1024


@dataclass
class Registry:
    """Its images, its behaviour, and the received requests.

    `auth` is "" for open access, "basic", or "token" (clients exchange their login for a token
    first). `fail_status` answers everything; `bytes_per_s` slows blobs down; `is_hung` answers
    nothing until the registry is closed.
    """

    auth: str = ""
    users: dict[str, str] = field(default_factory=dict)
    fail_status: int = 0
    fail_body: str = ""
    bytes_per_s: float | None = None
    is_hung: bool = False
    host: str = "127.0.0.1"
    port: int = 0
    asked: list[str] = field(default_factory=list)
    record_message: int = 0
    """The number of blobs being sent."""
    _manifests: dict[tuple[str, str], tuple[str, bytes]] = field(default_factory=dict)
    _blobs: dict[str, bytes] = field(default_factory=dict)
    _closing: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def server(self) -> str:
        return f"{self.host}:{self.port}"

    def put(self, repository: str, tag: str, image: Image) -> str:
        """Add an image; returns its name."""
        self._blobs.update(image.blobs)
        for reference in (tag, image.digest):
            self._manifests[repository, reference] = (MANIFEST, image.manifest)
        return f"{self.server}/{repository}:{tag}"

    def put_list(self, repository: str, tag: str, image: Image, architecture: str) -> str:
        """Add an image for one architecture only, with a manifest that says so."""
        name = self.put(repository, f"{tag}-{architecture}", image)
        body = list_of(image, architecture)
        for reference in (tag, digest_of(body)):
            self._manifests[repository, reference] = (MANIFEST_LIST, body)
        return f"{name.rpartition(':')[0]}:{tag}"

    def count(self, part: str) -> int:
        """The number of requests with this text in their paths."""
        return sum(part in each for each in self.asked)

    async def answer(self, request: web.Request) -> web.StreamResponse:
        self.asked.append(f"{request.method} {request.path}")
        if self.is_hung:
            await self._closing.wait()
        if self.fail_status:
            kind = "application/json" if self.fail_body.startswith("{") else "text/plain"
            return web.Response(status=self.fail_status, text=self.fail_body, content_type=kind)
        if request.path == "/token":
            return self._give_token(request)
        if (refusal := self._refuse(request)) is not None:
            return refusal
        if request.path in ("/v2", "/v2/"):
            return web.json_response({})
        repository, kind, reference = request.path.removeprefix("/v2/").rsplit("/", 2)
        if kind == "manifests":
            return self._manifest(request, repository, reference)
        blob = self._blobs.get(reference)
        if blob is None:
            return _error(404, "BLOB_UNKNOWN", "blob unknown to registry")
        return await self._blob(request, reference, blob)

    def _manifest(self, request: web.Request, repository: str, reference: str) -> web.Response:
        found = self._manifests.get((repository, reference))
        if found is None:
            return _error(404, "MANIFEST_UNKNOWN", "manifest unknown")
        media_type, body = found
        headers = {"Docker-Content-Digest": digest_of(body), "Content-Type": media_type}
        return web.Response(body=body, headers=headers)

    async def _blob(self, request: web.Request, reference: str, blob: bytes) -> web.StreamResponse:
        headers = {"Docker-Content-Digest": reference, "Content-Type": "application/octet-stream"}
        if self.bytes_per_s is None or request.method == "HEAD":
            return web.Response(body=blob, headers=headers)
        response = web.StreamResponse(headers={**headers, "Content-Length": str(len(blob))})
        self.record_message += 1
        try:
            await response.prepare(request)
            for place in range(0, len(blob), _PIECE):
                piece = blob[place : place + _PIECE]
                await response.write(piece)
                await asyncio.sleep(len(piece) / self.bytes_per_s)
        finally:
            self.record_message -= 1
        return response

    def _login(self, request: web.Request) -> str | None:
        scheme, _, words = request.headers.get("Authorization", "").partition(" ")
        if scheme != "Basic":
            return None
        user, _, password = base64.b64decode(words).decode().partition(":")
        return user if self.users.get(user) == password else None

    def _give_token(self, request: web.Request) -> web.Response:
        if self._login(request) is None:
            return _error(401, "UNAUTHORIZED", "incorrect username or password")
        return web.json_response({"token": TOKEN, "access_token": TOKEN, "expires_in": 300})

    def _refuse(self, request: web.Request) -> web.Response | None:
        if self.auth == "basic" and self._login(request) is None:
            challenge = 'Basic realm="tests"'
        elif self.auth == "token" and request.headers.get("Authorization") != f"Bearer {TOKEN}":
            challenge = f'Bearer realm="http://{self.server}/token",service="tests"'
        else:
            return None
        refusal = _error(401, "UNAUTHORIZED", "authentication required")
        refusal.headers["WWW-Authenticate"] = challenge
        return refusal


def _error(status: int, code: str, message: str) -> web.Response:
    return web.json_response({"errors": [{"code": code, "message": message}]}, status=status)


@asynccontextmanager
async def serving(registry: Registry) -> AsyncIterator[Registry]:
    """Serve it during the block."""
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", registry.answer)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    site = web.TCPSite(runner, registry.host, registry.port)
    await site.start()
    registry.port = runner.addresses[0][1]
    try:
        yield registry
    finally:
        registry._closing.set()
        await runner.cleanup()


@contextmanager
def served(registry: Registry) -> Iterator[Registry]:
    """The same for tests without an event loop: it runs one in a thread."""
    is_ready, loop = threading.Event(), asyncio.new_event_loop()
    end = asyncio.Event()

    async def serve() -> None:
        async with serving(registry):
            is_ready.set()
            await end.wait()

    thread = threading.Thread(target=loop.run_until_complete, args=(serve(),))
    thread.start()
    try:
        assert is_ready.wait(10.0)
        yield registry
    finally:
        loop.call_soon_threadsafe(end.set)
        thread.join()
        loop.close()
