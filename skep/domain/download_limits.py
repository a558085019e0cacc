"""Limits on what agents and managers read from servers that users choose, such as registries."""

from __future__ import annotations

from collections.abc import AsyncIterable

from skep.errors import Rejected, Retryable

MIB = 1 << 20

# The limits of containers/image (Podman). Docker's registry has the same one for manifests.
DOCUMENT_LIMIT_BYTES = 4 * MIB
"""Of a manifest, an index or an image configuration."""
RESPONSE_LIMIT_BYTES = 1 * MIB
"""Of any other response that is read into memory, such as a token response."""
# Tokens take a few kilobytes, and are cached.
TOKEN_LIMIT = 32 * 1024
# Docker runs images of up to 125 layers, and indexes list a few dozen platforms and attestations.
DESCRIPTORS_LIMIT = 1000
"""Of the layers or manifests that one manifest or index lists."""
IMAGE_BLOBS_LIMIT = 10_000
"""Of the blobs and manifests of one image, for all platforms."""
INDEX_DEPTH_LIMIT = 4
"""Of indexes that are nested in one another."""
# A manifest of the maximum size at 35 KB/s.
RESPONSE_DEADLINE_S = 120.0
"""For a response that is read into memory, or the headers of any other, including redirects."""
# About 50 kbit/s.
PACE_BYTES, PACE_PERIOD_S = 1 * MIB, 180.0
"""A download must bring this many bytes in each period."""

OVER_LIMIT = "exceeds Skep's limit"
"""Part of every `LimitExceeded` message, which identifies it after an engine has relayed it."""


class LimitExceeded(Rejected):
    """A server sent more than Skep reads. Another attempt would get the same."""


class TooSlow(Retryable):
    """A server sends too slowly."""


def check_size(what: str, size_bytes: int, limit_bytes: int) -> None:
    """Raise LimitExceeded if `what`, such as "the manifest", is larger than its limit."""
    if size_bytes > limit_bytes:
        limit = f"{limit_bytes // MIB} MiB" if limit_bytes % MIB == 0 else f"{limit_bytes} bytes"
        raise LimitExceeded(f"{what} {OVER_LIMIT} of {limit}")


def check_count(what: str, count: int, limit: int) -> None:
    """Raise LimitExceeded if `what`, such as "the number of layers", is above its limit."""
    if count > limit:
        raise LimitExceeded(f"{what} {OVER_LIMIT} of {limit}")


async def read_limited(what: str, chunks: AsyncIterable[bytes], limit_bytes: int) -> bytes:
    """Join the chunks. Raises LimitExceeded at the first one beyond the limit."""
    data = bytearray()
    async for chunk in chunks:
        check_size(what, len(data) + len(chunk), limit_bytes)
        data += chunk
    return bytes(data)


class Pace:
    """Detects a download that trickles. Times are monotonic seconds."""

    def __init__(self, what: str, now: float) -> None:
        self._what = what
        self._since = now
        self._bytes = 0

    def restart(self, now: float) -> None:
        """Start a new period, for example because the download has had to wait for its turn."""
        self._since, self._bytes = now, 0

    def add(self, size_bytes: int, now: float) -> None:
        """Count received bytes. Raises TooSlow if a period has passed without `PACE_BYTES`."""
        self._bytes += size_bytes
        if self._bytes >= PACE_BYTES:
            self.restart(now)
        elif now - self._since > PACE_PERIOD_S:
            raise TooSlow(
                f"{self._what} is too slow: less than {PACE_BYTES // MIB} MiB in "
                f"{PACE_PERIOD_S:g} s"
            )
