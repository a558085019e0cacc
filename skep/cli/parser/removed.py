"""Spellings that no longer exist. Each gets an error that names its replacement."""

from __future__ import annotations

from collections.abc import Sequence

# The key is a command or a command group, optionally followed by one of its flags.
REMOVED: dict[str, str] = {}


def find_removed(words: Sequence[str]) -> str:
    """Return the error for a command line that starts with a removed command, or ""."""
    for length in range(len(words), 0, -1):
        if (spelling := " ".join(words[:length])) in REMOVED:
            return f"'skep {spelling}' has been replaced: use {REMOVED[spelling]}"
    return ""
