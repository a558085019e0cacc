"""Tests for low-latency writes to the real disk: which thread syncs them, and their padding."""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from skep.runtime import disk as disk_module
from skep.runtime.disk import QUICK_SYNC_S, QUICK_SYNCS, RealDisk
from skep.runtime.diskwork import PADDING_BYTES


class Device:
    """A file with a fake clock on which each sync takes `sync_s`."""

    def __init__(self, disk: RealDisk) -> None:
        self.disk, self.file = disk, disk.open("log")
        self.now_s = self.sync_s = 0.0
        self._is_in_loop = False

    def sync(self, fd: int) -> None:
        self.now_s += self.sync_s
        self._is_in_loop = threading.current_thread() is threading.main_thread()

    async def write(self, times: int = 1, *, low_latency: bool = True) -> list[bool]:
        """Write `times` times, and return for each write whether the event loop synced it."""
        synced_in_loop = []
        for _ in range(times):
            await self.file.write((b"x",), low_latency=low_latency)
            synced_in_loop.append(self._is_in_loop)
        return synced_in_loop


@pytest.fixture
def device(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Device]:
    with contextlib.closing(RealDisk(tmp_path)) as disk:
        fake = Device(disk)
        monkeypatch.setattr(os, "fdatasync", fake.sync)
        monkeypatch.setattr(disk_module, "time", SimpleNamespace(monotonic=lambda: fake.now_s))
        yield fake
        fake.file.close()


def test_event_loop_syncs_low_latency_writes_while_disk_is_fast(device: Device) -> None:
    async def body() -> None:
        assert await device.write(QUICK_SYNCS + 1) == [False] * QUICK_SYNCS + [True]
        assert await device.write(low_latency=False) == [False]
        device.sync_s = 2 * QUICK_SYNC_S
        assert await device.write(3) == [True, False, False]
        device.sync_s = 0.0
        assert await device.write(QUICK_SYNCS + 1) == [False] * QUICK_SYNCS + [True]

    asyncio.run(body())


def test_write_does_not_overtake_pending_thread_writes(device: Device) -> None:
    started, may_finish = threading.Event(), threading.Event()

    def slow() -> Iterator[bytes]:
        started.set()
        may_finish.wait()
        yield b"first"

    async def body() -> None:
        await device.write(QUICK_SYNCS)
        abandoned = [asyncio.create_task(device.file.write(item)) for item in (slow(), ())]
        await asyncio.to_thread(started.wait)
        for item in abandoned:
            item.cancel()
        await asyncio.wait(abandoned)
        asyncio.get_running_loop().call_soon(may_finish.set)
        assert await device.write() == [False]

    asyncio.run(body())
    device.file.truncate(device.file.size())
    assert device.disk.read("log") == b"x" * QUICK_SYNCS + b"firstx"


def test_low_latency_writes_overwrite_padding_so_file_rarely_grows(device: Device) -> None:
    async def body() -> None:
        await device.write(low_latency=False)
        assert device.disk.read("log") == b"x"
        await device.write(3)
        assert device.disk.read("log") == b"xxxx" + bytes(PADDING_BYTES - 2)
        assert device.file.size() == 4
        await device.file.write((b"y" * PADDING_BYTES,))
        await device.write()

    asyncio.run(body())
    assert device.disk.read("log") == b"xxxx" + b"y" * PADDING_BYTES + b"x" + bytes(PADDING_BYTES)
