"""Tests of which data survives each fault of the simulated disk."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine

import pytest

from tests.sim.environment.world import SimNode, World, simulate


def on_disk(body: Callable[[SimNode], Coroutine[None, None, None]], seed: int = 1) -> None:
    async def scenario(world: World) -> None:
        node = world.node("n")
        node.boot()
        await body(node)

    simulate("disk", scenario, seed)


def lose_power(node: SimNode) -> None:
    node.crash(is_power_lost=True)
    node.boot()


def test_power_loss_keeps_synced_data_and_a_prefix_of_the_rest() -> None:
    surviving_sizes: set[int] = set()

    async def body(node: SimNode) -> None:
        file = node.env.disk.open("raft/log")
        file.append(b"synced")
        await file.sync()
        for _ in range(3):
            file.append(b"0123456789")
        node.disk.behavior.zero_tail = 0.0
        lose_power(node)
        data = node.env.disk.read("raft/log")
        assert data is not None
        assert (b"synced" + b"0123456789" * 3).startswith(data)
        assert data.startswith(b"synced")
        surviving_sizes.add(len(data) - 6)

    for seed in range(100):
        on_disk(body, seed)
    assert {0, 10, 20} <= surviving_sizes
    assert any(size % 10 for size in surviving_sizes), "no write was torn"


def test_disk_is_slow_until_it_has_finished_the_writes_from_a_slow_period() -> None:
    async def body(node: SimNode) -> None:
        node.disk.behavior.slowness = 300.0
        writing = asyncio.ensure_future(node.env.disk.replace("state", b"new"))
        await asyncio.sleep(0.0)
        node.disk.behavior.slowness = 1.0
        was_slow = node.disk.is_slow
        await writing
        assert (was_slow, node.disk.is_slow) == (True, False)

    on_disk(body)


def test_torn_write_may_end_in_zeros() -> None:
    tails: list[bytes] = []

    async def body(node: SimNode) -> None:
        node.env.disk.open("log").append(b"x" * 100)
        node.disk.behavior.zero_tail = 1.0
        lose_power(node)
        tails.append(node.env.disk.read("log") or b"")

    for seed in range(30):
        on_disk(body, seed)
    assert any(b"x\0" in tail for tail in tails)
    assert all(len(tail) <= 100 for tail in tails)


def test_killing_a_process_loses_no_data() -> None:
    async def body(node: SimNode) -> None:
        file = node.env.disk.open("log")
        file.append(b"abc")
        node.crash()
        assert node.boot().disk.read("log") == b"abc"

    on_disk(body)


def test_sync_covers_only_earlier_writes() -> None:
    lost: list[bool] = []

    async def body(node: SimNode) -> None:
        file = node.env.disk.open("log")
        file.append(b"a")
        sync = node.env.spawn("sync", file.sync())
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        file.append(b"b")
        await sync
        node.disk.behavior.zero_tail = 0.0
        lose_power(node)
        data = node.env.disk.read("log")
        assert data in (b"a", b"ab")
        lost.append(data == b"a")

    for seed in range(30):
        on_disk(body, seed)
    assert any(lost)


def test_truncation_is_durable_after_a_sync() -> None:
    async def body(node: SimNode) -> None:
        file = node.env.disk.open("log")
        file.append(b"0123456789")
        await file.sync()
        file.truncate(4)
        assert (file.size(), node.env.disk.read("log")) == (4, b"0123")
        await file.sync()
        lose_power(node)
        assert node.env.disk.read("log") == b"0123"

    on_disk(body)


def test_replace_is_atomic() -> None:
    seen: set[bytes | None] = set()

    async def body(node: SimNode) -> None:
        await node.env.disk.replace("state", b"old")
        node.env.spawn("replace", node.env.disk.replace("state", b"new"))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        lose_power(node)
        seen.add(node.env.disk.read("state"))
        await node.env.disk.replace("state", b"newest")
        lose_power(node)
        assert node.env.disk.read("state") == b"newest"

    for seed in range(30):
        on_disk(body, seed)
    assert seen == {b"old", b"new"}


def test_write_completes_after_caller_is_canceled() -> None:
    async def body(node: SimNode) -> None:
        disk = node.env.disk
        task = node.env.spawn("replace", disk.replace("state", b"1"))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        task.cancel()
        await disk.replace("other", b"2")
        assert disk.read("state") == b"1"

    on_disk(body)


def test_removed_file_may_reappear_until_directory_is_synced() -> None:
    returned: set[bool] = set()

    async def body(node: SimNode) -> None:
        disk = node.env.disk
        for name in ("1", "2"):
            await disk.replace(f"log/{name}", b"x")
        disk.remove("log/1")
        assert disk.list("log") == ("2",)
        lose_power(node)
        returned.add(node.env.disk.list("log") == ("1", "2"))
        node.env.disk.remove("log")
        await node.env.disk.replace("log/3", b"y")
        lose_power(node)
        assert node.env.disk.list("log") == ("3",)

    for seed in range(30):
        on_disk(body, seed)
    assert returned == {True, False}


def test_data_lost_in_failed_sync_stays_visible_until_power_loss() -> None:
    async def body(node: SimNode) -> None:
        file = node.env.disk.open("log")
        file.append(b"abc")
        node.disk.behavior.sync_error = 1.0
        with pytest.raises(OSError, match="failure to sync"):
            await file.sync()
        node.disk.behavior.sync_error = 0.0
        file.append(b"def")
        await file.sync()
        assert node.env.disk.read("log") == b"abcdef"
        lose_power(node)
        assert node.env.disk.read("log") == b"\0\0\0def"

    on_disk(body)


def test_full_disk_rejects_writes() -> None:
    async def body(node: SimNode) -> None:
        file = node.env.disk.open("log")
        node.disk.behavior.is_full = True
        with pytest.raises(OSError, match="full disk"):
            file.append(b"abc")
        with pytest.raises(OSError, match="full disk"):
            await node.env.disk.replace("state", b"abc")
        assert node.env.disk.read("log") == b""

    on_disk(body)
