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
    SpaceGuard("/").check(99 * MIB, 400)
    with pytest.raises(NoSpace, match=r"^not enough space on /: 101.0 MiB required, 200.0 MiB"):
        SpaceGuard("/").check(101 * MIB)
    with pytest.raises(NoSpace, match="not enough inodes"):
        SpaceGuard("/").check(MIB, 600)
    SpaceGuard("/", Pressure.CRITICAL).check(150 * MIB, 600)


def test_work_is_stopped_at_the_reserve(disk: list[DiskUsage]) -> None:
    async def work() -> None:
        async with SpaceGuard("/").watch():
            disk.append(replace(disk[0], used_bytes=101 * MIB, free_bytes=99 * MIB))
            await asyncio.Event().wait()

    with pytest.raises(NoSpace, match=r"99\.0 MiB free"):
        asyncio.run(work())


def test_two_jobs_cannot_count_on_the_same_space(
    disk: list[DiskUsage], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    guard, waiting = SpaceGuard(str(tmp_path)), threading.Event()
    monkeypatch.setattr("time.sleep", lambda _: waiting.set())

    def run_second() -> None:
        with guard.reserve(tmp_path, 60 * MIB, 0):
            pass

    (tmp_path / f"{tmp_path.stat().st_dev}-{GIB}-killed").touch()
    with ThreadPoolExecutor(1) as pool:
        with guard.reserve(tmp_path, 60 * MIB, 0):
            second = pool.submit(run_second)
            assert waiting.wait(10.0)
            disk.append(replace(disk[0], used_bytes=60 * MIB, free_bytes=140 * MIB))
        assert isinstance(second.exception(10.0), NoSpace)
    assert not list(tmp_path.iterdir())
