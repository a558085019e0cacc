"""Makes the C library return large, temporary buffers to the kernel.

By default, glibc raises its thresholds to fit the largest buffer that was ever freed; see
mallopt(3). It also gives each thread its own heap, which then retains that much free memory: up to
several megabytes after a thread has used libnftables or copied an image, for example.
"""

from __future__ import annotations

import ctypes

# Larger than the buffers for socket reads, which are frequent and must stay cheap.
THRESHOLD_BYTES = 512 * 1024
_TRIM_THRESHOLD, _MMAP_THRESHOLD, _ARENA_MAX = -1, -3, -8


def configure() -> None:
    """Set constant thresholds, and make all threads share one heap. Does nothing without glibc.

    Call this before starting threads.
    """
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        for parameter in (_TRIM_THRESHOLD, _MMAP_THRESHOLD):
            mallopt(parameter, THRESHOLD_BYTES)
        mallopt(_ARENA_MAX, 1)
