"""Reads the small files of /proc and of control groups.

An agent reads some for each task every few seconds. A file object takes three times as long as
these system calls.
"""

from __future__ import annotations

import os

_READ_BYTES = 16 * 1024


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
