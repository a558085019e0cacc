"""A node's disk, which outlives its processes and loses unsynced data on power loss.

After a power loss, each file contains its synced data and a random prefix of the rest. The last
write may be torn, and the torn part may read as zeros, as on real file systems. Removed files may
reappear unless their directory was synced. Killing a process loses no data. Work submitted to the
disk's thread completes even if its caller is gone.
"""

from __future__ import annotations

import asyncio
import contextvars
import errno
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from random import Random

from tests.sim.environment.connection import IncarnationDead
from tests.sim.environment.loop import Owner
from tests.sim.environment.trace import Trace

PLENTY_BYTES = 2**40
PADDING = bytes(100)


@dataclass
class DiskBehavior:
    """Disk latencies and fault probabilities, drawn per seed and changed by faults."""

    mean_sync_s: float = 0.002
    slowness: float = 1.0
    sync_error: float = 0.0
    is_full: bool = False
    room_bytes: int = PLENTY_BYTES
    """Free space. It only shrinks, until `make_room` is called."""
    zero_tail: float = 0.2

    def make_room(self) -> None:
        """Free all space."""
        self.is_full, self.room_bytes = False, PLENTY_BYTES


@dataclass
class _Write:
    """An append (data) or truncate (size) that has not been synced."""

    data: bytes | None = None
    size: int = 0
    is_lost: bool = False


@dataclass
class _Content:
    """A file's durable content, pending writes, and visible content. Padding is durable
    immediately.
    """

    durable: bytearray = field(default_factory=bytearray)
    pending: list[_Write] = field(default_factory=list)
    visible: bytearray = field(default_factory=bytearray)
    durable_writes: int = 0
    padding: bytes = b""
    durable_padding: bytes = b""

    @property
    def written(self) -> int:
        """Total number of writes to this file, durable or not."""
        return self.durable_writes + len(self.pending)

    def settle(self, upto: int) -> None:
        """Make all writes before number `upto` durable."""
        count = max(0, upto - self.durable_writes)
        for write in self.pending[:count]:
            _apply(self.durable, write)
            if write.data is None:
                self.durable_padding = self.padding
        del self.pending[:count]
        self.durable_writes += count

    def mark_lost(self, upto: int) -> None:
        """Simulate a failed sync: the kernel drops these pages, although readers still see them."""
        for write in self.pending[: max(0, upto - self.durable_writes)]:
            write.is_lost = True


def _apply(to: bytearray, write: _Write) -> None:
    if write.data is None:
        del to[write.size :]
    else:
        to += bytes(len(write.data)) if write.is_lost else write.data


