"""Tests for a real Traefik with a netproxy: connection reuse, task removal and slow clients."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from skep.client.router_spec import Router, router_spec
from skep.domain.base import NetworkId, NodeId, ServiceId, TaskId, pairs, replace
from skep.domain.ingress import PING_PORT
from skep.domain.messages.endpoints import (
    Endpoint,
    NetworkEntry,
    RouterFiles,
    ServiceEndpoints,
    TrafficSplit,
)
from skep.domain.rows.objects import Attachment
from skep.domain.spec.service import PROCESS
from skep.netproxy.core.addressing import RelayAddressing
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.router.adapters.server import RouterServer
from skep.netproxy.router.core import series
from tests.support.traefik import install_traefik
from tests.unit.netproxy.support import fresh_host

HTTP_PORT, HTTPS_PORT, TARGET = 8180, 8543, 8080
LIMIT_S = 60.0
OK = {b"HTTP/1.1 200 OK"}
INGRESS = NetworkId("ingress")
NETWORK = NetworkEntry(network_id=INGRESS, name="ingress", vni=1, subnet="", is_ingress=True)
LABELS = {
    "traefik.http.routers.a.rule": "Host(`a.org`)",
    "traefik.http.routers.a.entrypoints": "web,websecure",
    "traefik.http.services.a.loadbalancer.server.port": str(TARGET),
}


class Web:
    """An HTTP task with keep-alive that responds once it has read the whole request body."""

    def __init__(self) -> None:
        self.host = fresh_host()
        self.connections: list[asyncio.StreamWriter] = []
        # Responses with the status 444 are held back.
        self.is_holding, self.can_respond = asyncio.Event(), asyncio.Event()

    async def start(self) -> Web:
        self._server = await asyncio.start_server(self._handle, self.host, TARGET)
        return self

    def kill(self) -> None:
        """Stop abruptly, like a process that does not handle the stop signal."""
        self._server.close()
        for writer in self.connections:
            writer.transport.abort()

    async def _handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections.append(writer)
        try:
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).lower()
                length = head.partition(b"content-length: ")[2].partition(b"\r\n")[0]
                await reader.readexactly(int(length or 0))
                # The path selects the status code.
                code = head.split()[1].partition(b"/status/")[2] or b"200"
                if code == b"444":
                    self.is_holding.set()
                    await self.can_respond.wait()
                writer.write(b"HTTP/1.1 " + code + b" OK\r\nContent-Length: 0\r\n\r\n")
        except (EOFError, OSError):
            writer.close()


def service(name: str, *tasks: Web, **labels: str) -> ServiceEndpoints:
    """Return a service with these tasks. Label keys are prefixed with "traefik.http."."""
    endpoints = (
        Endpoint(
            task_id=TaskId(task.host),
            node_id=NodeId("here"),
            address=task.host,
            attachments=(Attachment(network_id=INGRESS, address=""),),
        )
        for task in tasks
    )
    return ServiceEndpoints(
        service_id=ServiceId(name),
        name=name,
        endpoints=tuple(endpoints),
        router_labels=pairs(LABELS | {f"traefik.http.{key}": text for key, text in labels.items()}),
        routed=(TARGET,),
        stack=name,
    )


def snapshot(
    version: int, *tasks: Web, others: tuple[ServiceEndpoints, ...] = ()
) -> ClusterSnapshot:
    """Return a snapshot with a "web" service that has these tasks, plus other services."""
    services = (service("web", *tasks), *others)
    return ClusterSnapshot(
        version, {entry.service_id: entry for entry in services}, {}, {INGRESS: NETWORK}
    )


async def send_requests(
    host: str, count: int, name: bytes = b"a.org", path: bytes = b"/"
) -> set[bytes]:
    """Send `count` requests on one connection and return the distinct status lines."""
    reader, writer = await asyncio.open_connection(host, HTTP_PORT)
    status_lines = set()
    for _ in range(count):
        writer.write(b"POST %b HTTP/1.1\r\nHost: %b\r\nContent-Length: 2\r\n\r\nhi" % (path, name))
        head = await reader.readuntil(b"\r\n\r\n")
        length = head.lower().partition(b"content-length: ")[2].partition(b"\r\n")[0]
        await reader.readexactly(int(length))
        status_lines.add(head.partition(b"\r\n")[0])
    writer.close()
    return status_lines


async def wait_until_routed(host: str, name: bytes) -> None:
    """Wait until Traefik has loaded the rule for this host name."""
    while await send_requests(host, 1, name) != OK:  # noqa: ASYNC110
        await asyncio.sleep(0.02)


@asynccontextmanager
async def routing(
    directory: Path, tasks: list[Web], *settings: tuple[str, str]
) -> AsyncIterator[tuple[RouterServer, str]]:
    """Run Traefik with routes to the tasks, and yield the netproxy's server and Traefik's
    address.
    """
    host = fresh_host()
    server = RouterServer(directory, RelayAddressing(32, 1), host)
    await server.start()
    server.set_files(RouterFiles(ports=(HTTP_PORT, HTTPS_PORT)))
    await server.update(snapshot(1, *tasks))
    router = Router(PROCESS, install_traefik(), HTTP_PORT, HTTPS_PORT, settings=settings)
    run = router_spec(router, shares_machine=True).task.run
    texts = (*run.command, *run.args, run.working_dir)
    *command, working_dir = (
        text.replace("{{.Node.Address}}", host).replace("{{.Node.Router}}", str(directory))
        for text in texts
    )
    process = await asyncio.create_subprocess_exec(*command, cwd=working_dir)
    try:
        while not await server.has_limited_headers():  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        await wait_until_routed(host, b"a.org")
        yield server, host
    finally:
        process.kill()
        await process.wait()
        server.close()
        for task in tasks:
            task.kill()


def run_scenario(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    asyncio.run(asyncio.wait_for(scenario(), LIMIT_S))


def test_connections_to_tasks_are_reused(tmp_path: Path) -> None:
    async def scenario() -> None:
        web = await Web().start()
        async with routing(tmp_path, [web]) as (_, host):
            assert await send_requests(host, 200) == OK
            assert len(web.connections) < 20

    run_scenario(scenario)


def test_no_request_reaches_a_removed_or_dead_task(tmp_path: Path) -> None:
    async def scenario() -> None:
        remaining, removed, crashed = [await Web().start() for _ in range(3)]
        async with routing(tmp_path, [remaining, removed, crashed]) as (server, host):
            assert await send_requests(host, 20) == OK
            assert all(task.connections for task in (remaining, removed, crashed))
            await server.update(snapshot(2, remaining, crashed))
            removed.kill()
            assert await send_requests(host, 20) == OK
            # Once its pooled connections are gone, each request detects the failure when it
            # connects.
            crashed.kill()
            await send_requests(host, 2)
            assert await send_requests(host, 20) == OK

    run_scenario(scenario)


def test_service_cannot_affect_the_routing_of_another(tmp_path: Path) -> None:
    """Covers colliding names, a higher priority, and labels that Traefik cannot parse."""

    async def scenario() -> None:
        web, other = await Web().start(), await Web().start()
        named_alike = replace(
            service(
                "b", other, **{"routers.a.rule": "Host(`b.org`)", "routers.a.middlewares": "m"}
            ),
            created_at_ns=1,
        )
        competitors = (
            replace(
                named_alike,
                service_id=ServiceId("m"),
                name="m",
                stack="b",
                routed=(),
                router_labels=(("traefik.http.middlewares.m.addprefix.prefix", "/m"),),
            ),
            replace(service("c", other, **{"routers.a.priority": "999"}), created_at_ns=2),
            replace(service("d", other, **{"middlewares.m.unheard.of": "1"}), created_at_ns=3),
        )
        async with routing(tmp_path, [web]) as (server, host):
            await server.update(snapshot(2, web, others=(named_alike, *competitors)))
            await wait_until_routed(host, b"b.org")
            assert await send_requests(host, 9) == await send_requests(host, 9, b"b.org") == OK
            assert (bool(web.connections), len(other.connections)) == (True, 1)
        other.kill()

    run_scenario(scenario)


async def wait_for_series(server: RouterServer, host: str, name: bytes, *, exist: bool) -> None:
    """Let the netproxy scrape the router until series with this name exist, or are gone."""
    while True:
        await server.counters.read_history()
        reader, writer = await asyncio.open_connection(host, PING_PORT)
        writer.write(b"GET /metrics HTTP/1.0\r\n\r\n")
        page = await reader.read()
        writer.close()
        if (name in page) == exist:
            return
        await asyncio.sleep(0.02)


def test_status_codes_of_one_service_do_not_accumulate_in_the_router(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"CODES_LIMIT": 5, "STALE_LIMIT": 0, "PURGE_PERIOD_S": 0.2}.items():
        monkeypatch.setattr(series, name, value)
    monkeypatch.setattr(series, "PURGE_S", 0.1)

    async def scenario() -> None:
        web, other = await Web().start(), await Web().start()
        preview = service("pr", other, **{"routers.a.rule": "Host(`b.org`)"})
        async with routing(tmp_path, [web]) as (server, host):

            async def count_requests() -> dict[str, int]:
                live = await server.counters.read_live([ServiceId("web"), ServiceId("pr")])
                return {row.service_id: row.requests for row in live.services}

            await server.update(snapshot(2, web, others=(preview,)))
            await wait_until_routed(host, b"b.org")
            # This request outlives the names of its router and load balancer.
            reader, writer = await asyncio.open_connection(host, HTTP_PORT)
            writer.write(b"GET /status/444 HTTP/1.1\r\nHost: b.org\r\n\r\n")
            await other.is_holding.wait()
            before = (await count_requests())["web"]
            for code in range(700, 706):
                await send_requests(host, 1, b"b.org", b"/status/%d" % code)
            await wait_for_series(server, host, b"a-pr", exist=False)
            other.can_respond.set()
            assert await reader.readline() == b"HTTP/1.1 444 status code 444\r\n"
            writer.close()
            await wait_for_series(server, host, b'code="444"', exist=True)
            assert await send_requests(host, 3, b"b.org") == await send_requests(host, 7) == OK
            await wait_for_series(server, host, b"a-pr", exist=False)
            assert await count_requests() == {"web": before + 7}
        other.kill()

    run_scenario(scenario)


def test_a_reset_of_series_loses_no_requests_of_a_canary_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        web, stable = await Web().start(), await Web().start()
        split = TrafficSplit(revision=2, stable_revision=1)
        shop = replace(service("shop", stable, **{"routers.a.rule": "Host(`b.org`)"}), split=split)
        async with routing(tmp_path, [web]) as (server, host):

            async def count_attempts() -> int:
                [live] = (await server.counters.read_live([shop.service_id])).services
                return sum(bucket.requests for bucket in live.buckets)

            await server.update(snapshot(2, web, others=(shop,)))
            await wait_until_routed(host, b"b.org")
            before = await count_attempts()
            with monkeypatch.context() as patch:
                # Each of the 20 buckets gets a series.
                patch.setattr(series, "SERIES_LIMIT", 20)
                assert await send_requests(host, 20, b"b.org") == OK
                await server.counters.read_history()
            await wait_for_series(server, host, b"a-shop-", exist=False)
            assert await send_requests(host, 20, b"b.org") == OK
            await wait_for_series(server, host, b"a-shop~1-k00", exist=True)
            assert await count_attempts() == before + 40
        stable.kill()

    run_scenario(scenario)


def test_body_may_take_longer_than_headers(tmp_path: Path) -> None:
    limits = [
        (f"entryPoints.{name}.transport.respondingTimeouts.readTimeout", "1s")
        for name in ("web", "websecure")
    ]
    insecure_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    insecure_tls.check_hostname, insecure_tls.verify_mode = False, ssl.CERT_NONE

    async def scenario() -> None:
        web = await Web().start()
        async with routing(tmp_path, [web], *limits) as (_, host):
            for port, tls in ((HTTP_PORT, None), (HTTPS_PORT, insecure_tls)):
                upload = await asyncio.open_connection(host, port, ssl=tls)
                upload[1].write(b"POST / HTTP/1.1\r\nHost: a.org\r\nContent-Length: 2\r\n\r\n1")
                endless = await asyncio.open_connection(host, port, ssl=tls)
                endless[1].write(b"GET / HTTP/1.1\r\nHost: a.org\r\nX-")
                silent = await asyncio.open_connection(host, port)
                for reader, _ in (endless, silent):
                    assert b"200 OK" not in await reader.read()
                # These hit the timeout, and they were opened after the upload.
                upload[1].write(b"2")
                assert await upload[0].readline() == b"HTTP/1.1 200 OK\r\n"
                for _, writer in (upload, endless, silent):
                    writer.close()

    run_scenario(scenario)
