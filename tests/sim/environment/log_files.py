"""The files of retained logs on a simulated disk. Work that would run in a thread runs inline."""

from __future__ import annotations

import errno
from collections.abc import Callable
from typing import TypeVar

from skep.runtime.env import Disk

T = TypeVar("T")

DIRECTORY = "retained-logs"


class SimLogFiles:
    """Implements `LogFiles`. The disk is under pressure below `reserve_bytes` of free space."""

    def __init__(self, disk: Disk, reserve_bytes: int = 0) -> None:
        self._disk = disk
        self._reserve_bytes = reserve_bytes

    def exists(self) -> bool:
        return bool(self._disk.list(DIRECTORY))

    async def run(self, work: Callable[[], T]) -> T:
        return work()

    async def search(self, work: Callable[[], T]) -> T:
        return work()

    async def room_bytes(self) -> int:
        return await self._disk.free_bytes() - self._reserve_bytes

    def recover(self) -> list[str]:
        return list(self._disk.list(DIRECTORY))

    def open(self, name: str) -> _OpenFile:
        if (data := self._disk.read(f"{DIRECTORY}/{name}")) is None:
            raise FileNotFoundError(errno.ENOENT, name)
        return _OpenFile(data)

    def create(self, name: str) -> _Draft:
        return _Draft(self._disk, f"{DIRECTORY}/{name}")

    def remove(self, name: str) -> None:
        self._disk.remove(f"{DIRECTORY}/{name}")


class _OpenFile:
    def __init__(self, data: bytes) -> None:
        self._data = data
        self.size = len(data)

    def read(self, offset: int, size: int) -> bytes:
        return self._data[offset : offset + size]

    def close(self) -> None:
        pass


class _Draft:
    def __init__(self, disk: Disk, path: str) -> None:
        self._disk = disk
        self._path = path
        self._parts: list[bytes] = []

    def append(self, data: bytes) -> None:
        self._parts.append(data)

    async def commit(self) -> None:
        await self._disk.replace(self._path, b"".join(self._parts))

    def discard(self) -> None:
        self._parts.clear()
