"""Writes the files of a shipment. All functions block, and raise OSError on failure."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from skep.domain.bundles import Entry
from skep.domain.messages.paths import (
    FileVerdict,
)
from skep.domain.shipping import (
    ShippedFile,
    join,
    list_parents,
)
from skep.domain.three_way import DIRECTORY, MISSING, Differences
from skep.errors import Retryable
from skep.runtime.space import BLOCK_BYTES, SpaceGuard
from skep.worker.engine.docker.adapters.mount_tree import MountTree, without_set_id
from skep.worker.engine.docker.adapters.shipped_record import Record
from skep.worker.storage.adapters.directories import delete

_STAGING = "skep-shipping"


class MountWriter:
    """Writes and deletes the files of one shipment."""

    def __init__(
        self,
        data: Path,
        record: Record,
        subpath: bytes,
        entries: Sequence[Entry],
        differences: Differences,
    ) -> None:
        self._data = data
        self._record = record
        self._subpath = subpath
        self._entries = {entry.path: entry for entry in entries}
        self._differences = differences
        self._shipped = record.list_below(subpath)
        self._tree = MountTree(data, subpath)

    def run(self) -> None:
        """Make the changes. The record lists them as pending until the caller saves it again."""
        files = {path: self._differences.records[path] for path in self._differences.writes}
        if not files:
            return
        # If the disk is full, that shows before anything has changed.
        with stage(self._data, [self._entries[path] for path in files if files[path]]) as staged:
            self._record.pending = {join(self._subpath, path): files[path] for path in files}
            self._record.save(self._data)
            for number, (path, file) in enumerate(files.items()):
                trash = self._data.with_name(_STAGING) / f"deleted-{number}"
                if file is None:
                    self._delete(path, trash)
                else:
                    self._write(path, file, staged[path], trash)
            self._tree.sync()

    def _is_forced(self, path: bytes) -> bool:
        return self._differences.verdicts[path] is FileVerdict.OVERWRITTEN

    def _check_unchanged(self, path: bytes) -> None:
        """Narrow the time in which a running task's write could be lost to that of one file."""
        old, on_disk = self._shipped.get(path), self._tree.read(path)
        if on_disk == DIRECTORY:
            on_disk = next(self._tree.list_files(path), MISSING)
        if not self._is_forced(path) and on_disk not in (MISSING, old and old.digest):
            raise Retryable("a file has changed while the project's files were being written")

    def _delete(self, path: bytes, trash: Path) -> None:
        self._check_unchanged(path)
        self._tree.move_out(path, trash)
        for parent in list_parents(path):
            is_mounted = join(self._subpath, parent) in self._record.mounts
            if parent and parent not in self._entries and not is_mounted:
                self._tree.remove_if_empty(parent)

    def _write(self, path: bytes, file: ShippedFile, staged: Path, trash: Path) -> None:
        entry, old, tree = self._entries[path], self._shipped.get(path), self._tree
        status, mode = tree.stat(path), entry.mode
        if status is not None and stat.S_ISREG(status.st_mode) and stat.S_ISREG(mode):
            mode = _merge_mode(status.st_mode, old, file)
            is_same = old is not None and old.digest == file.digest and not self._is_forced(path)
            if is_same or tree.read(path) == file.digest:
                tree.set_attributes(path, mode)
                return
        self._check_unchanged(path)
        tree.create_parents(path, self._entries, force=self._is_forced(path))
        if status is not None and stat.S_ISDIR(status.st_mode):
            tree.move_out(path, trash)
            status = None
        # A task that mounts the file would keep the old one, and its later writes would be lost.
        if status and stat.S_ISREG(mode) and join(self._subpath, path) in self._record.mounts:
            self._record.rewriting = join(self._subpath, path)
            self._record.save(self._data)
            if tree.rewrite(path, entry.data, mode):
                return
        owner = tree.find_parent_owner(path) if status is None else (status.st_uid, status.st_gid)
        set_staged_attributes(staged, mode, owner)
        tree.install(staged, path)


def _merge_mode(mode: int, old: ShippedFile | None, new: ShippedFile) -> int:
    """Return the mode of a file on the node, with any local change to its executable bit."""
    if old is not None and old.is_executable == new.is_executable:
        return mode
    return mode | (mode & 0o444) >> 2 if new.is_executable else mode & ~0o111


@contextlib.contextmanager
def stage(data: Path, entries: Sequence[Entry]) -> Iterator[Mapping[bytes, Path]]:
    """Write files durably next to a volume's data directory, and yield their places by path."""
    staging, staged = data.with_name(_STAGING), dict[bytes, Path]()
    delete(staging)
    if entries:
        size_bytes = sum(len(entry.data) + BLOCK_BYTES for entry in entries)
        SpaceGuard(str(data.parent)).check(size_bytes, len(entries))
    staging.mkdir(0o700)
    try:
        for entry in (entry for entry in entries if not stat.S_ISDIR(entry.mode)):
            path = staged[entry.path] = staging / str(len(staged))
            if stat.S_ISLNK(entry.mode):
                os.symlink(entry.data, path)
                continue
            with path.open("xb") as file:
                file.write(entry.data)
                file.flush()
                os.fsync(file.fileno())
        yield staged
    finally:
        delete(staging)


def set_staged_attributes(staged: Path, mode: int, owner: tuple[int, int]) -> None:
    """Give a file that `stage` has written its owner and permissions."""
    if os.geteuid() == 0:
        os.lchown(staged, *owner)
    if not stat.S_ISLNK(mode):
        staged.chmod(without_set_id(mode))
