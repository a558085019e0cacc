"""Storage for contexts, in `$SKEP_CONFIG` or ~/.config/skep/config.json."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from skep import portability
from skep.discovery import contexts
from skep.explain.text import json_file
from skep.identity.adapters.credentials import replace_file


def path() -> Path:
    """Return the path of the contexts file."""
    override = os.environ.get("SKEP_CONFIG")
    return Path(override).absolute() if override else Path.home() / ".config/skep/config.json"


def identity_dir(name: str) -> Path:
    """Return the directory that holds a context's imported identity."""
    return path().parent / "identities" / name


def load() -> contexts.Config:
    """Load the contexts, or return an empty configuration if the file does not exist.

    Raises:
        OperationError: The file is invalid or was written by a newer version.
        OSError: The file cannot be read.
    """
    try:
        data = path().read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return contexts.Config()
    return contexts.read(data, str(path()))


def update(edit: Callable[[contexts.Config], contexts.Config]) -> None:
    """Apply `edit` to the contexts file while holding an exclusive lock.

    Raises:
        OperationError: The file is invalid, or `edit` rejected the change.
        OSError: The file cannot be read or written.
    """
    target = path()
    target.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    with portability.lock_directory(target.parent):
        replace_file(target, json_file(contexts.set_format(edit(load()))))
        portability.sync_directory(target.parent)
