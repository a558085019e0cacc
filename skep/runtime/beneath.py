"""Walks a directory tree that tasks may change at the same time, without leaving it.

`os.walk` and `os.fwalk` check that an entry is a directory and then open it by name. If a task
replaces it in between, they follow a symbolic link, and `os.fwalk` opens a device or a FIFO."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

# Each level holds a file descriptor.
DEPTH_LIMIT = 900
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
_UNREACHABLE = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EACCES)


class Entry(NamedTuple):
    """A directory entry. `parent_fd` is open until the next entry is requested, and `status` is
    that of the entry itself, even if it is a link."""

    parent_fd: int
    name: str
    status: os.stat_result


def walk_beneath(root: Path | str, excluded: Collection[str] = ()) -> Iterator[Entry]:
    """Yield everything below `root`, a path that tasks must not control, except its direct children
    named in `excluded`. Opens only directories, follows no links, and skips entries that vanish or
    may not be read. Blocks. Raises OSError for other errors, and beyond DEPTH_LIMIT levels."""
    levels = [_open_level(os.fspath(root), _DIRECTORY, None)]
    try:
        while levels:
            fd, names = levels[-1]
            if not names:
                os.close(levels.pop()[0])
                continue
            name = names.pop()
            if len(levels) == 1 and name in excluded:
                continue
            try:
                status = os.lstat(name, dir_fd=fd)
                yield Entry(fd, name, status)
                if stat.S_ISDIR(status.st_mode):
                    if len(levels) >= DEPTH_LIMIT:
                        raise OSError(errno.ENAMETOOLONG, "directories are nested too deeply")
                    levels.append(_open_level(name, _DIRECTORY | os.O_NOFOLLOW, fd))
            except OSError as error:
                if error.errno not in _UNREACHABLE:
                    raise
    finally:
        for fd, _ in levels:
            os.close(fd)


@contextlib.contextmanager
def open_beneath(root: Path | str, below: str) -> Iterator[str]:
    """Open the directory at the relative path `below` in `root`, following links only in `root`.
    Yields a path that leads this process to that directory, whatever is renamed meanwhile. Blocks.
    Raises OSError, with ENOTDIR for a link."""
    flags = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC
    fd = os.open(root, flags)
    try:
        for name in Path(below).parts:
            parent_fd, fd = fd, os.open(name, flags | os.O_NOFOLLOW, dir_fd=fd)
            os.close(parent_fd)
        yield f"/proc/self/fd/{fd}/."
    finally:
        os.close(fd)


def _open_level(name: str, flags: int, parent_fd: int | None) -> tuple[int, list[str]]:
    fd = os.open(name, flags, dir_fd=parent_fd)
    try:
        return fd, os.listdir(fd)
    except OSError:
        os.close(fd)
        raise
