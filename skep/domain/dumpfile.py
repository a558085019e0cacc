"""The format of an exported dump: a header line, the dump, and a trailer with its SHA-256.

A database's client accepts most truncated dumps, so only the trailer proves that one is complete.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator

from skep.errors import Rejected

HEADER = b"skep-dump 1\n"
_TRAILER_PREFIX = b"\nskep-dump-end "
TRAILER_BYTES = len(_TRAILER_PREFIX) + 64 + 1


async def encode(dump: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the file for a dump. Raises Rejected if the dump is empty."""
    digest, header = hashlib.sha256(), HEADER
    async for chunk in dump:
        if chunk:
            digest.update(chunk)
            yield header + chunk
            header = b""
    if header:
        raise Rejected("the dump is empty")
    yield _build_trailer(digest.hexdigest())


async def decode(file: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the dump in a file. Instead of ending, raise Rejected if the file is not intact."""
    digest, pending, has_header = hashlib.sha256(), b"", False
    async for chunk in file:
        pending += chunk
        if not has_header and len(pending) >= len(HEADER):
            if not pending.startswith(HEADER):
                raise Rejected("the file is not an exported dump")
            pending, has_header = pending[len(HEADER) :], True
        if data := pending[:-TRAILER_BYTES]:
            pending = pending[-TRAILER_BYTES:]
            digest.update(data)
            yield data
    if not has_header or pending != _build_trailer(digest.hexdigest()):
        raise Rejected("the dump is truncated or corrupt")


def _build_trailer(digest: str) -> bytes:
    return _TRAILER_PREFIX + digest.encode() + b"\n"
