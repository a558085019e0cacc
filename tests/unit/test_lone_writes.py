"""Lone writes to the real disk: which thread syncs them, and their padding."""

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
    """A file, and a clock by which each of its syncs takes `sync_s`."""

    def __init__(self, disk: RealDisk) -> None:
        self.disk, self.file = disk, disk.open("log")
        self.now_s = self.sync_s = 0.0
        self._is_in_loop = False

    def sync(self, fd: int) -> None:
        self.now_s += self.sync_s
        self._is_in_loop = threading.current_thread() is threading.main_thread()

    async def write(self, times: int = 1, *, is_alone: bool = True) -> list[bool]:
        """Whether each of these writes was synced in the event loop."""
        found = []
        for _ in range(times):
            await self.file.write((b"x",), low_latency=is_alone)
            found.append(self._is_in_loop)
        return found


@pytest.fixture
def device(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Device]:
    with contextlib.closing(RealDisk(tmp_path)) as disk:
        made = Device(disk)
        monkeypatch.setattr(os, "fdatasync", made.sync)
        monkeypatch.setattr(disk_module, "time", SimpleNamespace(monotonic=lambda: made.now_s))
        yield made
        made.file.close()


def test_the_loop_syncs_lone_writes_while_the_disk_is_quick(device: Device) -> None:
    async def body() -> None:
        assert await device.write(QUICK_SYNCS + 1) == [False] * QUICK_SYNCS + [True]
        assert await device.write(is_alone=False) == [False]
        device.sync_s = 2 * QUICK_SYNC_S
        assert await device.write(3) == [True, False, False]
        device.sync_s = 0.0
        assert await device.write(QUICK_SYNCS + 1) == [False] * QUICK_SYNCS + [True]

    asyncio.run(body())


def test_no_write_passes_what_the_thread_has_still_to_do(device: Device) -> None:
    has_begun, may_end = threading.Event(), threading.Event()

    def slow() -> Iterator[bytes]:
        has_begun.set()
        may_end.wait()
        yield b"first"

    async def body() -> None:
        await device.write(QUICK_SYNCS)
        given_up = [asyncio.create_task(device.file.write(each)) for each in (slow(), ())]
        await asyncio.to_thread(has_begun.wait)
        for each in given_up:
            each.cancel()
        await asyncio.wait(given_up)
        asyncio.get_running_loop().call_soon(may_end.set)
        assert await device.write() == [False]

    asyncio.run(body())
    device.file.truncate(device.file.size())
    assert device.disk.read("log") == b"x" * QUICK_SYNCS + b"firstx"


def test_lone_writes_replace_padding_so_that_the_file_seldom_grows(device: Device) -> None:
    async def body() -> None:
        await device.write(is_alone=False)
        assert device.disk.read("log") == b"x"
        await device.write(3)
        assert device.disk.read("log") == b"xxxx" + bytes(PADDING_BYTES - 2)
        assert device.file.size() == 4
        await device.file.write((b"y" * PADDING_BYTES,))
        await device.write()

    asyncio.run(body())
    assert device.disk.read("log") == b"xxxx" + b"y" * PADDING_BYTES + b"x" + bytes(PADDING_BYTES)
