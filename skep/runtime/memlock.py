"""Keeps a daemon responsive when its node runs out of memory.

The kernel evicts executable code from the page cache before it kills any process, regardless of
OOM scores. A daemon that must read its code back from disk at every step misses its heartbeats.
"""

from __future__ import annotations

import ctypes
import logging
import os

log = logging.getLogger(__name__)

# Lock pages as they are used instead of loading whole files; see mlock2(2).
_MLOCK_ONFAULT = 1
_PR_CAP_AMBIENT, _PR_CAP_AMBIENT_CLEAR_ALL = 47, 4


def lock_code() -> None:
    """Lock the used pages of the interpreter and its loaded libraries in memory.

    The heap, libraries that are loaded later, and child processes are not covered. Without
    `CAP_IPC_LOCK`, this stops at `RLIMIT_MEMLOCK` and logs a message. It does nothing on systems
    without mlock2.
    """
    mlock2 = getattr(ctypes.CDLL(None, use_errno=True), "mlock2", None)
    if mlock2 is None:
        return
    for start, end in _list_code_ranges():
        if mlock2(ctypes.c_void_p(start), ctypes.c_size_t(end - start), _MLOCK_ONFAULT):
            log.info("code=unlocked why=mlock2 failed: %s", os.strerror(ctypes.get_errno()))
            return


def clear_ambient_capabilities() -> None:
    """Keep the children of an unprivileged daemon from inheriting its `CAP_IPC_LOCK`.

    Call this before starting threads, because each thread has separate capabilities.
    """
    if prctl := getattr(ctypes.CDLL(None), "prctl", None):
        prctl(_PR_CAP_AMBIENT, *map(ctypes.c_ulong, (_PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0)))


def _list_code_ranges() -> list[tuple[int, int]]:
    """Return the addresses of private file mappings, which hold code and its constants."""
    ranges = []
    with open("/proc/self/maps", "rb") as maps:
        for line in maps:
            addresses, permissions, _offset, _device, inode, *_ = line.split()
            if int(inode) and permissions.startswith(b"r") and permissions.endswith(b"p"):
                start, end = addresses.split(b"-")
                ranges.append((int(start, 16), int(end, 16)))
    return ranges
