"""The guard that keeps data work away from a disk's reserve."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from skep.runtime import space
from skep.runtime.pressure import DEFAULT_DISK_PERCENT, DiskUsage, Pressure, pressure_of, reserve_of
from skep.runtime.space import NoSpace, SpaceGuard

MIB, GIB = 1 << 20, 1 << 30


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> list[DiskUsage]:
    """An empty disk of 200 MiB with 1,000 inodes. The last entry is its current usage."""
    usages = [DiskUsage("/", 1, 0, 200 * MIB, used_inodes=1, free_inodes=999)]
    monkeypatch.setattr(space, "read_disk", lambda _: usages[-1])
    return usages


@pytest.mark.parametrize("level", [Pressure.HIGH, Pressure.CRITICAL])
@pytest.mark.parametrize("size", [64 * MIB, 3 * GIB, 20 * GIB, 4000 * GIB])
def test_reserve_is_where_pressure_starts(size: int, level: Pressure) -> None:
    inodes = size // 16384
    kept_bytes, kept_inodes = reserve_of(DiskUsage("/", 1, 0, size, 0, inodes), level)

    def pressure(free_bytes: int, free_inodes: int) -> Pressure:
        usage = DiskUsage("/", 1, size - free_bytes, free_bytes, inodes - free_inodes, free_inodes)
        return pressure_of(usage, DEFAULT_DISK_PERCENT)

    assert pressure(kept_bytes, kept_inodes) < level
    assert pressure(kept_bytes - 2, kept_inodes) >= level
    assert pressure(kept_bytes, kept_inodes - 2) >= level


def test_bytes_and_inodes_are_checked(disk: list[DiskUsage]) -> None:
    SpaceGuard("/").check(184 * MIB, 700)
    with pytest.raises(NoSpace, match=r"^not enough space on /: 185.0 MiB required, 200.0 MiB"):
        SpaceGuard("/").check(185 * MIB)
    with pytest.raises(NoSpace, match="not enough inodes"):
        SpaceGuard("/").check(MIB, 800)


@pytest.mark.parametrize("size", [4 * GIB, 4000 * GIB])
def test_reserve_is_fixed(disk: list[DiskUsage], size: int) -> None:
    disk.append(DiskUsage("/", 1, size - 257 * MIB, 257 * MIB))
    assert SpaceGuard("/").fits(MIB)
    assert not SpaceGuard("/").fits(MIB + 1)


def test_work_is_stopped_at_the_reserve(disk: list[DiskUsage]) -> None:
    async def work() -> None:
        async with SpaceGuard("/").watch():
            disk.append(replace(disk[0], used_bytes=185 * MIB, free_bytes=15 * MIB))
            await asyncio.Event().wait()

    with pytest.raises(NoSpace, match=r"15\.0 MiB free"):
        asyncio.run(work())


def test_two_jobs_cannot_count_on_the_same_space(
    disk: list[DiskUsage], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    guard, waiting = SpaceGuard(str(tmp_path)), threading.Event()
    monkeypatch.setattr("time.sleep", lambda _: waiting.set())

    def run_second() -> None:
        with guard.reserve(tmp_path, 100 * MIB, 0):
            pass

    (tmp_path / f"{tmp_path.stat().st_dev}-{GIB}-killed").touch()
    with ThreadPoolExecutor(1) as pool:
        with guard.reserve(tmp_path, 100 * MIB, 0):
            second = pool.submit(run_second)
            assert waiting.wait(10.0)
            disk.append(replace(disk[0], used_bytes=100 * MIB, free_bytes=100 * MIB))
        assert isinstance(second.exception(10.0), NoSpace)
    assert not list(tmp_path.iterdir())
