"""Records that can't be read. None of them may end a program that others depend on.

They are moved to a folder `.unreadable`, where people can look at them. Programs show how many are
there in their metrics, and nodes in their notes.
"""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TypeVar

import msgspec

from skep.runtime.env import Disk

T = TypeVar("T")

log = logging.getLogger(__name__)

FOLDER = ".unreadable"
# Errors of a machine that lacks something, and not of the file.
_PASSING = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EAGAIN, errno.EINTR)


def load(disk: Disk, path: str, decode: Callable[[bytes], T]) -> T | None:
    """The content of a saved file; None if there is none, or it can't be read and is set aside.
    Raises OSError for a machine that lacks memory or open files."""
    try:
        data = disk.read(path)
        return None if data is None else decode(data)
    except (msgspec.DecodeError, OSError) as error:
        raise_passing(error)
        disk.set_aside(path, str(error))
        return None


def raise_passing(error: Exception) -> None:
    """Raise the error again if it says nothing about the file: it can be read later."""
    if isinstance(error, OSError) and error.errno in _PASSING:
        raise error


def set_aside(root: Path, path: Path, why: object) -> None:
    """Move a file or folder below `root` to `root/.unreadable`, and log it. One that can't be moved
    stays."""
    folder = root / FOLDER
    name = ".".join(path.relative_to(root).parts)
    target, number = folder / name, 1
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
        while os.path.lexists(target):
            number += 1
            target = folder / f"{name}.{number}"
        path.rename(target)
    except OSError as error:
        log.error("record=%s unreadable why=%r moved=no: %s", path, str(why), error)
    else:
        log.error("record=%s unreadable why=%r moved=%s", path, str(why), target)


def make_way(path: Path) -> None:
    """Set aside a folder that lies where a file or socket has to be."""
    if path.is_dir() and not path.is_symlink():
        set_aside(path.parent, path, "it is a folder")


def count(roots: Iterable[Path]) -> int:
    """How many records lie aside in these folders."""
    return sum(len(_names(root)) for root in roots)


def notes(name: str, roots: Iterable[Path]) -> tuple[tuple[str, str], ...]:
    """A node's note of this name about the records that lie aside in these folders; () for none."""
    found = [f"{len(names)} in {root / FOLDER}" for root in roots if (names := _names(root))]
    if not found:
        return ()
    return ((name, f"{', '.join(found)}; the log says why. Delete them when you are done"),)


def _names(root: Path) -> list[str]:
    try:
        return os.listdir(root / FOLDER)
    except OSError:
        return []
