"""Reads the small files of /proc and of control groups.

An agent reads some for each task every few seconds. A file object takes three times as long as
these system calls.
"""

from __future__ import annotations

import os
import resource
from collections.abc import Callable

_READ_BYTES = 16 * 1024

Read = Callable[[str], str | None]
"""As `read`."""


def read(path: str) -> str | None:
    """The content of a file; None if it can't be read, as after the end of its process."""
    try:
        file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            # Files with many lines come a page at a time.
            data = b""
            while part := os.read(file, _READ_BYTES):
                data += part
            return data.decode(errors="replace")
        finally:
            os.close(file)
    except OSError:
        return None


class OpenFiles:
    """Keeps files of control groups open between reads, which then take a quarter of the time. It
    takes at most a quarter of the process's descriptors. For one thread."""

    def __init__(self) -> None:
        self._limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4
        self._read: dict[str, int] = {}
        self._unread: dict[str, int] = {}

    def read(self, path: str) -> str | None:
        """As the module's `read`, for a file that the kernel writes in one piece."""
        file = self._unread.pop(path, None)
        if file is None:
            file = self._read.pop(path, None)
        try:
            if file is None:
                if len(self._read) + len(self._unread) >= self._limit:
                    return read(path)
                file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            data = os.pread(file, _READ_BYTES, 0)
        except OSError:
            if file is not None:
                os.close(file)
            return None
        self._read[path] = file
        return data.decode(errors="replace") if len(data) < _READ_BYTES else read(path)

    def close_unread(self) -> None:
        """Close the files that were not read since the last call."""
        for file in self._unread.values():
            os.close(file)
        self._unread, self._read = self._read, {}
