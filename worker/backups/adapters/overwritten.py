"""Retains a volume's files before a deploy overwrites some of them.

The copy is of the whole volume, so that it can be restored like any other. Tasks may be modifying
the volume, so symbolic links are never followed.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Sequence
from pathlib import Path

from skep.domain.shipping import covers
from skep.runtime.space import BLOCK_BYTES, SpaceGuard
from skep.worker.backups.adapters.attributes import apply_attributes, read_xattrs
from skep.worker.backups.adapters.mounts import sync_tree
from skep.worker.backups.adapters.retained import KEPT, PREVIOUS, delete_tree, sync
from skep.worker.engine.docker.adapters.mount_tree import walk_with_paths
from skep.worker.storage.adapters.directories import ENGINE_RETENTION

_COPYING = "_copying"


def retain(data: Path, engine_root: str, volume: str, copy_id: str, paths: Sequence[bytes]) -> None:
    """Make a retained copy of an engine's volume. This blocks, and raises OSError on failure.

    Another mount of the same deploy, or an interrupted attempt, may have made the copy already. It
    is then replaced only if one of `paths`, which are about to be overwritten, has changed since.
    """
    place = Path(engine_root, ENGINE_RETENTION, volume)
    place.parent.mkdir(0o700, exist_ok=True)
    place.mkdir(0o700, exist_ok=True)
    kept, copying = place / f"{KEPT}{copy_id}", place / _COPYING
    if kept.exists():
        if _has_changed(data, paths, kept.stat().st_mtime_ns):
            # The reaper finds this copy, and keeps it until an admin removes it.
            kept = place / f"{KEPT}{copy_id}-{len(os.listdir(place))}"
        else:
            return
    delete_tree(str(place), _COPYING)
    sizes = [status.st_size + BLOCK_BYTES for _, _, status in walk_with_paths(data)]
    SpaceGuard(str(place)).check(sum(sizes), len(sizes))
    (copying / PREVIOUS).mkdir(0o700, parents=True)
    try:
        _copy_tree(data, copying / PREVIOUS, SpaceGuard(str(place)))
        sync_tree(str(copying))
        copying.rename(kept)
        sync(str(place), str(place.parent), engine_root)
    finally:
        delete_tree(str(place), _COPYING)


def _has_changed(data: Path, paths: Sequence[bytes], since_ns: int) -> bool:
    return any(
        status.st_ctime_ns >= since_ns and any(covers(path, os.fsencode(name)) for path in paths)
        for name, _, status in walk_with_paths(data)
    )


def _copy_tree(source: Path, target: Path, guard: SpaceGuard) -> None:
    directories = [(target, source.stat(), read_xattrs(str(source)))]
    for name, parent_fd, listed in walk_with_paths(source):
        with contextlib.ExitStack() as stack:
            try:
                fd = os.open(os.path.basename(name), os.O_PATH | os.O_NOFOLLOW, dir_fd=parent_fd)
            except FileNotFoundError:
                continue
            stack.callback(os.close, fd)
            status, opened, copy = os.fstat(fd), f"/proc/self/fd/{fd}", target / name
            # The walk enters what it has listed as a directory, so its copy must never be a link.
            if stat.S_ISDIR(listed.st_mode):
                copy.mkdir(0o700)
                xattrs = read_xattrs(opened, follow_symlinks=True)
                directories.append((copy, listed, xattrs if stat.S_ISDIR(status.st_mode) else {}))
            elif stat.S_ISLNK(status.st_mode):
                os.symlink(os.readlink("", dir_fd=fd), copy)
                os.lchown(copy, status.st_uid, status.st_gid)
            elif stat.S_ISREG(status.st_mode):
                guard.check(status.st_size)
                _copy_file(opened, copy, status.st_size)
                apply_attributes(str(copy), status, read_xattrs(opened, follow_symlinks=True))
    for directory, status, xattrs in reversed(directories):
        apply_attributes(str(directory), status, xattrs)


def _copy_file(source: str, target: Path, size_bytes: int) -> None:
    with open(source, "rb") as reader, target.open("xb") as writer:
        while size_bytes and (
            sent := os.sendfile(writer.fileno(), reader.fileno(), None, size_bytes)
        ):
            size_bytes -= sent
