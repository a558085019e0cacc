"""A node's disk, which outlives its processes and loses unsynced data when power fails.

After a power cut, each file has what was synced and a random prefix of the rest; the last write may
be torn, and the torn part may read as zeros, as on real file systems. Removed files may return
unless their folder was synced since. A killed process loses nothing. What was handed to the disk's
thread is done even if no task waits for it any more.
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
    """How the disk behaves: seconds and probabilities, drawn per seed and changed by faults."""

    mean_sync_s: float = 0.002
    slowness: float = 1.0
    sync_error: float = 0.0
    is_full: bool = False
    room_bytes: int = PLENTY_BYTES
    """How much can still be written. It only shrinks, until `make_room`."""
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
    """A file: the durable content, pending writes, and what readers see. Padding counts as durable
    at once."""

    durable: bytearray = field(default_factory=bytearray)
    pending: list[_Write] = field(default_factory=list)
    visible: bytearray = field(default_factory=bytearray)
    durable_writes: int = 0
    padding: bytes = b""
    durable_padding: bytes = b""

    @property
    def written(self) -> int:
        """How many writes this file has had, durable or not."""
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
        """A failed sync: the kernel drops these pages, though readers still see them."""
        for write in self.pending[: max(0, upto - self.durable_writes)]:
            write.is_lost = True


def _apply(to: bytearray, write: _Write) -> None:
    if write.data is None:
        del to[write.size :]
    else:
        to += bytes(len(write.data)) if write.is_lost else write.data


class SimDisk:
    """The disk itself. Processes use it through `view`; `on_write` shows checkers what they
    write."""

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
        self._busy_until = 0.0
        self._life = 0

    def view(self, owner: Owner) -> DiskView:
        """The disk as one process has it, until that process dies."""
        return DiskView(self, owner)

    # ----------------------------------------------------------------------------------- faults

    def process_died(self) -> None:
        """The process was killed: nothing is lost, and a file being replaced is old or new."""
        for path, data in sorted(self._replacing.items()):
            if self._rng.random() < 0.5:
                self._files[path] = _Content(bytearray(data), [], bytearray(data))
                self._trace.note("disk", f"{self.name} killed while replacing {path}: new")
        self._replacing.clear()
        self._busy_until = 0.0
        self._life += 1

    def power_lost(self) -> None:
        """Keep what was synced, and at random some of the rest."""
        self.process_died()
        for path, durable in sorted(self._removed.items()):
            if path not in self._files and self._rng.random() < 0.3:
                self._files[path] = _Content(bytearray(durable), [], bytearray(durable))
                self._trace.note("disk", f"{self.name} {path} is back from removal")
        self._removed.clear()
        for path, content in sorted(self._files.items()):
            if content.pending:
                self._tear(path, content)
            content.visible, content.padding = bytearray(content.durable), content.durable_padding

    def flip(self, rng: Random, below: str) -> None:
        """Damage one byte in one of the files whose paths begin with this."""
        path = rng.choice([path for path in sorted(self._files) if path.startswith(below)])
        content = self._files[path]
        assert not content.pending, "only what is at rest goes bad here"
        place, mask = rng.randrange(len(content.durable)), rng.randint(1, 255)
        content.durable[place] ^= mask
        content.visible = bytearray(content.durable)
        self._trace.fault("flip", f"{self.name} {path} {place} {mask:02x}")

    def damage(self, path: str, change: Callable[[bytes], bytes]) -> None:
        """Change the content of a file, if it exists, as a fault of the disk or a person would."""
        if (content := self._files.get(path)) is not None:
            data = change(bytes(content.visible))
            self._files[path] = _Content(bytearray(data), [], bytearray(data))
            self._damaged.add(path)
            self._trace.fault("damage", f"{self.name} {path} {len(content.visible)}B {len(data)}B")

    def copy_from(self, source: SimDisk) -> None:
        """Take a snapshot of another disk's files."""
        for path, content in source._files.items():
            self._files[path] = _Content(bytearray(content.visible), [], bytearray(content.visible))

    def _tear(self, path: str, content: _Content) -> None:
        pending = len(content.pending)
        kept = self._rng.randint(0, pending)
        content.settle(content.durable_writes + kept)
        torn = b""
        if content.pending and content.pending[0].data:
            data = content.pending[0].data
            torn = data[: self._rng.randint(0, len(data) - 1)]
            if self._rng.random() < self.behavior.zero_tail:
                torn += bytes(self._rng.randint(1, len(data) - len(torn)))
        content.durable += torn
        content.pending.clear()
        self._trace.note("disk", f"{self.name} {path} keeps {kept}/{pending} writes +{len(torn)}")

    # ----------------------------------------------------------------- what the views pass on

    def names(self) -> list[str]:
        """All paths, sorted."""
        return sorted(self._files)

    def content(self, path: str) -> _Content | None:
        """A file, if it exists."""
        return self._files.get(path)

    def create(self, path: str) -> _Content:
        """Create a file durably, as the real disk does, which also syncs its folder."""
        self._folder_synced(path)
        return self._files.setdefault(path, _Content())

    def remove(self, path: str) -> None:
        """Remove a file, or all files in a folder; durable once the folder is synced."""
        for name in [n for n in self._files if n == path or n.startswith(f"{path}/")]:
            self._removed[name] = bytes(self._files.pop(name).durable)

    def quarantine_file(self, path: str, why: str) -> None:
        """Move a file that can't be read out of the way."""
        self._trace.note("disk", f"{self.name} set aside {path}: {why}")
        assert path in self._damaged, f"{self.name}: {path} can't be read, and had no fault: {why}"
        self._damaged.remove(path)
        self._files[f".unreadable/{path}"] = self._files.pop(path)

    async def sync(self, path: str, content: _Content) -> None:
        """Make earlier writes durable. Raises OSError if the seed says so."""
        upto = content.written

        def finish() -> None:
            if self._fails(path):
                content.mark_lost(upto)
                raise OSError(errno.EIO, f"simulated failure to sync {path}")
            content.settle(upto)
            self._trace.note("disk", f"{self.name} synced {path} up to {upto}")

        await self._in_turn(finish)

    async def write(self, path: str, parts: Iterable[bytes]) -> None:
        """Replace a file by parts that are made as they are taken."""
        whole: list[bytes] = []
        await self._in_turn(lambda: whole.append(b"".join(parts)))
        await self.replace(path, whole[0])

    async def discard(self, path: str) -> None:
        """Remove a file in the disk's thread."""
        await self._in_turn(lambda: self.remove(path))

    async def replace(self, path: str, data: bytes) -> None:
        """Replace a file; a crash leaves the old one or the new one."""
        self.take_room(path, len(data))
        self.on_write(data)
        self._replacing[path] = data

        def finish() -> None:
            self._replacing.pop(path, None)
            if self._fails(path):
                raise OSError(errno.EIO, f"simulated failure to replace {path}")
            self._folder_synced(path)
            self._files[path] = _Content(bytearray(data), [], bytearray(data))
            self._trace.note("disk", f"{self.name} replaced {path} {len(data)}B")

        await self._in_turn(finish)

    def free_bytes(self) -> int:
        """How much can still be written."""
        return 0 if self.behavior.is_full else self.behavior.room_bytes

    def take_room(self, path: str, size: int) -> None:
        """Use space for a write. Raises OSError if there isn't enough."""
        if self.behavior.is_full or size > self.behavior.room_bytes:
            raise OSError(errno.ENOSPC, f"simulated full disk: {path}")
        self.behavior.room_bytes -= size

    def _fails(self, path: str) -> bool:
        fails = self._rng.random() < self.behavior.sync_error
        if fails:
            self._trace.fault("sync_error", f"{self.name} {path}")
        return fails

    async def _in_turn(self, work: Callable[[], None]) -> None:
        """Run one action after the other, as a single thread does, whether or not its caller
        still waits."""
        loop = asyncio.get_running_loop()
        latency_s = self._rng.expovariate(1.0 / self.behavior.mean_sync_s) * self.behavior.slowness
        # Just after the previous one, since the simulated loop would reorder actions of one moment.
        self._busy_until = max(loop.time(), self._busy_until + 1e-6) + latency_s
        done: asyncio.Future[None] = asyncio.Future()
        life = self._life

        def finish() -> None:
            if self._life != life:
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

    def _folder_synced(self, path: str) -> None:
        folder = path.rpartition("/")[0]
        for name in [n for n in self._removed if n.rpartition("/")[0] == folder]:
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
        self._must_live()
        content = self._disk.content(path)
        if content is None:
            self._disk.take_room(path, 0)
            content = self._disk.create(path)
        return SimFile(self._disk, self._owner, path, content)

    def read(self, path: str) -> bytes | None:
        self._must_live()
        content = self._disk.content(path)
        return None if content is None else bytes(content.visible) + content.padding

    async def replace(self, path: str, data: bytes) -> None:
        self._must_live()
        await self._disk.replace(path, bytes(data))

    def reader(self, path: str) -> SimReader | None:
        data = self.read(path)
        return None if data is None else SimReader(self._owner, data)

    async def write(self, path: str, parts: Iterable[bytes]) -> None:
        self._must_live()
        await self._disk.write(path, parts)

    def remove(self, path: str) -> None:
        self._must_live()
        self._disk.remove(path)

    def quarantine_file(self, path: str, reason: str) -> None:
        self._must_live()
        self._disk.quarantine_file(path, reason)

    async def discard(self, path: str) -> None:
        self._must_live()
        await self._disk.discard(path)

    async def free_bytes(self) -> int:
        self._must_live()
        return self._disk.free_bytes()

    def list(self, path: str) -> tuple[str, ...]:
        self._must_live()
        prefix = f"{path}/" if path not in ("", ".") else ""
        inside = [n.removeprefix(prefix) for n in self._disk.names() if n.startswith(prefix)]
        return tuple(sorted({name.partition("/")[0] for name in inside}))

    def _must_live(self) -> None:
        if self._owner.is_dead:
            raise IncarnationDead(self._owner.name)


class SimReader:
    """A file as it was when it was opened."""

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
        """Nothing to release."""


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
        assert size <= len(self._content.visible), "truncating is for making a file shorter"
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
