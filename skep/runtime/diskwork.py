"""Durable file operations, which `skep.runtime.disk` runs in its thread."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from pathlib import Path

# Written and synced at a time. Other work waits for these few milliseconds.
SLICE_BYTES = 1024 * 1024
# A file that keeps its size and its blocks needs no metadata written: a sync of a small write then
# takes two thirds as long on ext4. Blocks from fallocate(2) would each need it once.
PADDING_BYTES = 64 * 1024


def slices(parts: Iterable[bytes]) -> Iterator[bytes]:
    """Join small parts into slices a little above SLICE_BYTES."""
    gathered: list[bytes] = []
    size = 0
    for part in parts:
        gathered.append(part)
        size += len(part)
        if size >= SLICE_BYTES:
            yield b"".join(gathered)
            gathered, size = [], 0
    yield b"".join(gathered)


def write_all(fd: int, data: bytes) -> None:
    """Write all of `data`. Raises OSError."""
    view = memoryview(data)
    while view:
        view = view[os.write(fd, view) :]


def append(fd: int, parts: Iterable[bytes], *, is_padded: bool = False) -> None:
    """Write these parts at the descriptor's offset, and sync the file. With `is_padded`, zeros
    follow them if nothing else does. Raises OSError."""
    for data in slices(parts):
        write_all(fd, data)
    if is_padded and not os.pread(fd, 1, end := position(fd)):
        os.pwrite(fd, bytes(PADDING_BYTES), end)
    os.fdatasync(fd)


def position(fd: int) -> int:
    """The descriptor's offset."""
    return os.lseek(fd, 0, os.SEEK_CUR)


class Replacement:
    """Replaces the file at `path` atomically, by way of a temporary file beside it.

    Only one at a time for each path, since the temporary file has a fixed name.
    """

    def __init__(self, path: Path, parts: Iterable[bytes]) -> None:
        self._path = path
        self._temporary = path.with_name(f".{path.name}.new")
        self._slices = slices(parts)
        self._fd = -1

    def go_on(self) -> bool:
        """Write and sync the next slice, so that no sync takes long; False if there is none."""
        if self._fd < 0:
            make_folder(self._path.parent)
            # It may be left from a crash, or be another user's symlink.
            self._temporary.unlink(missing_ok=True)
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
            self._fd = os.open(self._temporary, flags, 0o600)
        data = next(self._slices, None)
        if data is None:
            return False
        write_all(self._fd, data)
        os.fsync(self._fd)
        return True

    def finish(self) -> None:
        """Rename the temporary file, and sync the folder."""
        os.rename(self._temporary, self._path)
        os.close(self._fd)
        self._fd = -1
        sync_folder(self._path.parent)

    def give_up(self) -> None:
        """Remove the temporary file, since the disk may be full."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
            self._temporary.unlink(missing_ok=True)


def replace(path: Path, data: bytes) -> None:
    """Replace a file at once. Raises OSError."""
    replacement = Replacement(path, (data,))
    try:
        while replacement.go_on():
            pass
        replacement.finish()
    except BaseException:
        replacement.give_up()
        raise


def make_folder(path: Path) -> None:
    """Create a folder and its parents, and sync each parent."""
    if not path.is_dir():
        make_folder(path.parent)
        path.mkdir(exist_ok=True, mode=0o700)
        sync_folder(path.parent)


def sync_folder(path: Path) -> None:
    """Sync a folder, which makes the names in it durable."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def read_at(fd: int, offset: int, size: int) -> bytes:
    """`size` bytes, or fewer at the end of the file. Raises OSError."""
    parts = []
    while size > 0 and (part := os.pread(fd, size, offset)):
        parts.append(part)
        offset += len(part)
        size -= len(part)
    return b"".join(parts)


def free_bytes(path: Path) -> int:
    """The space available to this user on the disk of `path`."""
    space = os.statvfs(path)
    return space.f_bavail * space.f_frsize


def is_private(name: str) -> bool:
    """Whether this is the lock file or a temporary file."""
    return name == ".lock" or (name.startswith(".") and name.endswith(".new"))
