"""Responses that contain lists, which are encoded only as fast as the client reads them.

The Docker API has no pagination, and every task in a list includes a copy of its service's spec.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Iterable

from skep.manager.api.dockerapi.messages import Response
from skep.runtime.env import Meter

CHUNK_BYTES = 1024**2
QUEUE = "Docker API lists"

Part = bytes | AsyncIterator[bytes]
"""Literal JSON text, or the items of a JSON array."""


async def respond_in_chunks(meter: Meter, parts: Iterable[Part]) -> Response:
    """Return the concatenated parts as a response, which is streamed if it is large.

    Raises:
        CallError: The caller has too many lists in progress.
    """
    chunks = _iterate_chunks(meter, parts)
    body = await anext(chunks)
    if len(body) >= CHUNK_BYTES:
        return Response(body=body, chunks=chunks)
    await chunks.aclose()
    return Response(body=body)


async def _iterate_chunks(meter: Meter, parts: Iterable[Part]) -> AsyncGenerator[bytes, None]:
    """Yield chunks of at least `CHUNK_BYTES`, and then the rest."""
    async with meter.build_response(QUEUE):
        chunk = bytearray()
        for part in parts:
            if isinstance(part, bytes):
                chunk += part
                continue
            chunk += b"["
            separator = b""
            async for item in part:
                chunk += separator + item
                separator = b","
                if len(chunk) >= CHUNK_BYTES:
                    yield bytes(chunk)
                    chunk.clear()
            chunk += b"]"
    yield bytes(chunk)
