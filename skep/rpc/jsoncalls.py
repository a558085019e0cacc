"""JSON encoding for calls. Objects are keyed by field name and omit fields with default values."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec

from skep.api import codec
from skep.api.methods import METHODS
from skep.errors import Rejected


def decode_request(method: str, data: bytes) -> bytes:
    """Convert a JSON request to MessagePack. Raise Rejected if it is invalid."""
    try:
        return codec.encode(msgspec.json.decode(data, type=METHODS[method].request))
    except (msgspec.DecodeError, RecursionError) as error:
        raise Rejected(f"invalid request: {error}") from None


async def encode_response(method: str, data: bytes, pause: Callable[[], Awaitable[None]]) -> bytes:
    """Convert a MessagePack response to JSON. This is fast enough not to call `pause`."""
    return msgspec.json.encode(codec.decode_revealed(METHODS[method].response, data))
