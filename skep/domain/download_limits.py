"""Limits on downloads from user-specified servers, such as registries."""

from __future__ import annotations

from collections.abc import AsyncIterable

from skep.errors import Rejected, Retryable

MIB = 1 << 20

# The limits of containers/image (Podman). Docker's registry has the same limit for manifests.
DOCUMENT_LIMIT_BYTES = 4 * MIB
"""Maximum size of a manifest, an index or an image configuration."""
RESPONSE_LIMIT_BYTES = 1 * MIB
"""Maximum size of any other response that is read into memory, such as a token response."""
# Tokens are a few kilobytes long, and are cached.
TOKEN_LIMIT = 32 * 1024
# Docker runs images of up to 125 layers, and indexes list a few dozen platforms and attestations.
DESCRIPTORS_LIMIT = 1000
"""Maximum number of layers or manifests that one manifest or index may list."""
IMAGE_BLOBS_LIMIT = 10_000
"""Maximum number of blobs and manifests in one image, across all platforms."""
INDEX_DEPTH_LIMIT = 4
"""Maximum nesting depth of indexes."""
# Long enough to download a manifest of the maximum size at 35 KB/s.
RESPONSE_DEADLINE_S = 120.0
"""Deadline for an in-memory response, or for the headers of a streamed one, including redirects."""
# About 50 kbit/s.
PACE_BYTES, PACE_PERIOD_S = 1 * MIB, 180.0
"""A download must transfer at least this many bytes per period."""

OVER_LIMIT = "exceeds Skep's limit"
"""Text included in every `LimitExceeded` message, so that the error can be recognized after a
container engine has relayed it.
"""


class LimitExceeded(Rejected):
    """A server sent more data than the limit allows. Retrying would not help."""


class TooSlow(Retryable):
    """A download is slower than the minimum rate."""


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
    """Join the chunks. Raise LimitExceeded as soon as their total size exceeds the limit."""
    data = bytearray()
    async for chunk in chunks:
        check_size(what, len(data) + len(chunk), limit_bytes)
        data += chunk
    return bytes(data)


class StallDetector:
    """Detects a stalled or very slow download. Times are monotonic seconds."""

    def __init__(self, what: str, now: float) -> None:
        self._what = what
        self._since = now
        self._bytes = 0

    def restart(self, now: float) -> None:
        """Start a new period, for example after the download was queued."""
        self._since, self._bytes = now, 0

    def add(self, size_bytes: int, now: float) -> None:
        """Count received bytes. Raise TooSlow if a period passed with fewer than `PACE_BYTES`."""
        self._bytes += size_bytes
        if self._bytes >= PACE_BYTES:
            self.restart(now)
        elif now - self._since > PACE_PERIOD_S:
            raise TooSlow(
                f"{self._what} is too slow: less than {PACE_BYTES // MIB} MiB in "
                f"{PACE_PERIOD_S:g} s"
            )