class SimDisk:
    """A simulated disk. Processes access it through `view`, and checkers observe `on_write`."""

    def __init__(self, name: str, rng: Random, trace: Trace) -> None:
        self.name = name
        self.behavior = DiskBehavior()
        self.on_write: Callable[[bytes], None] = lambda data: None
        self._rng = rng
        self._trace = trace
        self._files: dict[str, _Content] = {}
        self._removed: dict[str, bytes] = {}
        self._replacing: dict[str, bytes] = {}
        self._damaged: set[str] = set()
        self._busy_until = self._slow_until = 0.0
        self._life = 0

    @property
    def is_slow(self) -> bool:
        """Whether the disk is slow, or has yet to finish the work that it accepted while slow."""
        return self.behavior.slowness > 1.0 or asyncio.get_running_loop().time() < self._slow_until

    def view(self, owner: Owner) -> DiskView:
        """Return a process's view of the disk, which is valid until the process dies."""
        return DiskView(self, owner)

    # ----------------------------------------------------------------------------------- faults

    def process_died(self) -> None:
        """Handle a killed process. No data is lost, and a file being replaced is either old or
        new.
        """
        for path, data in sorted(self._replacing.items()):
            if self._rng.random() < 0.5:
                self._files[path] = _Content(bytearray(data), [], bytearray(data))
                self._trace.note("disk", f"{self.name} killed while replacing {path}: new")
        self._replacing.clear()
        self._busy_until = self._slow_until = 0.0
        self._life += 1

    def power_lost(self) -> None:
        """Keep the synced data, and a random part of the rest."""
        self.process_died()
        for path, durable in sorted(self._removed.items()):
            if path not in self._files and self._rng.random() < 0.3:
                self._files[path] = _Content(bytearray(durable), [], bytearray(durable))
                self._trace.note("disk", f"{self.name} removed file {path} reappears")
        self._removed.clear()
        for path, content in sorted(self._files.items()):
            if content.pending:
                self._tear(path, content)
            content.visible, content.padding = bytearray(content.durable), content.durable_padding

    def flip(self, rng: Random, below: str) -> None:
        """Corrupt one byte in a random file with this path prefix."""
        path = rng.choice([path for path in sorted(self._files) if path.startswith(below)])
        content = self._files[path]
        assert not content.pending, "cannot corrupt a file with pending writes"
        offset, mask = rng.randrange(len(content.durable)), rng.randint(1, 255)
        content.durable[offset] ^= mask
        content.visible = bytearray(content.durable)
        self._trace.fault("flip", f"{self.name} {path} {offset} {mask:02x}")

    def damage(self, path: str, change: Callable[[bytes], bytes]) -> None:
        """Corrupt a file, if it exists, as a disk fault or a user might."""
        if (content := self._files.get(path)) is not None:
            data = change(bytes(content.visible))
            self._files[path] = _Content(bytearray(data), [], bytearray(data))
            self._damaged.add(path)
            self._trace.fault("damage", f"{self.name} {path} {len(content.visible)}B {len(data)}B")

    def copy_from(self, source: SimDisk, below: str = "") -> None:
        """Take a snapshot of another disk's files with this path prefix."""
        for path in filter(lambda path: path.startswith(below), source._files):
            content = source._files[path]
            self._files[path] = _Content(bytearray(content.visible), [], bytearray(content.visible))

    def _tear(self, path: str, content: _Content) -> None:
        pending = len(content.pending)
        surviving = self._rng.randint(0, pending)
        content.settle(content.durable_writes + surviving)
        torn = b""
        if content.pending and content.pending[0].data:
            data = content.pending[0].data
            torn = data[: self._rng.randint(0, len(data) - 1)]
            if self._rng.random() < self.behavior.zero_tail:
                torn += bytes(self._rng.randint(1, len(data) - len(torn)))
        content.durable += torn
        content.pending.clear()
        self._trace.note(
            "disk", f"{self.name} {path} keeps {surviving}/{pending} writes +{len(torn)}"
        )

    # ---------------------------------------------------------------------- operations for views

    def names(self) -> list[str]:
        """Return all paths, sorted."""
        return sorted(self._files)

    def content(self, path: str) -> _Content | None:
        """Return a file's content, or None if it does not exist."""
        return self._files.get(path)

    def create(self, path: str) -> _Content:
        """Create a file durably. Like the real disk, this also syncs its directory."""
        self._mark_directory_synced(path)
        return self._files.setdefault(path, _Content())

    def remove(self, path: str) -> None:
        """Remove a file or a directory's files. The removal is durable once the directory is
        synced.
        """
        for name in [n for n in self._files if n == path or n.startswith(f"{path}/")]:
            self._removed[name] = bytes(self._files.pop(name).durable)

    def quarantine_file(self, path: str, why: str) -> None:
        """Move an unreadable file to the quarantine directory."""
        self._trace.note("disk", f"{self.name} quarantined {path}: {why}")
        assert path in self._damaged, (
            f"{self.name}: {path} is unreadable without an injected fault: {why}"
        )
        self._damaged.remove(path)
        self._files[f".unreadable/{path}"] = self._files.pop(path)

    async def sync(self, path: str, content: _Content) -> None:
        """Make earlier writes durable. Raises `OSError` if a sync error is injected."""
        upto = content.written

        def finish() -> None:
            if self._fails(path):
                content.mark_lost(upto)
                raise OSError(errno.EIO, f"simulated failure to sync {path}")
            content.settle(upto)
            self._trace.note("disk", f"{self.name} synced {path} up to {upto}")

        await self._in_turn(finish)

    async def write(self, path: str, parts: Iterable[bytes]) -> None:
        """Replace a file with lazily produced parts."""
        joined: list[bytes] = []
        await self._in_turn(lambda: joined.append(b"".join(parts)))
        await self.replace(path, joined[0])

    async def discard(self, path: str) -> None:
        """Remove a file in the disk's thread."""
        await self._in_turn(lambda: self.remove(path))

    async def replace(self, path: str, data: bytes) -> None:
        """Replace a file atomically."""
        self.take_room(path, len(data))
        self.on_write(data)
        self._replacing[path] = data

        def finish() -> None:
            self._replacing.pop(path, None)
            if self._fails(path):
                raise OSError(errno.EIO, f"simulated failure to replace {path}")
            self._mark_directory_synced(path)
            self._files[path] = _Content(bytearray(data), [], bytearray(data))
            self._trace.note("disk", f"{self.name} replaced {path} {len(data)}B")

        await self._in_turn(finish)

    def free_bytes(self) -> int:
        """Return the free space."""
        return 0 if self.behavior.is_full else self.behavior.room_bytes

    def take_room(self, path: str, size: int) -> None:
        """Consume space for a write. Raises `OSError` if there is not enough."""
        if self.behavior.is_full or size > self.behavior.room_bytes:
            raise OSError(errno.ENOSPC, f"simulated full disk: {path}")
        self.behavior.room_bytes -= size

    def _fails(self, path: str) -> bool:
        fails = self._rng.random() < self.behavior.sync_error
        if fails:
            self._trace.fault("sync_error", f"{self.name} {path}")
        return fails

    async def _in_turn(self, work: Callable[[], None]) -> None:
        """Run `work` after all earlier work, as a single thread would, even if the caller is
        gone.
        """
        loop = asyncio.get_running_loop()
        latency_s = self._rng.expovariate(1.0 / self.behavior.mean_sync_s) * self.behavior.slowness
        # Strictly after the previous operation, because the simulated loop reorders simultaneous
        # callbacks.
        self._busy_until = max(loop.time(), self._busy_until + 1e-6) + latency_s
        if self.behavior.slowness > 1.0:
            self._slow_until = self._busy_until
        done: asyncio.Future[None] = asyncio.Future()
        incarnation = self._life

        def finish() -> None:
            if self._life != incarnation:
                return
            try:
                work()
            except Exception as error:
                if not done.done():
                    done.set_exception(error)
            else:
                if not done.done():
                    done.set_result(None)

        loop.call_at(self._busy_until, finish, context=contextvars.Context())
        await done

    def _mark_directory_synced(self, path: str) -> None:
        directory = path.rpartition("/")[0]
        for name in [n for n in self._removed if n.rpartition("/")[0] == directory]:
            del self._removed[name]


