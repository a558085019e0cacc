"""Blocking file operations. `skep.runtime.disk` runs them in its thread."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

# The amount written per sync. Other disk work is blocked for the few milliseconds that this takes.
SLICE_BYTES = 1024 * 1024
# A write that changes neither a file's size nor its blocks needs no metadata update, which makes a
# small sync a third faster on ext4. Blocks from fallocate(2) would still need one update each.
PADDING_BYTES = 64 * 1024


def slices(parts: Iterable[bytes]) -> Iterator[bytes]:
    """Join small parts into slices of at least SLICE_BYTES. The last slice may be smaller."""
    pending: list[bytes] = []
    size = 0
    for part in parts:
        pending.append(part)
        size += len(part)
        if size >= SLICE_BYTES:
            yield b"".join(pending)
            pending, size = [], 0
    yield b"".join(pending)


@contextlib.contextmanager
def open_fd(
    path: Path | str, flags: int, mode: int = 0o777, *, dir_fd: int | None = None
) -> Iterator[int]:
    """Like `os.open`, but close the descriptor on exit. Child processes do not inherit it."""
    fd = os.open(path, flags | os.O_CLOEXEC, mode, dir_fd=dir_fd)
    try:
        yield fd
    finally:
        os.close(fd)


def write_all(fd: int, data: bytes) -> None:
    """Write all of `data`, retrying short writes. Raise OSError on failure."""
    view = memoryview(data)
    while view:
        view = view[os.write(fd, view) :]


def append(fd: int, parts: Iterable[bytes], *, pad: bool = False) -> None:
    """Write the parts at the current offset and sync the file.

    With `pad`, add zero padding if the write reaches the end of the file. Raises OSError on
    failure.
    """
    for data in slices(parts):
        write_all(fd, data)
    if pad and not os.pread(fd, 1, end := position(fd)):
        os.pwrite(fd, bytes(PADDING_BYTES), end)
    os.fdatasync(fd)


def position(fd: int) -> int:
    """Return the current offset of a file descriptor."""
    return os.lseek(fd, 0, os.SEEK_CUR)


class AtomicWriter:
    """Replaces a file atomically, using a temporary file in the same directory.

    The temporary file has a fixed name, so each path can have only one writer at a time.
    """

    def __init__(self, path: Path, parts: Iterable[bytes]) -> None:
        self._path = path
        self._temporary = path.with_name(f".{path.name}.new")
        self._slices = slices(parts)
        self._fd = -1

    def write_next_slice(self) -> bool:
        """Write and sync one slice, which keeps each sync short. Return False if none is left."""
        if self._fd < 0:
            make_directory(self._path.parent)
            # An existing file may be left over from a crash, or be another user's symlink.
            self._temporary.unlink(missing_ok=True)
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
            self._fd = os.open(self._temporary, flags, 0o600)
        data = next(self._slices, None)
        if data is None:
            return False
        write_all(self._fd, data)
        os.fsync(self._fd)
        return True

    def commit(self) -> None:
        """Rename the temporary file into place and sync the directory."""
        os.rename(self._temporary, self._path)
        os.close(self._fd)
        self._fd = -1
        sync_directory(self._path.parent)

    def abort(self) -> None:
        """Remove the temporary file to free its disk space."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
            self._temporary.unlink(missing_ok=True)


def replace(path: Path, data: bytes) -> None:
    """Replace a file atomically. Raise OSError on failure."""
    replacement = AtomicWriter(path, (data,))
    try:
        while replacement.write_next_slice():
            pass
        replacement.commit()
    except BaseException:
        replacement.abort()
        raise


def make_directory(path: Path) -> None:
    """Create a directory and any missing parents, syncing each parent."""
    if not path.is_dir():
        make_directory(path.parent)
        path.mkdir(exist_ok=True, mode=0o700)
        sync_directory(path.parent)


def sync_directory(path: Path) -> None:
    """Sync a directory, which makes its entries durable."""
    with open_fd(path, os.O_RDONLY | os.O_DIRECTORY) as fd:
        os.fsync(fd)


def read_at(fd: int, offset: int, size: int) -> bytes:
    """Read `size` bytes at `offset`, or fewer at the end of the file. Raise OSError on failure."""
    parts = []
    while size > 0 and (part := os.pread(fd, size, offset)):
        parts.append(part)
        offset += len(part)
        size -= len(part)
    return b"".join(parts)


def free_bytes(path: Path) -> int:
    """Return the bytes available to this user on the file system that contains `path`."""
    space = os.statvfs(path)
    return space.f_bavail * space.f_frsize


def is_private(name: str) -> bool:
    """Return whether `name` is the lock file or a temporary file."""
    return name == ".lock" or (name.startswith(".") and name.endswith(".new"))
