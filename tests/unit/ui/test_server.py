"""Tests for the web UI server's login, cross-site protection and API."""

from __future__ import annotations

import asyncio
import hashlib
import json
import socket
from collections.abc import Awaitable, Callable
from contextlib import closing, nullcontext

import aiohttp
import pytest

from skep import client
from skep.client import Cluster
from skep.domain.rows.users import UserRole
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.rpc.admission import UNAUTHENTICATED_TIMEOUT_S
from skep.ui.accounts import Account
from skep.ui.adapters.server import SUBPROTOCOL, XTERM_DIR, Server
from skep.ui.follower import Follower
from skep.ui.users import User
from tests.support.inprocess import ADDRESSES, InProcessCluster
from tests.support.silent_clients import overfill

pytestmark = pytest.mark.slow


TOKEN, KEY = "a-token", "a-key"
SPEC = ServiceSpec(name="web", replicas=2, task=TaskSpec(run=RunSpec(command=("x",))))


class FakeAuthenticator:
    """An authenticator with a single user and a single login token."""

    command = "skep ui"
    at = " --context lab"

    def __init__(self, sdk: Cluster, role: UserRole) -> None:
        self._cluster = sdk
        self._role = role

    async def log_in(self, token: str, port: int) -> str | None:
        return KEY if token.encode() == TOKEN.encode() else None

    def user_of(self, key: str, address: str) -> User | None:
        return User(name="anna", role=self._role) if key.encode() == KEY.encode() else None

    def cluster_for(self, user: User) -> Cluster:
        return self._cluster

    def account_for(self, user: User) -> Account:
        return Account()

    async def attend(self, user: User, work: Awaitable[None]) -> None:
        await work


class Page:
    """An HTTP client that behaves like the web UI in a browser."""

    def __init__(self, http: aiohttp.ClientSession, base: str) -> None:
        self.http, self.base, self.key = http, base, ""

    async def log_in(self) -> None:
        status, body = await self.post("/login", {"token": TOKEN})
        assert status == 200
        self.key = json.loads(body)["key"]

    async def get(self, path: str, **headers: str) -> tuple[int, str]:
        headers = {"Authorization": f"Bearer {self.key}", **headers}
        async with self.http.get(self.base + path, headers=headers) as response:
            return response.status, await response.text()

    async def post(self, path: str, payload: object, origin: str = "") -> tuple[int, str]:
        headers = {"Origin": origin or self.base, "Authorization": f"Bearer {self.key}"}
        async with self.http.post(self.base + path, json=payload, headers=headers) as response:
            return response.status, await response.text()


def run(
    cluster: InProcessCluster,
    script: Callable[[Page], Awaitable[None]],
    role: UserRole = UserRole.ADMIN,
) -> None:
    """Run a script against a server."""

    async def go() -> None:
        env = cluster.env
        sdk = client.connect(ADDRESSES, env=env)
        await sdk.services.create(SPEC)
        follower = Follower(sdk, env, "test")
        server = Server(env, lambda _: nullcontext(follower), FakeAuthenticator(sdk, role))
        sock = socket.socket()
        sock.bind(("127.0.0.1", 0))
        base = f"http://127.0.0.1:{sock.getsockname()[1]}"
        await server.start(sock, frozenset((base,)))
        try:
            async with aiohttp.ClientSession() as http:
                await script(Page(http, base))
        finally:
            await server.close()

    asyncio.run(go())


def test_api_requires_login(cluster: InProcessCluster) -> None:
    async def script(page: Page) -> None:
        assert (await page.get("/service/web"))[0] == 200  # index.html contains no cluster data.
        assert (await page.get("/ask/service?ref=web"))[0] == 401
        assert (await page.get("/live", Origin=page.base))[0] == 401
        assert (await page.post("/do/scale", {"ref": "web", "replicas": 2}))[0] == 401
        assert (await page.post("/login", {"token": "a guess"}))[0] == 401
        await page.log_in()
        assert (await page.get("/ask/service?ref=web"))[0] == 200

    run(cluster, script)


def test_undecodable_keys_and_tokens_are_rejected(cluster: InProcessCluster) -> None:
    async def script(page: Page) -> None:
        assert (await page.post("/login", {"token": "\ud800"}))[0] in (400, 401)
        port = int(page.base.rpartition(":")[2])
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        head = f"GET /me HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nAuthorization: Bearer "
        writer.write(head.encode() + b"\xff\r\n\r\n")
        assert await reader.readline() == b"HTTP/1.1 401 Unauthorized\r\n"
        writer.close()

    run(cluster, script)


def test_cross_site_requests_are_rejected_even_with_valid_key(cluster: InProcessCluster) -> None:
    async def script(page: Page) -> None:
        await page.log_in()
        params = {"ref": "web", "replicas": 9, "is_confirmed": True}
        evil = "https://evil.example"
        assert (await page.post("/do/scale", params, evil))[0] == 403
        assert (await page.get("/live", Origin=evil, Upgrade="websocket"))[0] == 403
        assert (await page.get("/me", Host="evil.example"))[0] == 403
        assert '"replicas":2' in (await page.get("/ask/service?ref=web"))[1]

    run(cluster, script)


