"""Tests for the REST server of the `nodes` destination, through real tunnels."""

from __future__ import annotations

import asyncio
import json
import os
from pathlib import Path

import aiohttp
import pytest
from yarl import URL

from skep.domain.messages.peers import StoreJob
from skep.errors import Rejected
from skep.runtime.pressure import DiskUsage
from skep.worker.volumes.adapters.backups import store
from skep.worker.volumes.adapters.backups.rest import LOCKS_LIMIT
from tests.unit.worker.backup_store import BLOG, SHOP, WIKI, StoreNode, name_of, run

KIB, GIB = 1 << 10, 1 << 30


def set_free_space(monkeypatch: pytest.MonkeyPatch, free_bytes: int) -> None:
    usage = DiskUsage("/", 1, 100 * GIB - free_bytes, free_bytes)
    monkeypatch.setattr(store, "read_disk", lambda _: usage)


@pytest.fixture(autouse=True)
def _half_empty_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    set_free_space(monkeypatch, 50 * GIB)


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


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.slow
def test_backups_leave_disk_space_free(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(node: StoreNode) -> None:
        await node.create(SHOP)
        set_free_space(monkeypatch, 2 * GIB + 50 * KIB)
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
