"""Tests for incremental listings, and for the batching of changes for the ingress router."""

from __future__ import annotations

import asyncio
import dataclasses
import random
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import uvloop

from skep.domain.base import NodeId, ServiceId, TaskId, pairs, replace
from skep.domain.ingress import APPLIED_PATH, PING_PORT
from skep.domain.messages.endpoints import Endpoint, ServiceEndpoints, TrafficSplit
from skep.domain.messages.netproxy_errors import NetproxyError
from skep.domain.rows.datapaths import PathState, PathTransport
from skep.domain.rows.objects import Attachment
from skep.domain.spec.canary import BUCKETS
from skep.netproxy.core.addressing import KernelAddressing
from skep.netproxy.core.dataplane import ROUTER_PAUSED
from skep.netproxy.core.deltamap import DeltaMap
from skep.netproxy.core.holding import HeldService, HolderPorts
from skep.netproxy.core.probes import PathKey
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.router.adapters.server import RouterServer, _serve
from skep.netproxy.router.core import pacing, series, services
from skep.netproxy.router.core.pacing import Pacer
from skep.netproxy.router.core.scrape import Scrape
from skep.netproxy.router.core.series import SeriesLimiter
from skep.netproxy.router.core.services import (
    NO_LISTING,
    ListingCache,
    LocalPorts,
    TargetCache,
    affects_router,
    build_listing,
    can_defer,
    targets,
)
from tests.unit.netproxy.routing import (
    INGRESS,
    NETWORK,
    connect_as_router,
    http_get,
    run_scenario,
    serving,
)

PORTS = LocalPorts(1, 2)
NAMES = ("a", "b", "c", "d")


def task(number: int) -> Endpoint:
    address = f"10.0.0.{number}"
    return Endpoint(
        task_id=TaskId(f"t{number}"),
        node_id=NodeId(f"n{number % 3}"),
        address=address,
        attachments=(Attachment(network_id=INGRESS, address=address),),
    )


def site(name: str, *numbers: int, inactive: tuple[int, ...] = ()) -> ServiceEndpoints:
    labels = {
        "traefik.http.routers.r.rule": f"Host(`{name}`)",
        "traefik.http.routers.r.entrypoints": "web",
        "traefik.http.services.s.loadbalancer.server.port": "80",
    }
    return ServiceEndpoints(
        service_id=ServiceId(name),
        name=name,
        endpoints=tuple(map(task, numbers)),
        inactive_endpoints=tuple(map(task, inactive)),
        router_labels=pairs(labels),
        routed=(80,),
    )


def cluster(version: int, *rows: ServiceEndpoints) -> ClusterSnapshot:
    return ClusterSnapshot(version, {row.service_id: row for row in rows}, {}, {INGRESS: NETWORK})


def draw_service(rng: random.Random, name: str) -> ServiceEndpoints:
    """Return a service that may share hosts, middlewares and load balancers with the others."""
    router, balancer = "traefik.http.routers.r", f"traefik.http.services.{name}"
    labels = {
        f"{router}.rule": f"Host(`{rng.choice(NAMES)}`)",
        f"{router}.entrypoints": rng.choice(("web", "websecure")),
        f"{balancer}.loadbalancer.server.port": rng.choice(("80", "81")),
    }
    optional = {
        f"{router}.middlewares": "auth",
        f"{router}.service": rng.choice(NAMES),
        "traefik.http.middlewares.auth.basicauth.users": name,
    }
    labels |= {key: text for key, text in optional.items() if rng.random() < 0.4}
    service = replace(
        site(name),
        router_labels=pairs(labels) if rng.random() < 0.9 else (),
        stack=rng.choice(("", "shop")),
        created_at_ns=rng.randrange(3),
    )
    if rng.random() < 0.1:
        holder = HolderPorts({})
        return HeldService(
            service_id=service.service_id, name=name, router_labels=pairs(labels), holder=holder
        )
    return service


def change_service(rng: random.Random, service: ServiceEndpoints) -> ServiceEndpoints:
    if rng.random() < 0.2:
        buckets = tuple(range(rng.choice((0, 1, BUCKETS))))
        split = TrafficSplit(revision=2, stable_revision=1, buckets=buckets)
        service = replace(service, split=rng.choice((None, split)))
    tasks = tuple(map(task, rng.sample(range(6), rng.randrange(4))))
    if service.split is not None:
        canaries = tuple(item.task_id for item in tasks if rng.random() < 0.5)
        service = replace(service, split=replace(service.split, task_ids=canaries))
    serving_count = rng.randint(0, len(tasks))
    return replace(
        service, endpoints=tasks[:serving_count], inactive_endpoints=tasks[serving_count:]
    )


