"""Safe access to the node's GlusterFS brick, which may contain symlinks created by other nodes."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from uuid import UUID

from skep.domain.rows.pool import COPIES
from skep.runtime import diskwork
from skep.runtime.beneath import open_beneath, walk_beneath
from skep.worker.storage.adapters.directories import VOLUMES
from skep.worker.storage.core import gluster

# GlusterFS heals only the files listed in this index.
_INDEX = ".glusterfs/indices/xattrop"
# Checking more entries would be slow and would not change the result.
CHECKED_LIMIT = 2000
# Flags a replica that has moved to another node and has not been marked for healing yet.
_CHANGED = "-"


def find_behind(brick: Path, replicas: Sequence[int]) -> tuple[int, ...]:
    """Return the indexes of the `replicas` that are missing changes from the local replica.

    Blocks, and raises OSError if the brick cannot be read.
    """
    handles = brick / "files/.glusterfs"
    behind: set[int] = set()
    seen: set[str] = set()
    # Healing a directory marks its entries as pending before it clears the directory's own mark, so
    # a single listing can miss both.
    while not behind and len(seen) < CHECKED_LIMIT:
        listed = os.listdir(brick / "files" / _INDEX)
        names = [name for name in listed if not name.startswith("xattrop") and name not in seen]
        if not names:
            break
        seen.update(names)
        for name in names[:CHECKED_LIMIT]:
            for replica in replicas:
                # The file may have been deleted, or may not have the attribute.
                with contextlib.suppress(OSError):
                    path = handles / name[:2] / name[2:4] / name
                    if gluster.is_behind(os.getxattr(path, gluster.ACCUSATION.format(replica))):
                        behind.add(replica)
    return tuple(sorted(behind))


def accuse_new_replicas(
    brick: Path, record: Path, node_ids: Sequence[str], own_index: int, *, is_applied: bool
) -> list[int]:
    """Mark new replicas as needing a heal of the root directory, and return their indexes.

    GlusterFS normally does this through a mount, which it cannot create in its sandbox. Nothing is
    marked until the change has been applied, because a heal of the former replica would clear the
    mark. Nothing is marked if the local replica is itself new. Blocks, and raises OSError on
    failure.

    Args:
        brick: Directory of this node's brick.
        record: File that stores the previous replicas.
        node_ids: Nodes of the desired replicas.
        own_index: Index of this node in `node_ids`.
        is_applied: Whether the change has been applied to the volume.
    """
    try:
        previous = record.read_text().split()
    except FileNotFoundError:
        previous = []
    entries = [
        node_id if node_id in previous[replica : replica + 1] else _CHANGED
        for replica, node_id in enumerate(node_ids)
    ]
    replicas = []
    if is_applied and entries[own_index] != _CHANGED and os.path.lexists(brick / "files" / VOLUMES):
        replicas = [replica for replica, node_id in enumerate(entries) if node_id == _CHANGED]
    if replicas:
        with open_beneath(brick, "files") as files, open_beneath(files, _INDEX) as index:
            _add_accusations(index, files, replicas, gluster.accuse_of_all_names)
            diskwork.sync_directory(Path(files))
            diskwork.sync_directory(Path(index))
    if (current := list(node_ids) if is_applied else entries) != previous:
        diskwork.replace(record, " ".join(current).encode())
    return replicas


def accuse_changed(brick: Path, since_s: float) -> int:
    """Mark all files changed since wall-clock time `since_s` for healing on the other replicas.

    Returns the number of files and directories marked. Blocks, and raises OSError on failure.
    """
    count = 0
    with open_beneath(brick, "files") as files, open_beneath(files, _INDEX) as index:
        if os.stat(files).st_ctime >= since_s:
            _accuse(index, files)
            count += 1
        for entry in walk_beneath(files, lambda path: path == ".glusterfs"):
            if entry.status.st_ctime >= since_s:
                # It may have been deleted concurrently.
                with contextlib.suppress(FileNotFoundError):
                    _accuse(index, f"/proc/self/fd/{entry.parent_fd}/{entry.name}")
                    count += 1
    return count


def _accuse(index: str, path: str) -> None:
    """Mark a path on the first replica for healing on all other replicas.

    GlusterFS marks pending changes in the same way.
    """
    is_directory = stat.S_ISDIR(os.lstat(path).st_mode)
    _add_accusations(
        index, path, range(1, COPIES), partial(gluster.accuse, is_directory=is_directory)
    )


def _add_accusations(
    index: str, path: str, replicas: Iterable[int], increase: Callable[[bytes], bytes]
) -> None:
    for replica in replicas:
        name, counts = gluster.ACCUSATION.format(replica), b""
        with contextlib.suppress(OSError):
            counts = os.getxattr(path, name, follow_symlinks=False)
        os.setxattr(path, name, increase(counts), follow_symlinks=False)
    gfid = UUID(bytes=os.getxattr(path, "trusted.gfid", follow_symlinks=False))
    with contextlib.suppress(FileExistsError):
        os.mknod(f"{index}/{gfid}")
