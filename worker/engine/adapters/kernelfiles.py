"""Fast reads of small procfs and cgroup files.

The agent reads several of these per task every few seconds. Using a file object takes three times
as long as making the system calls directly.
"""

from __future__ import annotations

import os
import resource
from collections.abc import Callable

_READ_BYTES = 16 * 1024

Read = Callable[[str], str | None]
"""A function with the same contract as `read`."""


def read(path: str) -> str | None:
    """Return a file's contents, or None if it is unreadable (for example, the process exited)."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            # Long files are returned one page at a time.
            data = b""
            while chunk := os.read(fd, _READ_BYTES):
                data += chunk
            return data.decode(errors="replace")
        finally:
            os.close(fd)
    except OSError:
        return None


class OpenFileCache:
    """A cache of open cgroup files, which makes repeated reads four times faster.

    It uses at most a quarter of the process's file descriptors and is not thread-safe.
    """

    def __init__(self) -> None:
        self._limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4
        self._read: dict[str, int] = {}
        self._unread: dict[str, int] = {}

    def read(self, path: str) -> str | None:
        """Return the contents of a file that the kernel emits in one read, or None on error."""
        fd = self._unread.pop(path, None)
        if fd is None:
            fd = self._read.pop(path, None)
        try:
            if fd is None:
                if len(self._read) + len(self._unread) >= self._limit:
                    return read(path)
                fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            data = os.pread(fd, _READ_BYTES, 0)
        except OSError:
            if fd is not None:
                os.close(fd)
            return None
        self._read[path] = fd
        return data.decode(errors="replace") if len(data) < _READ_BYTES else read(path)

    def close_unread(self) -> None:
        """Close the files that have not been read since the previous call."""
        for file in self._unread.values():
            os.close(file)
        self._unread, self._read = self._read, {}
