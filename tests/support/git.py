"""Runs Git in a test's checkout."""

from __future__ import annotations

import subprocess
from pathlib import Path


def git(directory: Path, *arguments: str) -> str:
    """Run a Git command as a fixed author, and return its output."""
    identity = ("-c", "user.name=Anna", "-c", "user.email=anna@example.com")
    command = ["git", "-C", str(directory), *identity, *arguments]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()
