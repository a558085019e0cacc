"""The `CopyStore` of each engine, which finds its volumes and host paths on the node's disks.

A marker file has two slots that are overwritten in turn. An update therefore survives a torn write,
needs no free space, and leaves the directory's timestamps alone, from which Docker derives a
volume's creation time. The functions of this module block, and raise OSError on failure.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import fcntl
import os
import re
import struct
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Protocol, TypeVar

import msgspec

from skep.domain.base import TaskId, replace
from skep.domain.options.items import VOLUME_NAME
from skep.domain.spec.storage import Mount
from skep.errors import Retryable
from skep.runtime.diskwork import sync_directory
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import in_daemon_thread
from skep.worker.storage.adapters.directories import MARKER, marker_name, read_mounts
from skep.worker.storage.core.copies import Boot, ForeignMount, FoundCopy, KnownCopy, Marker, Place

T = TypeVar("T")

# A directory that takes longer to inspect counts as unreadable until it responds.
READ_DEADLINE_S = 1.0
WRITE_DEADLINE_S = 30.0

_libc = ctypes.CDLL(None, use_errno=True)
_SLOT_BYTES = 8192
_TMPFS_ROOT_INODE = 1
# See statx(2).
_AT_FDCWD, _STATX_BTIME, _STATX_BYTES, _BTIME_OFFSET = -100, 0x800, 256, 80

# File systems that hold no lasting data, or that come and go by design.
_TRANSIENT_TYPE = re.compile(
    r"(dev)?tmpfs|ramfs|overlay|aufs|squashfs|nsfs|proc|sysfs|cgroup2?|devpts|mqueue|hugetlbfs"
    r"|rpc_pipefs|bpf|autofs|fuse.*"
)
# Runtimes mount volumes and root file systems, also in a data root with another name.
_TRANSIENT_PATH = re.compile(
    r"^/(proc|sys|dev|run|snap)/|/\.zfs/|/volumes/[^/]+/_data$|/[0-9a-f]{64}"
    r"|^/var/(lib/(docker|containerd|containers|kubelet|lxc|lxd|incus|machines|skep-\w+)|snap)/"
)


class EngineVolumes(Protocol):
    """The volumes of a container engine. Methods raise Retryable on failure."""

    async def find(self, names: Collection[str], *, is_complete: bool) -> Sequence[FoundCopy]:
        """Return what the engine knows about the volumes that `CopyStore.scan` selects."""

    async def list_foreign_mounts(self, volumes: Collection[str]) -> Sequence[ForeignMount]:
        """See `CopyStore.list_foreign_mounts`."""

    async def create(self, mount: Mount) -> None:
        """Create a volume if it does not exist."""

    async def protect(self, on_disk: FoundCopy, waiting: Collection[TaskId]) -> None:
        """See `CopyStore.protect`."""


class DiskCopies:
    """A `CopyStore`. `volumes` is a container engine, or the directory of process volumes."""

    def __init__(self, env: Env, volumes: EngineVolumes | Path, boot: Boot) -> None:
        self._env = env
        self._volumes = volumes
        self._boot = boot
        self._blocked: set[str] = set()
        """The directories on which a thread is waiting."""

    async def scan(self, names: Collection[str], *, is_complete: bool) -> Mapping[str, FoundCopy]:
        """See `CopyStore.scan`."""
        paths = {name for name in names if name.startswith("/")}
        listed = [FoundCopy(name=path, directory=path) for path in paths]
        names = set(names) - paths
        if isinstance(self._volumes, Path):
            if is_complete:
                names.update(await self._list_process_volumes(self._volumes))
            valid = filter(VOLUME_NAME.fullmatch, names)
            # No engine vouches for these names, so a volume exists only if its directory does.
            listed += (
                FoundCopy(name=name, directory=str(self._volumes / name), fingerprint=None)
                for name in valid
            )
        elif names or is_complete:
            listed += await self._volumes.find(names, is_complete=is_complete)
        return await self._inspect_all(listed)

    async def list_foreign_mounts(self, volumes: Collection[str] = ()) -> Sequence[ForeignMount]:
        """See `CopyStore.list_foreign_mounts`."""
        if isinstance(self._volumes, Path):
            return ()
        return await self._volumes.list_foreign_mounts(volumes)

    async def inspect(self, name: str, directory: str) -> FoundCopy:
        """See `CopyStore.inspect`."""
        listed = [FoundCopy(name=name, directory=directory)]
        return (await self._inspect_all(listed, is_deep=True))[name]

    async def is_deleted(self, known: KnownCopy) -> bool:
        """See `CopyStore.is_deleted`."""
        search = in_daemon_thread(partial(_is_deleted, known))
        await asyncio.wait([search], timeout=READ_DEADLINE_S)
        return search.done() and search.result()

    async def mark(self, on_disk: FoundCopy, marker: Marker) -> None:
        """See `CopyStore.mark`."""
        path = self._locate_marker(on_disk)
        assert path is not None, on_disk
        await self._run(partial(write_marker, path, on_disk.marker, marker), on_disk.directory)

    async def create(self, mount: Mount) -> None:
        """See `CopyStore.create`. The process engine creates its volumes, with their owners."""
        if not isinstance(self._volumes, Path):
            await self._volumes.create(mount)

    async def protect(self, on_disk: FoundCopy, waiting: Collection[TaskId]) -> None:
        """See `CopyStore.protect`."""
        assert not isinstance(self._volumes, Path)
        await self._volumes.protect(on_disk, waiting)

    async def _list_process_volumes(self, directory: Path) -> list[str]:
        try:
            return await self._run(partial(os.listdir, directory), str(directory))
        except FileNotFoundError:
            return []

    def _locate_marker(self, on_disk: FoundCopy) -> Path | None:
        if on_disk.name.startswith("/"):
            return None
        is_process = isinstance(self._volumes, Path)
        name = marker_name(on_disk.name) if is_process else MARKER
        return Path(on_disk.directory).with_name(name)

    async def _inspect_all(
        self, listed: Sequence[FoundCopy], *, is_deep: bool = False
    ) -> dict[str, FoundCopy]:
        """Inspect directories in one thread. If it hangs, use a thread for each of the rest."""
        results = {on_disk.name: on_disk for on_disk in listed if on_disk.is_external}
        read_table = cache(_MountTable)

        def inspect(batch: Sequence[FoundCopy]) -> None:
            for on_disk in batch:
                if on_disk.name in results or on_disk.directory in self._blocked:
                    continue
                self._blocked.add(on_disk.directory)
                with contextlib.suppress(OSError, ValueError):
                    result = inspect_directory(on_disk, self._locate_marker(on_disk))
                    place, points = read_table().locate(on_disk), read_table().points
                    result = replace(result, place=place, mount_points=points, boot=self._boot)
                    if is_deep:
                        result = replace(result, is_empty=not _has_files(on_disk.directory))
                    results[on_disk.name] = result
                self._blocked.discard(on_disk.directory)

        if len(results) < len(listed):
            await asyncio.wait(
                [in_daemon_thread(partial(inspect, listed))], timeout=READ_DEADLINE_S
            )
        rest = [f for f in listed if f.name not in results and f.directory not in self._blocked]
        if rest:
            threads = [in_daemon_thread(partial(inspect, (on_disk,))) for on_disk in rest]
            await asyncio.wait(threads, timeout=READ_DEADLINE_S)
        return {f.name: results.get(f.name) or replace(f, is_unreadable=True) for f in listed}

    async def _run(self, work: Callable[[], T], path: str) -> T:
        try:
            return await self._env.clock.within(WRITE_DEADLINE_S, in_daemon_thread(work))
        except TimeoutError:
            raise Retryable(f"the file system of {path} does not respond") from None


def read_fingerprint(path: str) -> str | None:
    """Return a value that changes if a directory is recreated, or None if it does not exist.

    It is the birth time, because device numbers change and inode numbers are reused.
    """
    try:
        status = os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return None
    if not (birth_time := _read_birth_time(path)):
        return f"inode {status.st_ino}"
    # A tmpfs is born when it is mounted, which can be in the same clock tick as its mount point.
    return f"{birth_time} root" if status.st_ino == _TMPFS_ROOT_INODE else birth_time


def inspect_directory(on_disk: FoundCopy, marker_path: Path | None) -> FoundCopy:
    """Add what is on the disk to `on_disk`, unless the agent has no access to its directory."""
    try:
        parent = ""
        if marker_path is not None:
            parent = read_fingerprint(str(marker_path.parent)) or ""
            if not parent:
                return on_disk
        fingerprint = read_fingerprint(on_disk.directory)
    except PermissionError:
        return on_disk
    is_empty, marker = False, None
    with (
        contextlib.suppress(FileNotFoundError, NotADirectoryError, PermissionError),
        os.scandir(on_disk.directory) as entries,
    ):
        is_empty = next(entries, None) is None
    can_mark = False
    if marker_path is not None:
        with contextlib.suppress(FileNotFoundError, PermissionError):
            marker = _decode(marker_path.read_bytes())[1]
        # A disk that has become read-only still has the same copy.
        is_root = os.geteuid() == 0
        can_mark = is_root or os.access(marker_path if marker else marker_path.parent, os.W_OK)
        if not can_mark:
            return replace(on_disk, is_empty=is_empty)
    return replace(
        on_disk,
        fingerprint=fingerprint,
        parent=parent,
        marker=marker,
        can_mark=can_mark,
        is_empty=is_empty,
    )


def _has_files(directory: str) -> bool:
    """Return whether a directory may contain anything but directories, at any depth."""
    pending = [directory]
    while pending:
        try:
            with os.scandir(pending.pop()) as entries:
                for entry in entries:
                    if not entry.is_dir(follow_symlinks=False):
                        return True
                    pending.append(entry.path)
        except FileNotFoundError:
            continue
        except OSError:
            return True
    return False


def write_marker(path: Path, previous: Marker | None, marker: Marker) -> None:
    """Replace a marker durably. Raises Retryable if another agent has changed it."""
    with open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "r+b", 0) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        data = file.read()
        number, current = _decode(data)
        if current != previous:
            raise Retryable(f"{path} was changed by another process")
        payload = msgspec.json.encode((number + 1, marker))
        slot = (b"%08x %s" % (zlib.crc32(payload), payload)).ljust(_SLOT_BYTES - 1) + b"\n"
        assert len(slot) == _SLOT_BYTES, marker
        is_new = len(data) < 2 * _SLOT_BYTES and current is None
        content, offset = (slot * 2, 0) if is_new else (slot, number % 2 * _SLOT_BYTES)
        if os.pwrite(file.fileno(), content, offset) < len(content):
            raise Retryable(f"cannot write {path}: no space left on the disk")
        os.fsync(file.fileno())
    if is_new:
        sync_directory(path.parent)


def _decode(data: bytes) -> tuple[int, Marker | None]:
    """Return the latest intact marker in a file, and its sequence number."""
    latest: tuple[int, Marker | None] = 0, None
    for offset in (0, _SLOT_BYTES):
        checksum, _, payload = data[offset : offset + _SLOT_BYTES].rstrip().partition(b" ")
        if checksum == b"%08x" % zlib.crc32(payload):
            with contextlib.suppress(msgspec.DecodeError):
                entry = msgspec.json.decode(payload, type=tuple[int, Marker])
                latest = entry if entry[0] > latest[0] else latest
    return latest


def _read_birth_time(path: str) -> str:
    """Return a file's birth time, or "" if its file system does not record one."""
    buffer, statx = ctypes.create_string_buffer(_STATX_BYTES), getattr(_libc, "statx", None)
    if statx is None:
        return ""
    if statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, buffer) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), path)
    (mask,) = struct.unpack_from("I", buffer)
    seconds, nanoseconds = struct.unpack_from("qI", buffer, _BTIME_OFFSET)
    return f"born {seconds}.{nanoseconds:09}" if mask & _STATX_BTIME and seconds else ""


