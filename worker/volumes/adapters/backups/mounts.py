"""The mounts of the backup helper. Functions block, and raise OSError on failure."""

from __future__ import annotations

import contextlib
import ctypes
import os
import stat
from pathlib import Path

from skep.errors import Rejected
from skep.runtime.beneath import walk_beneath
from skep.worker.storage.adapters.directories import read_mounts

_libc = ctypes.CDLL(None, use_errno=True)


def list_mounts() -> dict[Path, str]:
    """Return the file system type of each mount point."""
    return {Path(mount.point): mount.type for mount in read_mounts()}


def reject_nested_mounts(directory: Path) -> None:
    """Raise Rejected if a file system is mounted below `directory`, because a copy would omit it.

    The path must not contain symbolic links.
    """
    if nested := next((point for point in list_mounts() if directory in point.parents), None):
        raise Rejected(f"a file system is mounted at {str(nested)!r}; make it a separate volume")


def find_filesystem(directory: str) -> str:
    """Return the type of the file system that contains `directory`."""
    path, types = Path(directory).resolve(), list_mounts()
    return next(filter(None, map(types.get, (path, *path.parents))), "")


def sync_tree(directory: str) -> None:
    """Make everything in `directory` durable."""
    sync_filesystem(directory)
    if not find_filesystem(directory).startswith("fuse"):
        return
    # The kernel does not pass syncfs on to FUSE servers such as GlusterFS.
    for entry in walk_beneath(directory):
        with contextlib.ExitStack() as stack:
            handle = os.open(entry.name, os.O_PATH | os.O_NOFOLLOW, dir_fd=entry.parent_fd)
            stack.callback(os.close, handle)
            if stat.S_IFMT(os.fstat(handle).st_mode) in (stat.S_IFREG, stat.S_IFDIR):
                fd = os.open(f"/proc/self/fd/{handle}", os.O_RDONLY)
                stack.callback(os.close, fd)
                os.fsync(fd)


def sync_filesystem(directory: str) -> None:
    """Write all modified data of the file system that contains `directory` to disk."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        if _libc.syncfs(fd) != 0:
            number = ctypes.get_errno()
            raise OSError(number, f"syncfs: {os.strerror(number)}")
    finally:
        os.close(fd)
