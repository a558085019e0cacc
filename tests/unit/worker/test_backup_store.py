"""Tests for the REST server of the `nodes` destination, through real tunnels."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import pytest
from yarl import URL

from skep.domain.base import replace
from skep.domain.identity import Role
from skep.domain.messages.backups import Repository
from skep.domain.messages.peers import PeerLink, StoreJob
from skep.errors import Rejected
from skep.rpc.tunnel import open_tunnel
from skep.runtime.pressure import DiskUsage
from skep.worker.backups.adapters import store
from skep.worker.backups.adapters.rest import LOCKS_LIMIT
from skep.worker.backups.adapters.store_jobs import StoreJobs
from skep.worker.engine.protocol import Execution
from tests.support.peers import PeerNetwork, run_with_peers

SHOP, BLOG, WIKI = "volumes/shop/db", "volumes/blog/db", "volumes/wiki/db"
KIB, GIB = 1 << 10, 1 << 30


def name_of(kind: str, data: bytes) -> str:
    return f"{kind}/{hashlib.sha256(data).hexdigest()}"


def set_free_space(monkeypatch: pytest.MonkeyPatch, free_bytes: int) -> None:
    usage = DiskUsage("/", 1, 100 * GIB - free_bytes, free_bytes)
    monkeypatch.setattr(store, "read_disk", lambda _: usage)


@pytest.fixture(autouse=True)
def _half_empty_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    set_free_space(monkeypatch, 50 * GIB)


class Client(NamedTuple):
    """A peer with access to one repository."""

    session: aiohttp.ClientSession
    url: str
    job: Execution
    repository: Repository

    async def status(self, method: str, path: str, data: bytes | None = None) -> int:
        """Send a request without normalizing its path."""
        url = URL(self.url + path, encoded=True)
        async with self.session.request(method, url, data=data) as response:
            return response.status

    async def save(self, kind: str, data: bytes) -> int:
        """Upload a file under its correct name."""
        return await self.status("POST", name_of(kind, data), data)

    async def read(self, path: str, **headers: str) -> bytes:
        """Return a file or a listing."""
        async with self.session.get(self.url + path, headers=headers) as response:
            return await response.read()


class StoreNode:
    """A node that stores up to 1 MiB of backups."""

    def __init__(self, network: PeerNetwork, root: Path) -> None:
        self.network = network
        self.root = root
        self.jobs = StoreJobs(network.env, network.server, root)

    @contextlib.asynccontextmanager
    async def open(self, path: str, node_id: str = "w2", **fields: Any) -> AsyncIterator[Client]:
        """Connect as a worker, or as a manager if `node_id` is empty."""
        network = self.network
        link = PeerLink(token=network.env.ids.new_id(), node_id=node_id)
        job = await self.jobs.start(StoreJob(path=path, link=link, limit_bytes=1 << 20, **fields))
        await job.receive()
        peer = network.peer(node_id) if node_id else network.peer("m1", Role.MANAGER)
        dialed = replace(network.link, token=link.token)
        try:
            async with (
                open_tunnel(
                    network.env, peer, dialed, Repository(path=path, password="secret")
                ) as local,
                aiohttp.ClientSession() as session,
            ):
                assert local.endpoint is not None
                url = URL(local.endpoint.url.removeprefix("rest:"))
                url = url.with_user(local.credentials.user).with_password(local.credentials.secret)
                yield Client(session, f"{url}/{path}/", job, local)
        finally:
            await job.close()

    async def create(self, *paths: str) -> None:
        """Initialize repositories."""
        for path in paths:
            async with self.open(path, "") as manager:
                assert await manager.status("POST", "?create=true") == 200
                assert await manager.status("POST", "config", path.encode()) == 200

    def read_files(self) -> dict[Path, bytes]:
        """Return everything that is on disk."""
        return {path: path.read_bytes() for path in self.root.rglob("*") if path.is_file()}


def run(directory: Path, test: Callable[[StoreNode], Awaitable[None]]) -> None:
    run_with_peers(directory, lambda network: test(StoreNode(network, directory / "backups")))


def test_hostile_worker_cannot_change_files_or_leave_its_repository(tmp_path: Path) -> None:
    async def test(node: StoreNode) -> None:
        await node.create(SHOP, BLOG)
        async with node.open(SHOP, "") as manager, node.open(SHOP) as worker:
            for kind in store.KINDS:
                assert await manager.save(kind, b"good") == 200
            before = node.read_files()
            await worker.save("locks", b"good")
            for path in ("config", *(name_of(kind, b"good") for kind in store.KINDS)):
                for method in ("DELETE", "POST", "PUT"):
                    assert await worker.status(method, path, b"evil") in (400, 403), path
            for path in ("../../blog/db/config", f"{BLOG}/config", "data/%2e%2e/", "?create=true"):
                for method in ("GET", "POST", "DELETE"):
                    assert await worker.status(method, path) == 403, path
            other = worker._replace(url=worker.url.replace(SHOP, BLOG))
            assert await other.status("GET", "config") == 403
            assert await worker.status("DELETE", "data/") == 403
            assert await worker.save("keys", b"evil") == 403
            assert await worker.save("data", b"good") == 200, "a retry must succeed"
            async with node.open(SHOP, is_read_only=True) as reader, node.open(WIKI) as early:
                assert await reader.read(name_of("data", b"good"), Range="bytes=1-2") == b"oo"
                assert [entry["size"] for entry in json.loads(await reader.read("data/"))] == [4]
                assert await reader.save("data", b"new") == await early.save("data", b"new") == 403
            assert node.read_files() == before
            with pytest.raises(aiohttp.ClientConnectionError):
                async with aiohttp.request("GET", URL(worker.url).with_password("x") / "config"):
                    pass

    run(tmp_path, test)


def test_locks_are_bounded_and_end_with_the_job(tmp_path: Path) -> None:
    async def test(node: StoreNode) -> None:
        await node.create(SHOP)
        async with node.open(SHOP) as worker:
            assert await worker.save("locks", bytes(5 * KIB)) == 403
            statuses = [await worker.save("locks", b"%d" % n) for n in range(LOCKS_LIMIT + 1)]
            assert statuses == [200] * LOCKS_LIMIT + [403]
            assert await worker.status("DELETE", name_of("locks", b"0")) == 200
        assert list(node.read_files()) == [node.root / SHOP / "config"]

    run(tmp_path, test)


def test_limits_protect_other_stacks_and_allow_pruning(tmp_path: Path) -> None:
    async def test(node: StoreNode) -> None:
        await node.create(SHOP, BLOG, WIKI, "cluster")
        packs = [os.urandom(490 * KIB) for _ in range(3)]
        async with node.open(SHOP) as shop:
            statuses = await asyncio.gather(*(shop.save("data", pack) for pack in packs))
            assert sorted(statuses) == [200, 507, 507]
            assert "for one stack's backups" in (await shop.job.receive()).problem
        async with node.open(BLOG) as blog, node.open(WIKI) as wiki:
            assert await blog.save("data", packs[0]) == 200
            assert await wiki.save("index", packs[0]) == 507
            assert "for all backups" in (await wiki.job.receive()).problem
            async with node.open("cluster", "") as manager:
                assert await manager.save("data", bytes(60 * KIB)) == 200
                assert await manager.save("data", packs[0]) == 507
            async with node.open(BLOG, "") as manager:
                for kind in ("locks", "data", "index"):
                    assert await manager.save(kind, b"repacked") == 200
                assert await manager.status("DELETE", name_of("data", packs[0])) == 200
            assert await wiki.save("data", bytes(200 * KIB)) == 200

    run(tmp_path, test)


def test_backups_leave_disk_space_free(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(node: StoreNode) -> None:
        await node.create(SHOP)
        set_free_space(monkeypatch, 10 * GIB + 50 * KIB)
        async with node.open(SHOP) as worker:
            assert await worker.save("data", bytes(40 * KIB)) == 200
            assert await worker.save("data", bytes(60 * KIB)) == 507
            assert "reserved for tasks" in (await worker.job.receive()).problem

    run(tmp_path, test)


def test_failed_sync_is_not_acknowledged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(descriptor: int) -> None:
        raise OSError(5, "Input/output error")

    async def test(node: StoreNode) -> None:
        await node.create(SHOP)
        async with node.open(SHOP) as worker:
            monkeypatch.setattr(os, "fsync", fail)
            assert await worker.save("index", b"data") == 500
            assert "Input/output error" in (await worker.job.receive()).problem
        assert list(node.read_files()) == [node.root / SHOP / "config"]

    run(tmp_path, test)


def test_only_whole_repositories_are_deleted(tmp_path: Path) -> None:
    async def test(node: StoreNode) -> None:
        await node.create(SHOP, BLOG)
        for path in ("", "..", "/etc", "volumes/../.."):
            with pytest.raises(Rejected):
                await node.jobs.start(StoreJob(path=path, delete=True))
        for path in ("volumes", SHOP, SHOP):
            await node.jobs.start(StoreJob(path=path, delete=True))
        assert list(node.read_files()) == [node.root / BLOG / "config"]

    run(tmp_path, test)
