"""Identifies a file across machines, to tell whether a client and a node see the same one."""

from __future__ import annotations

import os
from pathlib import Path

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def read_identity(path: str) -> str:
    """Return the kernel's boot ID with a file's device and inode numbers.

    Equal paths on two machines have different identities, even if one is a clone of the other.
    Returns "" if the file cannot be inspected or the machine does not run Linux.
    """
    try:
        status = os.stat(path)
        return f"{_BOOT_ID.read_text().strip()}:{status.st_dev}:{status.st_ino}"
    except OSError:
        return ""