@pytest.mark.parametrize("seed", range(10))
def test_incremental_listing_equals_a_listing_built_from_scratch(seed: int) -> None:
    rng, addressing, limiter = random.Random(seed), KernelAddressing(), SeriesLimiter()
    cache, target_cache = ListingCache(), TargetCache(addressing)
    rows, snapshot = DeltaMap[ServiceId, ServiceEndpoints](), cluster(1)
    listing, has_progress, traced = NO_LISTING, False, list[ServiceId]()
    for step in range(200):
        key, draw = ServiceId(rng.choice(NAMES)), rng.random()
        if key not in rows or draw < 0.1:
            rows = rows.with_changes({key: draw_service(rng, key)})
        elif draw < 0.15:
            rows = rows.with_changes({key: None})
        elif draw < 0.2:
            path = PathKey(NodeId(f"n{rng.randrange(4)}"), PathTransport.VXLAN)
            snapshot = dataclasses.replace(snapshot, avoided={path: PathState.LOSSY})
        elif draw < 0.23:
            networks = {} if rng.random() < 0.3 else {INGRESS: NETWORK}
            snapshot = dataclasses.replace(snapshot, networks=networks)
        elif draw < 0.28:
            has_progress = not has_progress
        elif draw < 0.33:
            traced = rng.sample(list(rows), 1)
        elif draw < 0.4:
            # Too many status codes reset the service's series, and suspend its metrics.
            codes = range(rng.choice((1, series.CODES_LIMIT + 1)))
            keys = (f'code="{code}",router="r-{limiter.suffix_of(key)}@swarm"' for code in codes)
            scrape = Scrape(1.0, {text: [] for text in keys})
            limiter.review(scrape, list(rows.values()), step * series.SUSPENSION_S / 10)
        else:
            versions = (rows[key], change_service(rng, rows[key]))
            rows = rows.with_changes({key: versions[1]})
            if not affects_router(*versions):
                old, new = (targets(cluster(1, row), addressing) for row in versions)
                assert build_listing(old, PORTS) == build_listing(new, PORTS)
        snapshot = dataclasses.replace(snapshot, services=rows)
        if rng.random() < 0.2:
            continue  # Listings are built lazily, and may skip snapshots.
        inputs = (PORTS, (), listing, limiter)
        expected = build_listing(
            targets(snapshot, addressing), *inputs, has_progress=has_progress, traced=traced
        )
        located = target_cache.list_targets(snapshot)
        listing = build_listing(
            located, *inputs, has_progress=has_progress, traced=traced, cache=cache
        )
        assert listing == expected, step


def test_a_change_of_tasks_rebuilds_only_its_service(monkeypatch: pytest.MonkeyPatch) -> None:
    cache, addressing = ListingCache(), KernelAddressing()
    build_listing(targets(cluster(1, site("a", 1), site("b", 2)), addressing), PORTS, cache=cache)
    built, original = [], services._plain_service

    def record(target: services.Target, labels: dict[str, str], port: int) -> object:
        built.append(target.service.name)
        return original(target, labels, port)

    monkeypatch.setattr(services, "_plain_service", record)
    monkeypatch.delattr(services, "resolve_claims")
    build_listing(targets(cluster(2, site("a", 1), site("b", 3)), addressing), PORTS, cache=cache)
    assert built == ["b"]


def test_tasks_that_do_not_serve_cause_no_new_listing() -> None:
    addressing = KernelAddressing()
    first = build_listing(targets(cluster(1, site("a", 1)), addressing), PORTS)
    assert not affects_router(site("a", 1), site("a", 1, inactive=(2,)))
    starting = cluster(2, site("a", 1, inactive=(2,)))
    assert build_listing(targets(starting, addressing), PORTS, before=first) is first


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (site("a", 1), site("a", 1, 2), True),
        (site("a", 1, 2), site("a", 2, 3, inactive=(1,)), True),
        (site("a", 1), site("a", 2, inactive=(1,)), False),
        (site("a", 1), site("a"), True),
        (site("a"), site("a", 1), False),
        (site("a", 1), site("a", 2), False),
        (site("a", 1), replace(site("a", 1), router_labels=()), False),
        (site("a", 1), None, False),
        (None, site("a", 1), False),
    ],
)
def test_only_changes_of_tasks_that_end_no_outage_can_wait(
    before: ServiceEndpoints | None, after: ServiceEndpoints | None, *, expected: bool
) -> None:
    assert can_defer(before, after) is expected


def test_a_stream_of_changes_gets_one_listing_per_pause() -> None:
    pacer, entries, sent_at = Pacer(), round(1 / pacing.PAUSE_S_PER_ENTRY), []
    for now in (tick / 8 for tick in range(41)):
        if now >= pacer.due_at:
            pacer.record_listing(now, entries)
            sent_at.append(now)
    assert sent_at == [0, 0.125, 0.25, 1, 2, 3, 4, 5]


