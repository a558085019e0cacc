"""Disk usage of directories."""

from __future__ import annotations

import contextlib
import stat
from pathlib import Path

from skep.runtime.beneath import walk_beneath


def directory_bytes(directory: Path) -> int:
    """Return the disk space used by the files under a directory, or 0 if it is unreadable.

    This call blocks and does not follow symbolic links.
    """
    total = 0
    with contextlib.suppress(OSError):
        for entry in walk_beneath(directory):
            if not stat.S_ISDIR(entry.status.st_mode):
                total += entry.status.st_blocks * 512
    return total
