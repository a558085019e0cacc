"""The autolock API, and the text format of unlock keys (32 random bytes)."""

from __future__ import annotations

import base64
import binascii
import hashlib

from skep.domain.base import Struct, redacted_repr
from skep.errors import Rejected

KEY_BYTES = 32
_PREFIX = "SKEPKEY-1-"
_FINGERPRINT_CHARACTERS = 8


def format_unlock_key(secret: bytes) -> str:
    """Format random bytes as an unlock key."""
    assert len(secret) == KEY_BYTES
    return _PREFIX + base64.urlsafe_b64encode(secret).decode().rstrip("=")


def parse_unlock_key(text: str) -> bytes:
    """Return the bytes of an unlock key. Raise Rejected if the key is malformed.

    The error message never includes the key.
    """
    text = text.strip()
    try:
        secret = base64.urlsafe_b64decode(text.removeprefix(_PREFIX) + "=")
    except (binascii.Error, ValueError):
        secret = b""
    if not text.startswith(_PREFIX) or len(secret) != KEY_BYTES:
        raise Rejected(
            f"invalid unlock key: must be {_PREFIX} followed by "
            f"{len(format_unlock_key(bytes(KEY_BYTES))) - len(_PREFIX)} characters"
        )
    return secret


def fingerprint(key: str) -> str:
    """Return a short fingerprint that distinguishes one unlock key from another."""
    return hashlib.sha256(parse_unlock_key(key)).hexdigest()[:_FINGERPRINT_CHARACTERS]


class GetUnlockKeyRequest(Struct, frozen=True, kw_only=True):
    """Requests the unlock key."""

    allow_stale: bool = False


class UnlockKeyView(Struct, frozen=True, kw_only=True):
    """The unlock key, which is empty if autolock is disabled."""

    unlock_key: str = ""

    def __repr__(self) -> str:
        """Return the representation with the key redacted."""
        return redacted_repr(self, "unlock_key")


class SetAutolockRequest(Struct, frozen=True, kw_only=True):
    """Enables or disables autolock."""

    request_id: str
    enabled: bool
    rotate: bool = False
    """Replace the unlock key."""


class SetAutolockResponse(Struct, frozen=True, kw_only=True):
    """Acknowledges a `SetAutolockRequest`.

    It omits the key, because responses are stored for retries.
    """
