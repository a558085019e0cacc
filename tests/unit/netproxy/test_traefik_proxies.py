"""A real Traefik behind a tunnel that forwards HTTPS requests, and clients that imitate one."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from skep.domain.base import pairs, replace
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import HttpRoute, RouteTls, RunSpec, ServiceSpec, TaskSpec
from tests.unit.netproxy.routing import (
    HTTP_PORT,
    HTTPS_PORT,
    TARGET,
    Web,
    insecure_tls,
    routing,
    run_scenario,
    service,
    snapshot,
)

pytestmark = pytest.mark.host("micromamba")

TUNNEL, STRANGER, CLIENT = "127.0.0.77", "127.0.0.78", "198.51.100.7"
LABELS = {
    "routers.admin.rule": "Host(`b.org`) && PathPrefix(`/admin`)",
    "routers.admin.tls": "true",
    "routers.admin.middlewares": "login",
    "routers.old.rule": "Host(`b.org`) && PathPrefix(`/old`, `/older`)",
    "routers.old.tls": "true",
    "routers.old.middlewares": "login",
    "routers.files.rule": "Host(`b.org`) && PathPrefix(`/files`)",
    "routers.files.tls": "true",
    "routers.files.middlewares": "gzip",
    "middlewares.login.basicauth.users": "ada:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=",
    "middlewares.gzip.compress": "true",
}
SPEC = ServiceSpec(
    name="b",
    task=TaskSpec(run=RunSpec(command=("web",))),
    routes=(HttpRoute(host="b.org", port=TARGET, tls=RouteTls.AUTO),),
    labels=pairs({f"traefik.http.{key}": value for key, value in LABELS.items()}),
)


async def forward(host: str, source: str, port: int, path: str = "/", scheme: str = "https") -> int:
    """Send a request as a proxy would for `CLIENT`, and return the status."""
    tls = insecure_tls() if port == HTTPS_PORT else None
    reader, writer = await asyncio.open_connection(host, port, ssl=tls, local_addr=(source, 0))
    headers = f"Host: b.org\r\nX-Forwarded-Proto: {scheme}\r\nX-Forwarded-For: {CLIENT}\r\n"
    writer.write(f"GET {path} HTTP/1.1\r\n{headers}\r\n".encode())
    status = int((await reader.readline()).split()[1])
    writer.transport.abort()
    return status


def test_only_a_trusted_proxy_is_believed_and_it_bypasses_no_login(tmp_path: Path) -> None:
    async def scenario() -> None:
        web = await Web().start()
        site = replace(service("b", web), router_labels=routing_of(SPEC).labels)
        async with routing(tmp_path, [web], trusted=("10.0.0.0/8", f"{TUNNEL}/32")) as running:
            server, host = running
            await server.update(snapshot(2, web, others=(site,)))
            while await forward(host, TUNNEL, HTTPS_PORT) != 200:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            for port in (HTTP_PORT, HTTPS_PORT):
                assert await forward(host, TUNNEL, port) == 200
                assert f"x-forwarded-for: {CLIENT}, {TUNNEL}\r".encode() in web.last_head
                assert b"x-forwarded-proto: https\r" in web.last_head
            assert await forward(host, TUNNEL, HTTP_PORT, scheme="http") == 301

            for path in ("/", "/admin"):
                assert await forward(host, STRANGER, HTTP_PORT, path) == 301
            assert await forward(host, STRANGER, HTTPS_PORT) == 200
            assert CLIENT.encode() not in web.last_head

            for path in ("/admin", "/old"):
                assert await forward(host, TUNNEL, HTTPS_PORT, path) == 401
                for scheme in ("https", "wss"):
                    assert await forward(host, TUNNEL, HTTP_PORT, path, scheme) == 403
            assert await forward(host, TUNNEL, HTTP_PORT, "/files") == 200

    run_scenario(scenario)