def test_login_sets_no_cookie(cluster: InProcessCluster) -> None:
    async def script(page: Page) -> None:
        headers = {"Origin": page.base}
        login = {"token": TOKEN}
        async with page.http.post(f"{page.base}/login", json=login, headers=headers) as response:
            assert response.status == 200
            assert "Set-Cookie" not in response.headers
        assert (await page.get("/me"))[0] == 401

    run(cluster, script)


def test_websocket_accepts_key_in_subprotocol(cluster: InProcessCluster) -> None:
    async def script(page: Page) -> None:
        await page.log_in()
        protocols = (SUBPROTOCOL, page.key)
        async with page.http.ws_connect(
            f"{page.base}/live", protocols=protocols, origin=page.base
        ) as live:
            assert '"user":"anna"' in await live.receive_str()
            assert '"is_complete":true' in await live.receive_str()

    run(cluster, script)


def test_change_is_applied_only_after_confirmation(cluster: InProcessCluster) -> None:
    async def script(page: Page) -> None:
        await page.log_in()
        params = {"ref": "web", "replicas": 3}
        status, plan = await page.post("/do/scale", params)
        assert status == 200
        assert "skep service scale web=3" in plan
        assert '"replicas":2' in (await page.get("/ask/service?ref=web"))[1]
        assert (await page.post("/do/scale", {**params, "is_confirmed": True}))[0] == 200
        assert '"replicas":3' in (await page.get("/ask/service?ref=web"))[1]

    run(cluster, script)


@pytest.mark.parametrize(
    ("role", "may"), [(UserRole.VIEWER, False), (UserRole.DEPLOYER, True), (UserRole.ADMIN, True)]
)
def test_offers_depend_on_the_role(cluster: InProcessCluster, role: UserRole, *, may: bool) -> None:
    async def script(page: Page) -> None:
        await page.log_in()
        assert ("deploy" in (await page.get("/ask/offers?page=stacks"))[1]) is may

    run(cluster, script, role)


def test_invalid_requests_get_error_responses(cluster: InProcessCluster) -> None:
    async def script(page: Page) -> None:
        await page.log_in()
        assert (await page.get("/ask/service?ref=nothing"))[0] == 404
        status, body = await page.get("/ask/service")
        assert (status, json.loads(body)["problem"]) == (400, "'ref' is required")
        assert (await page.post("/do/nothing", {}))[0] == 404
        assert (await page.post("/do/scale", {"ref": "web", "replicas": "x"}))[0] == 400
        assert (await page.post("/do/scale", []))[0] == 400

    run(cluster, script)


def test_xterm_is_served_as_released(cluster: InProcessCluster) -> None:
    checksums = (XTERM_DIR / "SHA256SUMS").read_text().splitlines()

    async def script(page: Page) -> None:
        for name in ("xterm.mjs", "xterm.css", "addon-fit.mjs", "addon-web-links.mjs"):
            _, body = await page.get(f"/page/{name}")
            assert f"{hashlib.sha256(body.encode()).hexdigest()}  {name}" in checksums

    run(cluster, script)


async def request_on(
    streams: tuple[asyncio.StreamReader, asyncio.StreamWriter], page: Page, key: str
) -> bytes:
    """Send a request on an open connection, and return the status code."""
    reader, writer = streams
    host = page.base.removeprefix("http://")
    writer.write(
        f"HEAD /me HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {key}\r\n\r\n".encode()
    )
    return (await reader.readuntil(b"\r\n\r\n")).split()[1]


def test_silent_connections_displace_only_anonymous_clients(cluster: InProcessCluster) -> None:
    async def script(page: Page) -> None:
        port = int(page.base.rpartition(":")[2])
        user, anonymous = [await asyncio.open_connection("127.0.0.1", port) for _ in range(2)]
        with closing(user[1]), closing(anonymous[1]):
            assert await request_on(user, page, KEY) == b"200"
            assert await request_on(anonymous, page, "a-guess") == b"401"
            await asyncio.to_thread(overfill, port)
            assert await anonymous[0].read() == b""
            assert await request_on(user, page, KEY) == b"200"

    run(cluster, script)


def test_authenticated_connections_are_limited(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("skep.ui.adapters.server.CONNECTIONS_LIMIT", 1)

    async def script(page: Page) -> None:
        await page.log_in()
        reader, writer = await asyncio.open_connection("127.0.0.1", page.base.rpartition(":")[2])
        with closing(writer):
            assert await asyncio.wait_for(reader.read(), UNAUTHENTICATED_TIMEOUT_S / 2) == b""

    run(cluster, script)
