"""Measures directories."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path


def directory_bytes(directory: Path) -> int:
    """The disk space that the files below a directory use; 0 if it can't be read. Blocks, and
    doesn't follow symbolic links."""
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(OSError):
                total += os.lstat(os.path.join(parent, name)).st_blocks * 512
    return total
