"""The results that the probe process sends to the agent."""

from __future__ import annotations

PASSED, TIMED_OUT, FAILED = b"P", b"T", b"F"
"""`FAILED` is followed by the reason."""
# Enough for a request with the longest path, and for the longest reason.
MESSAGE_LIMIT_BYTES = 4096
# The start of a failed response's body usually contains the error and is shown to users.
OUTPUT_LIMIT = 240


def to_printable(text: str) -> str:
    """Return the start of untrusted text as one line without control characters."""
    visible = "".join(char if char.isprintable() else " " for char in text[: 2 * OUTPUT_LIMIT])
    return " ".join(visible.split())[:OUTPUT_LIMIT]
