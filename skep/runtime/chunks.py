"""Coalesces byte streams into large chunks to reduce the per-chunk overhead on managers."""

from __future__ import annotations

from collections.abc import AsyncIterator

CHUNK_BYTES = 256 * 1024


async def coalesce_chunks(parts: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the same data in chunks of about `CHUNK_BYTES`."""
    buffer = bytearray()
    async for part in parts:
        buffer += part
        if len(buffer) >= CHUNK_BYTES:
            yield bytes(buffer)
            buffer.clear()
    if buffer:
        yield bytes(buffer)
