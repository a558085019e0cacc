"""Leaves the files that dumps stand for out of a backup, and out of its restore.

Paths are relative to the volume, as in `BackupJob.emptied_paths`. Functions block, and raise
OSError on failure.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
import re
import stat
from collections.abc import Collection, Iterator
from pathlib import Path

from skep.errors import Rejected
from skep.runtime.beneath import open_beneath, walk_beneath
from skep.worker.storage.adapters.directories import RESTORE_WORKSPACE
from skep.worker.volumes.core.jobs import (
    SaveFiles,
    Stage,
)


def is_omitted(action: SaveFiles, path: str) -> bool:
    """Return whether an entry of a saved directory is left out, with everything below it."""
    return path.rpartition("/")[0] in action.emptied_paths and path not in action.kept_paths


def list_patterns(action: SaveFiles, root: Path) -> list[str]:
    """Return the equivalent of `is_omitted` as restic's exclude patterns for a volume at `root`.

    The last matching pattern wins, so the patterns for a directory precede those below it.
    """
    patterns = []
    for path in sorted({*action.emptied_paths, *action.kept_paths}):
        literal = re.sub(r"[][\\*?]", r"\\\g<0>", str(root / path))
        patterns += [f"!{literal}"] * (path in action.kept_paths)
        patterns += [f"{literal}/*"] * (path in action.emptied_paths)
    return patterns


def reject_links(action: SaveFiles, directory: str) -> None:
    """Raise Rejected if a symbolic link hides which files a dump stands for."""
    for path in filter(None, (*action.emptied_paths, *action.kept_paths)):
        try:
            with contextlib.suppress(FileNotFoundError), _open_parent(directory, path) as entry:
                if os.path.islink(entry):
                    raise NotADirectoryError
        except NotADirectoryError:
            raise Rejected(
                f"cannot tell which files the dump stands for, because the mounted path {path!r} "
                "contains a symbolic link; mount the link's target instead"
            ) from None


def truncate_files(action: Stage, directory: str) -> None:
    """Empty each restored file that a dump stands for. The mount needs the file itself."""
    for path in filter(None, action.emptied_paths):
        with contextlib.suppress(FileNotFoundError), _open_parent(directory, path) as entry:
            if stat.S_ISREG(os.lstat(entry).st_mode):
                os.close(os.open(entry, os.O_WRONLY | os.O_TRUNC | os.O_NOFOLLOW | os.O_NONBLOCK))


def has_data(directory: str, path: str, ignored: Collection[str]) -> bool:
    """Return whether a path is or may contain a file that is not empty, outside `ignored`."""
    with _open_parent(directory, path or ".") as entry:
        if not stat.S_ISDIR((status := os.lstat(entry)).st_mode):
            return status.st_size > 0

    def is_excluded(name: str) -> bool:
        return posixpath.join(path, name) in (*ignored, RESTORE_WORKSPACE)

    with open_beneath(directory, path) as opened:
        for parent_fd, name, status in walk_beneath(opened, is_excluded):
            if stat.S_ISREG(status.st_mode) and status.st_size:
                return True
            if stat.S_ISDIR(status.st_mode) and not os.access(name, os.R_OK, dir_fd=parent_fd):
                return True
    return False


@contextlib.contextmanager
def _open_parent(directory: str, path: str) -> Iterator[str]:
    """Yield a name for `path` that follows no symbolic link in its ancestors."""
    parent, _, name = path.rpartition("/")
    with open_beneath(directory, parent) as opened:
        yield f"{opened}/{name}"
