"""Walks a directory tree that tasks can modify concurrently, without escaping from it.

`os.walk` and `os.fwalk` check that an entry is a directory and then open it by name. If a task
replaces it in between, they follow a symbolic link, and `os.fwalk` can open a device or a FIFO.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

# Each level holds a file descriptor.
DEPTH_LIMIT = 900
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
_UNREACHABLE = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EACCES)


class Entry(NamedTuple):
    """A directory entry.

    `parent_fd` stays open until the next entry is requested. `status` is the result of `lstat`.
    """

    parent_fd: int
    name: str
    status: os.stat_result


def walk_beneath(
    root: Path | str, is_excluded: Callable[[str], bool] | None = None
) -> Iterator[Entry]:
    """Yield every entry under `root`, opening only directories and never following links.

    Entries that disappear or are not readable are skipped. This function blocks.

    Args:
        root: The directory to walk. Tasks must not be able to control this path.
        is_excluded: Selects the entries to skip, with everything below them, by relative path.

    Raises:
        OSError: The tree is deeper than DEPTH_LIMIT, or another I/O error occurred.
    """
    levels = [_open_level(os.fspath(root), _DIRECTORY, None)]
    prefixes = [""]
    try:
        while levels:
            fd, names = levels[-1]
            if not names:
                os.close(levels.pop()[0])
                prefixes.pop()
                continue
            name = names.pop()
            if is_excluded is not None and is_excluded(prefixes[-1] + name):
                continue
            try:
                status = os.lstat(name, dir_fd=fd)
                yield Entry(fd, name, status)
                if stat.S_ISDIR(status.st_mode):
                    if len(levels) >= DEPTH_LIMIT:
                        raise OSError(errno.ENAMETOOLONG, "directories are nested too deeply")
                    levels.append(_open_level(name, _DIRECTORY | os.O_NOFOLLOW, fd))
                    prefixes.append(f"{prefixes[-1]}{name}/")
            except OSError as error:
                if error.errno not in _UNREACHABLE:
                    raise
    finally:
        for fd, _ in levels:
            os.close(fd)


@contextlib.contextmanager
def open_beneath(root: Path | str, relative_path: str) -> Iterator[str]:
    """Open the directory `relative_path` under `root`, following links only in `root` itself.

    Yields a path that refers to the directory in this process even if it is renamed. This function
    blocks.

    Raises:
        OSError: The directory cannot be opened. The code is ENOTDIR for a symbolic link.
    """
    flags = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC
    fd = os.open(root, flags)
    try:
        for name in Path(relative_path).parts:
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
