"""Request size limits for non-admin callers.

`skep.manager.orchestration.identity.permissions` assigns a budget to each method. The budget is
checked before decoding, because a one-byte value can decode to an object of hundreds of bytes.
"""

from __future__ import annotations

from typing import NamedTuple

from skep.errors import CallError, Code

# Twice the number needed by the largest port range. Counting this many values takes about 20 ms.
VALUES_LIMIT = 150_000


class Budget(NamedTuple):
    """Size limits for one request, or for each message on a stream."""

    size_bytes: int
    values: int | None = VALUES_LIMIT
    """Maximum number of keys and values, or None if the receiver limits each field itself."""


SMALL = Budget(128 * 1024)
"""Budget for requests that contain only names, filters and options."""

LARGE = Budget(2 * 1024**2)
"""Budget for a spec, a config, or a file chunk. It is larger than the Raft command size limit."""

BATCH = Budget(8 * 1024**2)
"""Budget for a batch of large requests, up to the transport's maximum message size."""

REPORT = Budget(BATCH.size_bytes, values=None)
"""Budget for node reports. `skep.api.budgets` limits each of their fields."""

# MessagePack formats by first byte. _FIXED_SIZES has the size of each fixed-size format longer than
# one byte. _PREFIXED has the length field size and header size of strings, binary data, and
# extensions.
_FIXED_SIZES = {
    **{0xA0 + length: 1 + length for length in range(32)},
    **dict(zip(range(0xCA, 0xD9), (5, 9, 2, 3, 5, 9, 2, 3, 5, 9, 3, 4, 6, 10, 18), strict=True)),
    **{0xDC: 3, 0xDD: 5, 0xDE: 3, 0xDF: 5},
}
_PREFIXED = {
    **{0xC4: (1, 2), 0xC5: (2, 3), 0xC6: (4, 5), 0xC7: (1, 3), 0xC8: (2, 4), 0xC9: (4, 6)},
    **{0xD9: (1, 2), 0xDA: (2, 3), 0xDB: (4, 5)},
}


def check_size(name: str, budget: Budget, size_bytes: int) -> None:
    """Raise CallError (INVALID_ARGUMENT) if the request `name` exceeds the budget's size."""
    if size_bytes > budget.size_bytes:
        raise _too_large(f"{name} is too large: {size_bytes} bytes (limit: {budget.size_bytes})")


def check_msgpack(name: str, budget: Budget, request: bytes) -> None:
    """Raise CallError (INVALID_ARGUMENT) if a MessagePack request exceeds a budget."""
    check_size(name, budget, len(request))
    if budget.values is not None and has_more_values(request, budget.values):
        raise _too_large(f"{name} has more than {budget.values} values")


def check_json(name: str, budget: Budget, request: bytes) -> None:
    """Raise CallError (INVALID_ARGUMENT) if a JSON request exceeds a budget.

    Values are estimated by counting punctuation, including punctuation inside strings.
    """
    check_size(name, budget, len(request))
    if budget.values is not None and sum(map(request.count, b"[{,:")) > budget.values:
        raise _too_large(f"{name} has more than {budget.values} values")


def _too_large(problem: str) -> CallError:
    return CallError(Code.INVALID_ARGUMENT, f"{problem}; split it into smaller requests")


def has_more_values(data: bytes, limit: int) -> bool:
    """Return whether MessagePack data has more than `limit` values.

    Keys, arrays, and maps each count as a value.
    """
    if len(data) <= limit:
        return False
    offset = 0
    for _ in range(limit):
        first = data[offset]
        if first in _PREFIXED:
            width, header = _PREFIXED[first]
            offset += header + int.from_bytes(data[offset + 1 : offset + 1 + width])
        else:
            offset += _FIXED_SIZES.get(first, 1)
        if offset >= len(data):
            return False
    return True
