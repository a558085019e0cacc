"""Retains a volume's files before a deploy overwrites some of them.

The copy is of the whole volume, so that it can be restored like any other. Tasks may be modifying
the volume, so symbolic links are never followed.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import stat
from collections.abc import Callable, Sequence
from pathlib import Path

from skep.domain.shipping import list_parents
from skep.runtime.space import BLOCK_BYTES, SpaceGuard
from skep.worker.engine.docker.adapters.mount_tree import walk_with_paths
from skep.worker.storage.adapters.directories import ENGINE_RETENTION
from skep.worker.volumes.adapters.backups.staging import (
    KEPT,
    PREVIOUS,
    apply_attributes,
    delete_tree,
    read_xattrs,
    sync,
    sync_tree,
)

_COPYING = "_copying"


def retain(data: Path, engine_root: str, volume: str, copy_id: str, paths: Sequence[bytes]) -> None:
    """Make a retained copy of an engine's volume. This blocks, and raises OSError on failure.

    If the copy exists, only `paths` are copied again, because they are about to be overwritten.
    """
    place = Path(engine_root, ENGINE_RETENTION, volume)
    place.parent.mkdir(0o700, exist_ok=True)
    place.mkdir(0o700, exist_ok=True)
    kept, copying, guard = place / f"{KEPT}{copy_id}", place / _COPYING, SpaceGuard(str(place))
    with contextlib.ExitStack() as stack:
        fd = os.open(place, os.O_RDONLY | os.O_CLOEXEC)
        stack.callback(os.close, fd)
        # Several tasks may write the same shipment.
        fcntl.flock(fd, fcntl.LOCK_EX)
        if kept.exists():
            _copy_tree(data, kept / PREVIOUS, guard, _select_others(paths))
            sync_tree(str(kept))
            return
        delete_tree(str(place), _COPYING)
        stack.callback(delete_tree, str(place), _COPYING)
        sizes = [status.st_size + BLOCK_BYTES for _, _, status in walk_with_paths(data)]
        guard.check(sum(sizes), len(sizes))
        (copying / PREVIOUS).mkdir(0o700, parents=True)
        _copy_tree(data, copying / PREVIOUS, guard, lambda _: False)
        sync_tree(str(copying))
        copying.rename(kept)
        sync(str(place), str(place.parent), engine_root)


def _select_others(paths: Sequence[bytes]) -> Callable[[str], bool]:
    """Return a test for the entries that are neither at or below these paths, nor lead to them."""
    chosen = set(paths)
    parents = {parent for path in paths for parent in list_parents(path)}

    def is_other(name: str) -> bool:
        path = os.fsencode(name)
        return path not in parents and chosen.isdisjoint((path, *list_parents(path)))

    return is_other


def _copy_tree(
    source: Path, target: Path, guard: SpaceGuard, is_excluded: Callable[[str], bool]
) -> None:
    directories = [(target, source.stat(), read_xattrs(str(source)))]
    for name, parent_fd, listed in walk_with_paths(source, is_excluded):
        with contextlib.ExitStack() as stack:
            try:
                fd = os.open(os.path.basename(name), os.O_PATH | os.O_NOFOLLOW, dir_fd=parent_fd)
            except FileNotFoundError:
                continue
            stack.callback(os.close, fd)
            status, opened, copy = os.fstat(fd), f"/proc/self/fd/{fd}", target / name
            guard.check(status.st_size)
            is_directory = not copy.is_symlink() and copy.is_dir()
            if os.path.lexists(copy) and not (is_directory and stat.S_ISDIR(listed.st_mode)):
                delete_tree(str(copy.parent), copy.name)
            # The walk enters what it has listed as a directory, so its copy must never be a link.
            if stat.S_ISDIR(listed.st_mode):
                copy.mkdir(0o700, exist_ok=True)
                xattrs = read_xattrs(opened, follow_symlinks=True)
                directories.append((copy, listed, xattrs if stat.S_ISDIR(status.st_mode) else {}))
            elif stat.S_ISLNK(status.st_mode):
                os.symlink(os.readlink("", dir_fd=fd), copy)
                os.lchown(copy, status.st_uid, status.st_gid)
            elif stat.S_ISREG(status.st_mode):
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