class DiskView:
    """One process's `skep.runtime.env.Disk`."""

    def __init__(self, disk: SimDisk, owner: Owner) -> None:
        self._disk = disk
        self._owner = owner

    @property
    def directory(self) -> str:
        return f"/{self._disk.name}"

    def open(self, path: str) -> SimFile:
        self._check_alive()
        content = self._disk.content(path)
        if content is None:
            self._disk.take_room(path, 0)
            content = self._disk.create(path)
        return SimFile(self._disk, self._owner, path, content)

    def read(self, path: str) -> bytes | None:
        self._check_alive()
        content = self._disk.content(path)
        return None if content is None else bytes(content.visible) + content.padding

    async def replace(self, path: str, data: bytes) -> None:
        self._check_alive()
        await self._disk.replace(path, bytes(data))

    def reader(self, path: str) -> SimReader | None:
        data = self.read(path)
        return None if data is None else SimReader(self._owner, data)

    async def write(self, path: str, parts: Iterable[bytes]) -> None:
        self._check_alive()
        await self._disk.write(path, parts)

    def remove(self, path: str) -> None:
        self._check_alive()
        self._disk.remove(path)

    def quarantine_file(self, path: str, reason: str) -> None:
        self._check_alive()
        self._disk.quarantine_file(path, reason)

    async def discard(self, path: str) -> None:
        self._check_alive()
        await self._disk.discard(path)

    async def free_bytes(self) -> int:
        self._check_alive()
        return self._disk.free_bytes()

    def list(self, path: str) -> tuple[str, ...]:
        self._check_alive()
        prefix = f"{path}/" if path not in ("", ".") else ""
        inside = [n.removeprefix(prefix) for n in self._disk.names() if n.startswith(prefix)]
        return tuple(sorted({name.partition("/")[0] for name in inside}))

    def _check_alive(self) -> None:
        if self._owner.is_dead:
            raise IncarnationDead(self._owner.name)


class SimReader:
    """Reads a file's content as of the time it was opened."""

    def __init__(self, owner: Owner, data: bytes) -> None:
        self._owner = owner
        self._data = data

    def size(self) -> int:
        return len(self._data)

    async def read(self, offset: int, size: int) -> bytes:
        if self._owner.is_dead:
            raise IncarnationDead(self._owner.name)
        return self._data[offset : offset + size]

    def close(self) -> None:
        """Do nothing, because there are no resources to release."""


class SimFile:
    """One process's handle on a file."""

    def __init__(self, disk: SimDisk, owner: Owner, path: str, content: _Content) -> None:
        self._disk = disk
        self._owner = owner
        self._path = path
        self._content = content
        self._is_open = True

    def append(self, data: bytes) -> None:
        self._must_be_open()
        self._disk.on_write(data)
        fits = data[: self._disk.free_bytes()]
        if fits:
            write = _Write(data=bytes(fits))
            self._content.pending.append(write)
            _apply(self._content.visible, write)
        self._disk.take_room(self._path, len(data))

    async def sync(self) -> None:
        self._must_be_open()
        await self._disk.sync(self._path, self._content)

    async def write(self, parts: Iterable[bytes], *, low_latency: bool = False) -> None:
        self.append(b"".join(parts))
        if low_latency:
            self._content.padding = self._content.durable_padding = PADDING
        await self.sync()

    def truncate(self, size: int) -> None:
        self._must_be_open()
        assert size <= len(self._content.visible), "truncate cannot grow a file"
        write, self._content.padding = _Write(size=size), b""
        self._content.pending.append(write)
        _apply(self._content.visible, write)

    def size(self) -> int:
        self._must_be_open()
        return len(self._content.visible)

    def close(self) -> None:
        self._is_open = False

    def _must_be_open(self) -> None:
        if self._owner.is_dead:
            raise IncarnationDead(self._owner.name)
        if not self._is_open:
            raise OSError(errno.EBADF, f"{self._path} is closed")
