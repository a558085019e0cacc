"""Quarantine for unreadable records, which must never crash a daemon.

They are moved to an `.unreadable` directory, where an operator can inspect them. Their number is
reported in metrics and in node attributes.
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

QUARANTINE_DIR = ".unreadable"
# Errors that indicate a resource shortage rather than a problem with the file.
_TRANSIENT_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EAGAIN, errno.EINTR)


def load(disk: Disk, path: str, decode: Callable[[bytes], T]) -> T | None:
    """Read and decode a file. Return None if it is missing, or if it had to be quarantined.

    Raises:
        OSError: The error is transient, such as a lack of memory or file descriptors.
    """
    try:
        data = disk.read(path)
        return None if data is None else decode(data)
    except (msgspec.DecodeError, OSError) as error:
        raise_if_transient(error)
        disk.quarantine_file(path, str(error))
        return None


def raise_if_transient(error: Exception) -> None:
    """Re-raise the error if it is transient, meaning that the file may be readable later."""
    if isinstance(error, OSError) and error.errno in _TRANSIENT_ERRNOS:
        raise error


def quarantine_path(root: Path, path: Path, reason: object) -> None:
    """Move a file or directory under `root` to `root/.unreadable` and log the reason.

    If it cannot be moved, it is left in place.
    """
    directory = root / QUARANTINE_DIR
    name = ".".join(path.relative_to(root).parts)
    target, number = directory / name, 1
    try:
        directory.mkdir(mode=0o700, exist_ok=True)
        while os.path.lexists(target):
            number += 1
            target = directory / f"{name}.{number}"
        path.rename(target)
    except OSError as error:
        log.error("record=%s unreadable why=%r moved=no: %s", path, str(reason), error)
    else:
        log.error("record=%s unreadable why=%r moved=%s", path, str(reason), target)


def quarantine_if_directory(path: Path) -> None:
    """Quarantine a directory that occupies the path of a file or socket."""
    if path.is_dir() and not path.is_symlink():
        quarantine_path(path.parent, path, "is a directory")


def count(roots: Iterable[Path]) -> int:
    """Return the number of quarantined records under these directories."""
    return sum(len(_names(root)) for root in roots)


def node_attributes(name: str, roots: Iterable[Path]) -> tuple[tuple[str, str], ...]:
    """Return a node attribute that summarizes the quarantined records, or () if there are none."""
    summaries = [
        f"{len(names)} in {root / QUARANTINE_DIR}" for root in roots if (names := _names(root))
    ]
    if not summaries:
        return ()
    return (
        (
            name,
            f"{', '.join(summaries)}; see the log for the cause, and delete them after inspection",
        ),
    )


def _names(root: Path) -> list[str]:
    try:
        return os.listdir(root / QUARANTINE_DIR)
    except OSError:
        return []