class _MountTable:
    """The agent's mounts at one time. The constructor raises OSError if it cannot read them."""

    def __init__(self) -> None:
        mounts = read_mounts()
        self._types = {mount.point: mount.type for mount in mounts}
        self.points = frozenset(map(ascii, ("/", *self._types)))
        # Automounts expire, and so do the submounts of an NFS export.
        automounts = {mount.point for mount in mounts if mount.type == "autofs"}
        exports = (mount.point for mount in mounts if mount.type in ("nfs", "nfs4"))
        expiring = tuple(f"{point}/" for point in (*automounts, *exports))
        self._lasting = sorted(
            point
            for point, kind in self._types.items()
            if not (_TRANSIENT_TYPE.fullmatch(kind) or point.startswith(expiring))
            and point not in automounts
            and point.isprintable()
        )

    def locate(self, on_disk: FoundCopy) -> Place:
        """Return the place of a copy's directory, which need not exist or be accessible."""
        if not on_disk.directory:
            return Place()
        path, inode = os.path.realpath(on_disk.directory), 0
        with contextlib.suppress(OSError):
            inode = os.stat(path).st_ino
        mount_point = path
        while mount_point not in self._types and mount_point != "/":
            mount_point = os.path.dirname(mount_point)
        # A volume is itself in a runtime's directory, but no runtime mounts anything inside it.
        is_volume = not on_disk.name.startswith("/")
        mounts = tuple(
            point.removeprefix(f"{path}/")
            for point in self._lasting
            if point.startswith(f"{path}/") and (is_volume or not _TRANSIENT_PATH.search(point))
        )
        return Place(mount_point=ascii(mount_point), inode=inode, mounts=mounts)


def _is_deleted(known: KnownCopy) -> bool:
    """See `CopyStore.is_deleted`. The kernel flags the root of such a mount."""
    namespaces = set()
    for process in Path("/proc").glob("[0-9]*"):
        # The process may have exited, or belong to another user.
        with contextlib.suppress(OSError):
            if (namespace := os.readlink(process / "ns/mnt")) in namespaces:
                continue
            for mount in read_mounts(process / "mountinfo"):
                path = f"{process}/root{mount.point}"
                if mount.root.endswith("//deleted") and _is_directory_of(known, path):
                    return True
            namespaces.add(namespace)
    return False


def _is_directory_of(known: KnownCopy, path: str) -> bool:
    # A deleted file keeps its content for as long as it is mounted.
    is_same = os.path.isdir(path) and os.stat(path).st_ino == known.place.inode
    return is_same and read_fingerprint(path) == known.marker.fingerprint