def test_urgent_and_large_listings_do_not_extend_the_pause() -> None:
    pacer = Pacer()
    for _ in range(10):
        pacer.record_listing(0.0, 1_000_000)
    assert pacer.due_at == pacing.MAX_PAUSE_S


class FakeRouter:
    """A router that applies each listing as soon as it has fetched it."""

    def __init__(self, server: RouterServer, fetch: Callable[[], Awaitable[str]]) -> None:
        self.server, self._fetch, self.listed = server, fetch, ""

    async def apply(self, snapshot: ClusterSnapshot) -> tuple[NetproxyError, ...]:
        """Update the server with a snapshot that must reach the router."""
        fetching = asyncio.ensure_future(self._fetch())
        updating = asyncio.ensure_future(self.server.update(snapshot))
        self.listed = await fetching
        return await updating

    async def ping(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        path = (await reader.readline()).decode().split()[1]
        is_applied = path.startswith(APPLIED_PATH) and f"`{path}`" in self.listed
        writer.write(f"HTTP/1.1 {200 if is_applied else 404} -\r\n".encode())
        writer.close()


@asynccontextmanager
async def fake_router(directory: Path) -> AsyncIterator[FakeRouter]:
    async with serving(directory) as (server, host):
        connection = await connect_as_router(directory)
        router = FakeRouter(server, lambda: http_get(*connection, "/services"))
        async with await asyncio.start_server(router.ping, host, PING_PORT):
            await http_get(*connection, "/_ping")
            yield router
            connection[1].close()


def set_pause(monkeypatch: pytest.MonkeyPatch, pause_s: float) -> None:
    monkeypatch.setattr(pacing, "CREDIT_S", 0.0)
    monkeypatch.setattr(pacing, "PAUSE_S_PER_ENTRY", pause_s)
    monkeypatch.setattr(pacing, "MAX_PAUSE_S", pause_s)


def test_changes_are_reported_as_deferred_until_the_router_has_applied_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_pause(monkeypatch, 3600.0)

    async def scenario() -> None:
        async with fake_router(tmp_path) as router:
            assert await router.apply(cluster(1, site("a", 1, 4))) == ()
            assert await router.server.update(cluster(2, site("a", 1, 2, 4))) == (ROUTER_PAUSED,)
            replaced = site("a", 2, 4, inactive=(1,))
            for version in (3, 4):
                errors = await router.server.update(cluster(version, replaced))
                assert errors == (ROUTER_PAUSED,)
            # A new route does not wait, and takes the deferred changes with it.
            assert await router.apply(cluster(5, replaced, site("b", 3))) == ()
            assert "10.0.0.1/32" not in router.listed
            assert "10.0.0.2/32" in router.listed

    run_scenario(scenario)


def test_deferred_change_is_due_when_the_pause_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_pause(monkeypatch, 0.0)

    async def scenario() -> None:
        async with fake_router(tmp_path) as router:
            await router.apply(cluster(1, site("a", 1, 2)))
            due, smaller = asyncio.Event(), cluster(2, site("a", 2))
            router.server.on_due = due.set
            with monkeypatch.context() as patch:
                # The clock stands still, just before the pause ends.
                now = router.server._pacer.due_at - 0.001
                patch.setattr(asyncio.get_running_loop(), "time", lambda: now)
                assert await router.server.update(smaller)
            await due.wait()
            assert await router.apply(smaller) == ()
            assert "10.0.0.1/32" not in router.listed

    run_scenario(scenario)


def test_router_avoids_an_impaired_path_without_another_change(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with fake_router(tmp_path) as router:
            await router.apply(snapshot := cluster(1, site("a", 1, 2)))
            avoided = {PathKey(task(1).node_id, PathTransport.VXLAN): PathState.LOSSY}
            await router.apply(dataclasses.replace(snapshot, avoided=avoided))
            assert "10.0.0.1/32" not in router.listed

    run_scenario(scenario)


def test_request_that_is_held_during_a_shutdown_ends_without_an_error() -> None:
    """uvloop, unlike asyncio, raises RuntimeError for a write to a closed transport."""

    async def scenario() -> None:
        near, far = socket.socketpair()
        with far:
            far.sendall(b"GET /services HTTP/1.1\r\n\r\n")
            reader, writer = await asyncio.open_unix_connection(sock=near)

            async def shut_down(path: str) -> bytes:
                writer.transport.abort()
                await writer.wait_closed()
                return b"[]"

            await _serve(reader, writer, shut_down)

    uvloop.run(scenario())
