"""An in-memory disk for one node, and an environment that uses it."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable

from skep.runtime.env import File, LoopClock, RandomIds, Reader


class SlowFile:
    """A file that completes syncs only when the test allows it."""

    def __init__(self, disk: SlowDisk, path: str) -> None:
        self._disk = disk
        self._path = path

    def append(self, data: bytes) -> None:
        self._disk.files[self._path] += data

    async def sync(self) -> None:
        await self._disk.may_sync.wait()

    async def write(self, parts: Iterable[bytes], *, low_latency: bool = False) -> None:
        self._disk.low_latency_flags.append(low_latency)
        self.append(b"".join(parts))
        self._disk.syncs += 1
        await self._disk.gate.acquire()
        if self._disk.error is not None:
            raise self._disk.error

    def truncate(self, size: int) -> None:
        assert size == self.size(), "journal records must never be truncated in place"
        self._disk.unpadded.append(self._path)

    def size(self) -> int:
        return len(self._disk.files[self._path])

    def close(self) -> None: ...


class MemoryReader:
    """A reader for an in-memory file."""

    def __init__(self, data: bytes) -> None:
        self._data = data

    def size(self) -> int:
        return len(self._data)

    async def read(self, offset: int, size: int) -> bytes:
        return self._data[offset : offset + size]

    def close(self) -> None: ...


class SlowDisk:
    """An in-memory disk. Each write acquires `gate`, and plain syncs wait for `may_sync`."""

    directory = "/data"

    def __init__(self, files: dict[str, bytes] | None = None) -> None:
        self.files = dict(files or {})
        self.gate = asyncio.Semaphore(0)
        self.may_sync = asyncio.Event()
        self.may_sync.set()
        self.syncs = 0
        self.low_latency_flags: list[bool] = []
        self.unpadded: list[str] = []
        self.error: OSError | None = None

    def open(self, path: str) -> File:
        assert path in self.files, "a new segment must be created atomically"
        return SlowFile(self, path)

    def read(self, path: str) -> bytes | None:
        return self.files.get(path)

    def reader(self, path: str) -> Reader | None:
        return MemoryReader(self.files[path]) if path in self.files else None

    async def replace(self, path: str, data: bytes) -> None:
        self.files[path] = data

    async def write(self, path: str, parts: Iterable[bytes]) -> None:
        self.files[path] = b"".join(parts)

    def remove(self, path: str) -> None:
        del self.files[path]

    def quarantine_file(self, path: str, reason: str) -> None:
        raise NotImplementedError

    async def discard(self, path: str) -> None:
        del self.files[path]

    def list(self, path: str) -> tuple[str, ...]:
        inside = (name for name in self.files if name.startswith(f"{path}/"))
        return tuple(sorted(name.removeprefix(f"{path}/") for name in inside))

    async def free_bytes(self) -> int:
        return 2**40


class FakeEnv:
    """The subset of an environment that the journal and the snapshot store use."""

    node = "m1"

    def __init__(self, disk: SlowDisk) -> None:
        self.disk = disk
        self.clock = LoopClock()
        self.rng = random.Random()
        self.ids = RandomIds(self.rng)

    def now(self) -> float:
        return self.clock.now()

    async def turn(self) -> None: ...


async def settle() -> None:
    """Yield to the event loop so that runnable tasks make progress."""
    for _ in range(10):
        await asyncio.sleep(0)
