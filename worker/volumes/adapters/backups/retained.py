"""The directories that hold a volume's retained copies.

A retained copy is the directory of the operation that replaced it (see `staging`), renamed to
`_kept-ID`. Tasks cannot see it, unless the volume is a mount point. Copies of an engine's volume
are outside that volume's directory, so that `docker volume prune` does not delete them.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

from skep.errors import Rejected
from skep.runtime.beneath import open_beneath, walk_beneath
from skep.runtime.diskwork import sync_directory
from skep.worker.storage.adapters.directories import RESTORE_WORKSPACE, delete

# An operation ID cannot start with these prefixes.
KEPT, _DELETED = "_kept-", "_deleted-"
PREVIOUS, REVERTED = "old", "reverted"

Entry = tuple[str, str]
"""A directory that tasks cannot replace, and a relative path below it."""


class RetainedCopies:
    """The retained copies in `places`. A new copy goes to the first place that can take it.

    Directories stay open until `stack` is closed. Methods block, and raise OSError on failure.
    """

    def __init__(self, stack: contextlib.ExitStack, places: Sequence[Entry]) -> None:
        self._stack = stack
        self._places = places

    def list(self) -> dict[str, Entry]:
        """Return where the files of each copy belong, by ID. They may be missing."""
        entries = {}
        for place in self._open_places():
            for name in os.listdir(place):
                with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                    if name.startswith(KEPT) and name != KEPT:
                        directory = self._open(place, name)
                        files = REVERTED if exists((directory, REVERTED)) else PREVIOUS
                        entries[name.removeprefix(KEPT)] = directory, files
        return entries

    def add(self, workspace: str, copy_id: str) -> None:
        """Atomically turn the operation's directory `copy_id` in `workspace` into a copy."""
        for number, (root, relative) in enumerate(self._places, 1):
            try:
                place = self._create(root, relative)
                os.rename(f"{workspace}/{copy_id}", f"{place}/{KEPT}{copy_id}")
            except OSError as error:
                is_unsuitable = error.errno in (errno.EXDEV, errno.EACCES, errno.ENOSPC)
                if number == len(self._places) or not is_unsuitable:
                    raise
            else:
                sync(place, workspace)
                return

    def delete(self, copy_id: str) -> None:
        """Delete a copy if it exists. An interruption never leaves a part of it listed."""
        for place in self._open_places():
            if exists((place, KEPT + copy_id)):
                os.rename(f"{place}/{KEPT}{copy_id}", f"{place}/{_DELETED}{copy_id}")
                sync(place)
            delete_tree(place, _DELETED + copy_id)
        self.remove_empty_places()

    def remove_empty_places(self) -> None:
        """Leave nothing behind once the last copy and operation are gone."""
        for root, relative in self._places:
            with contextlib.suppress(OSError):
                os.rmdir(f"{root}/{relative}")

    def _create(self, directory: str, relative_path: str) -> str:
        for name in Path(relative_path).parts:
            with contextlib.suppress(FileExistsError):
                os.mkdir(f"{directory}/{name}", 0o700)
                sync(directory)
            directory = self._open(directory, name)
        return directory

    def _open_places(self) -> Iterator[str]:
        for place in self._places:
            with contextlib.suppress(FileNotFoundError):
                yield self._open(*place)

    def _open(self, directory: str, relative_path: str) -> str:
        return self._stack.enter_context(open_beneath(directory, relative_path))


def describe_missing() -> Rejected:
    """Return the error for a retained copy that is not on the disk."""
    return Rejected("the retained copy no longer exists on this node; see 'skep volume ls'")


def exists(entry: Entry) -> bool:
    """Return whether an entry exists. Unlike `os.path.lexists`, this does not hide I/O errors."""
    try:
        os.lstat("/".join(entry))
    except FileNotFoundError:
        return False
    return True


def has_files(entry: Entry) -> bool:
    """Return whether a directory exists, and contains anything but a workspace."""
    with (
        contextlib.suppress(FileNotFoundError),
        open_beneath(*entry) as directory,
        os.scandir(directory) as entries,
    ):
        return any(child.name != RESTORE_WORKSPACE for child in entries)
    return False


def measure(entry: Entry) -> tuple[int, int]:
    """Return the bytes and inodes that deleting a directory's files would free."""
    if not has_files(entry):
        return 0, 0
    size_bytes, inodes = _walk(entry)
    if exists(workspace := (entry[0], f"{entry[1]}/{RESTORE_WORKSPACE}")):
        other_bytes, other_inodes = _walk(workspace)
        size_bytes, inodes = size_bytes - other_bytes, inodes - other_inodes
    # A size of 0 means that there are no files.
    return max(size_bytes, 1), inodes


def _walk(entry: Entry) -> tuple[int, int]:
    size_bytes, inodes = 0, 0
    with open_beneath(*entry) as directory:
        for child in walk_beneath(directory):
            links = 1 if stat.S_ISDIR(child.status.st_mode) else child.status.st_nlink
            size_bytes += child.status.st_blocks * 512 // max(links, 1)
            inodes += 1
    return size_bytes, inodes


def delete_tree(directory: str, name: str) -> None:
    """Delete an entry of an open directory if it exists, even if it has read-only directories."""
    if os.geteuid() != 0 and not os.path.islink(f"{directory}/{name}"):
        subprocess.run(("chmod", "-Rf", "u+rwX", "--", name), cwd=directory)
    delete(Path(name), directory)


def sync(*directories: str) -> None:
    """Make the entries of directories durable."""
    for directory in directories:
        sync_directory(Path(directory))
