"""Reads and writes the node's copy of shared volumes, in which other nodes may put links."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from uuid import UUID

from skep.domain.rows.pool import COPIES
from skep.runtime.beneath import open_beneath, walk_beneath
from skep.worker.storage.adapters.folders import VOLUMES
from skep.worker.storage.core import gluster

# Gluster looks only at files that are listed here.
_INDEX = ".glusterfs/indices/xattrop"
# More would take long, and say the same.
CHECKED_LIMIT = 2000
# In the record of copies: a place whose node has changed, and that has yet to be accused.
_CHANGED = "-"


def find_behind(brick: Path, places: Sequence[int]) -> tuple[int, ...]:
    """Return those of the places whose copies lack changes that this one has. Blocks. Raises
    OSError."""
    handles = brick / "files/.glusterfs"
    behind: set[int] = set()
    seen: set[str] = set()
    # Healing a directory accuses its entries before it clears the directory, so one listing may
    # miss both.
    while not behind and len(seen) < CHECKED_LIMIT:
        listed = os.listdir(brick / "files" / _INDEX)
        names = [name for name in listed if not name.startswith("xattrop") and name not in seen]
        if not names:
            break
        seen.update(names)
        for name in names[:CHECKED_LIMIT]:
            for place in places:
                # The file may be gone, or have no such attribute.
                with contextlib.suppress(OSError):
                    path = handles / name[:2] / name[2:4] / name
                    if gluster.is_behind(os.getxattr(path, gluster.ACCUSATION.format(place))):
                        behind.add(place)
    return tuple(sorted(behind))


def accuse_new_copies(
    brick: Path, record: Path, node_ids: Sequence[str], own: int, *, is_applied: bool
) -> list[int]:
    """Record in this copy's root that new copies lack everything, and return their places.
    GlusterFS would do so through a mount, which it cannot make when it is confined.

    `node_ids` are the wanted copies, of which this one is at place `own`; `record` is a file that
    keeps the previous ones. Nothing is accused until the change `is_applied`, since a heal of the
    former copy would clear that, nor by a copy that is new itself. Blocks. Raises OSError."""
    try:
        known = record.read_text().split()
    except FileNotFoundError:
        known = []
    kept = [
        node_id if node_id in known[place : place + 1] else _CHANGED
        for place, node_id in enumerate(node_ids)
    ]
    places = []
    if is_applied and kept[own] != _CHANGED and os.path.lexists(brick / "files" / VOLUMES):
        places = [place for place, node_id in enumerate(kept) if node_id == _CHANGED]
    if places:
        with open_beneath(brick, "files") as files, open_beneath(files, _INDEX) as index:
            _add_accusations(index, files, places, gluster.accuse_of_all_names)
            _sync(files)
            _sync(index)
    if (current := list(node_ids) if is_applied else kept) != known:
        temporary = record.with_suffix(".new")
        temporary.write_text(" ".join(current))
        _sync(temporary)
        temporary.rename(record)
        _sync(record.parent)
    return places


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
    is_folder = stat.S_ISDIR(os.lstat(path).st_mode)
    _add_accusations(index, path, range(1, COPIES), partial(gluster.accused, is_folder=is_folder))


def _add_accusations(
    index: str, path: str, places: Iterable[int], increase: Callable[[bytes], bytes]
) -> None:
    for place in places:
        name, known = gluster.ACCUSATION.format(place), b""
        with contextlib.suppress(OSError):
            known = os.getxattr(path, name, follow_symlinks=False)
        os.setxattr(path, name, increase(known), follow_symlinks=False)
    gfid = UUID(bytes=os.getxattr(path, "trusted.gfid", follow_symlinks=False))
    with contextlib.suppress(FileExistsError):
        os.mknod(f"{index}/{gfid}")


def _sync(path: Path | str) -> None:
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
