"""Tests for a real Traefik with a netproxy: connection reuse, task removal and slow clients."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from skep.domain.base import ServiceId, replace
from skep.domain.ingress import PING_PORT
from skep.domain.messages.endpoints import TrafficSplit
from skep.netproxy.router.adapters.server import RouterServer
from skep.netproxy.router.core import series
from tests.unit.netproxy.routing import (
    HTTP_PORT,
    HTTPS_PORT,
    OK,
    Web,
    insecure_tls,
    routing,
    run_scenario,
    send_requests,
    service,
    snapshot,
    wait_until_routed,
)

pytestmark = pytest.mark.host("micromamba")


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

    async def scenario() -> None:
        web = await Web().start()
        async with routing(tmp_path, [web], *limits) as (_, host):
            for port, tls in ((HTTP_PORT, None), (HTTPS_PORT, insecure_tls())):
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


ADMIN = {
    "routers.admin.rule": "Host(`b.org`) && PathPrefix(`/admin`)",
    "routers.admin.entrypoints": "web",
    "routers.admin.middlewares": "auth",
}
PASSWORD = {"middlewares.auth.basicauth.users": "nobody:x"}


def test_requests_of_a_dropped_router_do_not_reach_a_broader_one(tmp_path: Path) -> None:
    cases: tuple[tuple[dict[str, str], bytes], ...] = (
        (PASSWORD, b"401"),
        ({}, b"403"),
        ({"middlewares.auth.chain.middlewares": "missing"}, b"403"),
        ({"middlewares.auth.basicauth.usersfile": str(tmp_path / "missing")}, b"403"),
        ({**PASSWORD, "middlewares.other.unheard.of": "1"}, b"403"),
        ({**PASSWORD, "routers.admin.service": "missing"}, b"403"),
        ({"routers.admin.middlewares": "", "routers.admin.service": "noop@internal"}, b"418"),
        # The broader router has precedence, as it would in the original.
        ({"routers.admin.priority": "12"}, b"200"),
        # It has the same priority.
        ({"routers.admin.priority": "13"}, b"403"),
        ({**PASSWORD, "routers.admin.priority": "13"}, b"401"),
    )

    async def scenario() -> None:
        web = await Web().start()
        async with routing(tmp_path, [web]) as (server, host):
            for number, (labels, status) in enumerate(cases):
                others = (
                    service("site", web, **{"routers.a.rule": "Host(`b.org`)"}),
                    service("admin", web, **{"routers.a.rule": "Host(`c.org`)", **ADMIN, **labels}),
                    service("marker", web, **{"routers.a.rule": f"Host(`{number}.org`)"}),
                )
                await server.update(snapshot(2 + number, web, others=others))
                await wait_until_routed(host, b"%d.org" % number)
                [line] = await send_requests(host, 1, b"b.org", b"/admin")
                assert line.split()[1] == status, labels
                assert await send_requests(host, 1, b"b.org") == OK

    run_scenario(scenario)


def test_redirect_without_tls_does_not_take_https_requests(tmp_path: Path) -> None:
    labels, hosts = dict(PASSWORD), [f"{number}.org" for number in range(10)]
    for number, name in enumerate(hosts):
        # Traefik breaks ties by chance or by name, so both orders occur.
        plain, secure = (f"routers.{letter}{number}" for letter in ("pq", "qp")[number % 2])
        for router, middleware in ((plain, "https-redirect"), (secure, "auth")):
            labels[f"{router}.rule"] = f"Host(`{name}`)"
            labels[f"{router}.entrypoints"] = "web,websecure"
            labels[f"{router}.middlewares"] = middleware
        labels[f"{secure}.tls"] = "true"

    async def scenario() -> None:
        web = await Web().start()
        async with routing(tmp_path, [web]) as (server, host):
            shop = service("shop", web, **labels, **{"routers.a.rule": "Host(`b.org`)"})
            await server.update(snapshot(2, web, others=(shop,)))
            await wait_until_routed(host, b"b.org")
            for name in hosts:
                lines = await send_requests(host, 1, name.encode(), tls=insecure_tls())
                assert lines == {b"HTTP/1.1 401 Unauthorized"}

    run_scenario(scenario)
