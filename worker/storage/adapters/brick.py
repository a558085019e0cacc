"""Writes to the node's copy of shared volumes, in which other nodes may put links anywhere."""

from __future__ import annotations

import contextlib
import os
import stat
from pathlib import Path
from uuid import UUID

from skep.domain.rows.pool import COPIES
from skep.runtime.beneath import open_beneath, walk_beneath
from skep.worker.storage.core import gluster

# Gluster looks only at files that are listed here.
_INDEX = ".glusterfs/indices/xattrop"


def accuse_changed(brick: Path, since_s: float) -> int:
    """Record that the other copies lack all that has changed in this one since a wall time, and
    return the number of these files and directories. Blocks. Raises OSError."""
    count = 0
    with open_beneath(brick, "files") as files, open_beneath(files, _INDEX) as index:
        if os.stat(files).st_ctime >= since_s:
            _accuse(index, files)
            count += 1
        for entry in walk_beneath(files, excluded=(".glusterfs",)):
            if entry.status.st_ctime >= since_s:
                # It may have been deleted meanwhile.
                with contextlib.suppress(FileNotFoundError):
                    _accuse(index, f"/proc/self/fd/{entry.parent_fd}/{entry.name}")
                    count += 1
    return count


def _accuse(index: str, path: str) -> None:
    """Note in the first copy, as Gluster does, that all others lack this file or folder."""
    for place in range(1, COPIES):
        name, known = gluster.ACCUSATION.format(place), b""
        with contextlib.suppress(OSError):
            known = os.getxattr(path, name, follow_symlinks=False)
        counts = gluster.accused(known, is_folder=stat.S_ISDIR(os.lstat(path).st_mode))
        os.setxattr(path, name, counts, follow_symlinks=False)
    gfid = UUID(bytes=os.getxattr(path, "trusted.gfid", follow_symlinks=False))
    with contextlib.suppress(FileExistsError):
        os.mknod(f"{index}/{gfid}")
