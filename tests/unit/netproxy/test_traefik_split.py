"""Tests for the traffic split of canary releases, with a real Traefik."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import pytest

from skep.domain import ingress
from skep.domain.base import TaskId, replace
from skep.domain.messages.endpoints import RouterFiles, TrafficSplit
from skep.domain.messages.livemetrics import BucketCounts
from skep.domain.spec.canary import BUCKETS
from skep.netproxy.core.addressing import RelayAddressing
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.router.adapters.server import RouterServer
from tests.traffic.routed import Browser
from tests.unit.netproxy.routing import (
    HTTP_PORT,
    HTTPS_PORT,
    INGRESS,
    LIMIT_S,
    NETWORK,
    Web,
    routing,
    send_requests,
    service,
)

pytestmark = pytest.mark.host("micromamba")


class Named(Web):
    """A task that responds with its name."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self._response = f"HTTP/1.0 200 OK\r\n\r\n{name} 1".encode()

    async def _handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(4096)
        writer.write(self._response)
        writer.close()


def sticky(tasks: list[Web], buckets: Iterable[int] | None = None) -> ClusterSnapshot:
    """Return a service with sticky sessions. With `buckets`, its last task is a canary."""
    web = service("web", *tasks, **{"services.a.loadbalancer.sticky.cookie": "true"})
    if buckets is not None:
        ids = (TaskId(tasks[-1].host),)
        split = TrafficSplit(revision=2, stable_revision=1, task_ids=ids, buckets=tuple(buckets))
        web = replace(web, split=split)
    return ClusterSnapshot(2, {web.service_id: web}, {}, {INGRESS: NETWORK})


def test_split_preserves_sticky_sessions_and_survives_a_netproxy_restart(tmp_path: Path) -> None:
    browsers = [Browser("a.org") for _ in range(40)]

    async def visit(host: str) -> list[str]:
        return await asyncio.to_thread(lambda: [b.get(host).version for b in browsers])

    async def scenario() -> None:
        tasks = [await Named(name).start() for name in ("a", "b", "new")]
        async with asyncio.timeout(LIMIT_S), routing(tmp_path, [await Web().start()]) as running:
            server, host = running
            await server.update(sticky(tasks[:2]))
            homes = before = await visit(host)
            assert set(homes) == {"a", "b"}
            (cookie,) = browsers[0].cookies
            for count in (0, 2, 10, 20):
                await server.update(sticky(tasks, range(count)))
                now = await visit(host)
                assert {n for n in browsers[0].cookies if not n.startswith("skep_")} == {cookie}
                assert now.count("new") == 2 * count
                newcomer = Browser("a.org")
                for _ in range(BUCKETS):
                    # A whole round leaves the round robin where it was.
                    newcomer.cookies.clear()
                    await asyncio.to_thread(newcomer.get, host)
                is_assigned = any(name.startswith("skep_") for name in newcomer.cookies)
                assert is_assigned == (0 < count < BUCKETS)
                assert all(new in (old, "new") for old, new in zip(before, now, strict=True))
                before = now
            server.close()
            server = RouterServer(tmp_path, RelayAddressing(32, 1), host)
            await server.start()
            server.set_files(RouterFiles(ports=(HTTP_PORT, HTTPS_PORT)))
            assert set(await visit(host)) == {"new"}
            await server.update(sticky(tasks[:2]))
            while (names := set(await visit(host))) != {"a", "b"}:
                assert "" not in names
            server.close()
        for task in tasks:
            task.kill()

    asyncio.run(scenario())


def test_canary_is_not_credited_with_requests_from_before_the_reload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        tasks = [await Web().start() for _ in range(2)]
        async with asyncio.timeout(LIMIT_S), routing(tmp_path, tasks[:1]) as (server, host):
            move_buckets = server.counters.move_buckets
            while not server._has_progress:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            await server.update(snapshot := sticky(tasks, ()))

            async def count_canary() -> list[int]:
                services = (await server.counters.read_live(snapshot.services)).services
                return [c.requests for row in services for c in row.buckets if c.revision == 2]

            async def delay_reload(*args: Any) -> None:
                await move_buckets(*args)
                await count_canary()
                await send_requests(host, BUCKETS)

            monkeypatch.setattr(server.counters, "move_buckets", delay_reload)
            await server.update(sticky(tasks, range(5)))
            while not (counts := await count_canary()):
                pass
            assert counts == [0] * 5
            await send_requests(host, BUCKETS)
            while await count_canary() != [1] * 5:
                pass
        for task in tasks:
            task.kill()

    asyncio.run(scenario())


class Failing(Web):
    """A task that responds with 500 once it has read a request. For /early, it starts sooner."""

    def __init__(self, responding: asyncio.Event) -> None:
        super().__init__()
        self._responding = responding

    async def _handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(EOFError, OSError):
            if b"/early" in await reader.readline():
                writer.write(b"HTTP/1.1 200")
                self._responding.set()
            await reader.readuntil(b"whole")
            writer.write(b"HTTP/1.0 500 Error\r\nContent-Length: 0\r\n\r\n")


@pytest.mark.parametrize("has_plugin", [True, False])
def test_only_complete_requests_are_errors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_plugin: bool
) -> None:
    """A router from before the plugin keeps serving, and proves no errors."""
    if not has_plugin:
        monkeypatch.setattr(ingress, "PROGRESS_FLAGS", ())
    responding = asyncio.Event()

    async def post(host: str, body: str, header: str = "") -> bytes:
        reader, writer = await asyncio.open_connection(host, HTTP_PORT)
        with contextlib.closing(writer):
            head = f"POST / HTTP/1.1\r\nHost: a.org\r\nContent-Length: 5\r\n{header}"
            writer.write(f"{head}\r\n{body}".encode())
            if body != "whole":
                writer.write_eof()
            return await reader.readline()

    async def break_upload_after_first_byte(host: str) -> None:
        reader, writer = await asyncio.open_connection(host, HTTP_PORT)
        with contextlib.closing(writer):
            head = "POST /early HTTP/1.1\r\nHost: a.org\r\nTransfer-Encoding: chunked\r\n"
            writer.write(f"{head}\r\n1\r\nx\r\n".encode())
            await responding.wait()
            # Another request gives the router time to read the first bytes.
            await post(host, "part")
            writer.write(b"broken\r\n")
            assert b" 50" in await reader.readline()

    async def scenario() -> None:
        tasks: list[Web] = [await Failing(responding).start() for _ in range(2)]
        async with asyncio.timeout(LIMIT_S), routing(tmp_path, [await Web().start()]) as running:
            server, host = running
            while has_plugin and not server._has_progress:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            await server.update(snapshot := sticky(tasks, range(10)))
            # The first scrape only sets the baseline.
            while not (await server.counters.read_live(snapshot.services)).services:
                pass
            for header in ("", "", "Cookie: skep_0=0\r\n"):
                assert b" 500 " in await post(host, "whole", header)
            for _ in range(4):
                await post(host, "part")
            await break_upload_after_first_byte(host)
            counts: Sequence[BucketCounts] = ()
            while sum(item.requests for item in counts) < 9:
                counts = (await server.counters.read_live(snapshot.services)).services[0].buckets
            totals = [sum(getattr(c, name) for c in counts) for name in ("errors", "chosen_errors")]
            assert totals == ([3, 1] if has_plugin else [0, 0])
        for task in tasks:
            task.kill()

    asyncio.run(scenario())
