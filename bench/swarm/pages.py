"""Huge pages for a process of simulated workers.

Each worker's turn touches other parts of a gigabyte, which no real worker has. With pages of 4 KB,
the workers' one core needed 20 s or more for 5,000 new sessions, and with huge ones 16 s at best.
"""

from __future__ import annotations

import asyncio
import ctypes
from collections.abc import Iterator
from pathlib import Path

HUGE_PAGE_BYTES = 2 << 20
# madvise(2), since Linux 6.1.
_MADV_COLLAPSE = 25


async def use_huge_pages() -> None:
    """Move this process's heaps into huge pages, as far as the kernel can. They take up to three
    times the memory."""
    madvise = ctypes.CDLL(None).madvise
    madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    for page in _pages():
        madvise(page, HUGE_PAGE_BYTES, _MADV_COLLAPSE)
        await asyncio.sleep(0)


def _pages() -> Iterator[int]:
    """The addresses of all huge pages that would fit into the heaps."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        addresses, rights, _, _, _, *name = line.split()
        if rights == "rw-p" and name in ([], ["[heap]"]):
            begin, end = (int(each, 16) for each in addresses.split("-"))
            first = begin + -begin % HUGE_PAGE_BYTES
            yield from range(first, end - HUGE_PAGE_BYTES + 1, HUGE_PAGE_BYTES)
