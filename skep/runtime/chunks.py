"""Streams of bytes in larger pieces: whatever their size, each costs a manager as much."""

from __future__ import annotations

from collections.abc import AsyncIterator

PIECE_BYTES = 256 * 1024


async def in_pieces(parts: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """The same bytes, in pieces of about `PIECE_BYTES`."""
    kept = bytearray()
    async for part in parts:
        kept += part
        if len(kept) >= PIECE_BYTES:
            yield bytes(kept)
            kept.clear()
    if kept:
        yield bytes(kept)
