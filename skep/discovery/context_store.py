"""The file with contexts: `$SKEP_CONFIG`, or ~/.config/skep/config.json."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable
from pathlib import Path

from skep.discovery import contexts
from skep.explain.text import json_file
from skep.identity.adapters.credentials import replace_file


def path() -> Path:
    """The path of the file."""
    given = os.environ.get("SKEP_CONFIG")
    return Path(given).absolute() if given else Path.home() / ".config/skep/config.json"


def identity(name: str) -> Path:
    """The folder of the identity that was imported for a context."""
    return path().parent / "identities" / name


def load() -> contexts.Config:
    """The contexts; none without a file. Raises OperationError, OSError."""
    try:
        data = path().read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return contexts.Config()
    return contexts.read(data, str(path()))


def change(edit: Callable[[contexts.Config], contexts.Config]) -> None:
    """Load, edit and write the file, while no other command does. Raises OperationError,
    OSError."""
    target = path()
    target.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    folder = os.open(target.parent, os.O_RDONLY | os.O_CLOEXEC)
    try:
        fcntl.flock(folder, fcntl.LOCK_EX)
        replace_file(target, json_file(edit(load())))
        os.fsync(folder)
    finally:
        os.close(folder)
