"""A volume's record of the project files that were shipped to it.

It is next to the volume's data directory, so tasks cannot reach it, and it lasts exactly as long as
the volume. A move takes it along. Restored files have no record; a task or a deploy then rebuilds
it from the release. Paths are relative to the volume.

All functions block, and raise OSError on failure.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import msgspec

from skep.domain.shipping import ShippedFile, covers, is_relative, join
from skep.domain.three_way import DIRECTORY, MISSING
from skep.runtime.diskwork import sync_directory
from skep.worker.engine.docker.adapters.mount_tree import MountTree

_RECORD, _FORMER = "skep-shipped", "skep-shipped.former"
# A build that puts hashes in file names deletes files with every release.
_DELETED_LIMIT = 1000


class Record(msgspec.Struct, kw_only=True):
    """The files that were last shipped, and the work that a crash may have interrupted."""

    is_fresh: bool = False
    """Whether the volume was empty at first, so that the record lacks no earlier shipment."""
    files: dict[bytes, ShippedFile] = {}
    mounts: dict[bytes, int] = {}
    """The subpaths that have been mounted, each with the `Shipment.at_ns` that was last written."""
    mount_points: set[bytes] = set()
    """The empty files that the engine creates for other mounts."""
    seeding: set[bytes] = set()
    """The subpaths that are only partly seeded."""
    pending: dict[bytes, ShippedFile | None] = {}
    """The files that are being replaced or deleted. Each is either the old or the new version."""
    rewriting: bytes | None = None
    """The pending file that is being written in place, and so may be neither."""
    restored: dict[bytes, bytes] = {}
    """The digests with which a restore has left files, where they differ from `files`."""
    deleted: dict[bytes, ShippedFile] = {}
    """The latest files that releases have deleted, and that a restore could bring back."""
    overwritten: dict[bytes, str] = {}
    """The files that the latest choice has overwritten, with the ID of their retained copy."""

    def list_below(self, subpath: bytes) -> dict[bytes, ShippedFile]:
        """Return the files of a mount, with paths that are relative to it."""
        start = len(subpath) + 1 if subpath else 0
        return {path[start:]: file for path, file in self.files.items() if covers(subpath, path)}

    def update(self, subpath: bytes, files: Mapping[bytes, ShippedFile | None]) -> None:
        """Record that files of a mount have been shipped or deleted."""
        for path, file in files.items():
            self.restored.pop(join(subpath, path), None)
            if file is None:
                self.files.pop(join(subpath, path), None)
            else:
                self.files[join(subpath, path)] = file

    def note_deleted(self, paths: Iterable[bytes]) -> None:
        """Remember the shipped versions of files, before `update` records their deletion."""
        self.deleted |= {at: file for at in paths if (file := self.files.get(at)) and file.digest}
        self.deleted = dict(list(self.deleted.items())[-_DELETED_LIMIT:])

    def save(self, data: Path) -> None:
        """Store the record atomically and durably."""
        temporary = data.with_name(f"{_RECORD}.new")
        with open(temporary, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(msgspec.msgpack.encode(self))
            file.flush()
            os.fsync(file.fileno())
        temporary.rename(data.with_name(_RECORD))
        sync_directory(data.parent)


@contextlib.contextmanager
def open_record(data: Path) -> Iterator[Record]:
    """Lock a volume's record and yield it, as of the files that were written before any crash."""
    fd = os.open(data.parent, os.O_RDONLY | os.O_CLOEXEC)
    try:
        # Several agents may share one engine.
        fcntl.flock(fd, fcntl.LOCK_EX)
        if (record := _read(data.with_name(_RECORD))) is None:
            former = next(map(_read, _list_former(data)), None) or Record()
            with os.scandir(data) as entries:
                record = Record(is_fresh=next(entries, None) is None, deleted=former.deleted)
        if record.pending:
            _settle(data, record)
        yield record
    finally:
        os.close(fd)


def _read(path: Path) -> Record | None:
    try:
        return msgspec.msgpack.decode(path.read_bytes(), type=Record)
    except (FileNotFoundError, msgspec.DecodeError):
        return None


def _settle(data: Path, record: Record) -> None:
    tree = MountTree(data)
    for path, file in record.pending.items():
        on_disk = tree.read(path)
        if on_disk == (MISSING if file is None else file.digest):
            old = record.files.get(path)
            # The permissions may not have changed yet, and changing them again is harmless.
            if file is None or old is None or old.digest != file.digest:
                record.update(b"", {path: file})
        elif file is None and on_disk == DIRECTORY:
            record.update(b"", {path: None})
        elif file is not None and path == record.rewriting:
            record.update(b"", {path: file._replace(digest=on_disk)})
    record.pending, record.rewriting = {}, None
    record.save(data)


def _list_former(data: Path) -> list[Path]:
    return list(data.parent.glob(f"{_FORMER}*"))


def forget(data: Path, operation_id: str = "") -> None:
    """Set a volume's record aside because its files are being replaced. `deleted` carries over."""
    with contextlib.suppress(FileNotFoundError, PermissionError):
        if data.name == "_data":
            latest = data.with_name(_RECORD).rename(data.with_name(f"{_FORMER}-{operation_id}"))
            for path in set(_list_former(data)) - {latest}:
                path.unlink()
            sync_directory(data.parent)


def recall(data: Path, operation_id: str) -> None:
    """Put back the record that an operation has set aside with `forget`, if there is one."""
    with contextlib.suppress(FileNotFoundError, PermissionError):
        data.with_name(f"{_FORMER}-{operation_id}").rename(data.with_name(_RECORD))
        sync_directory(data.parent)


def export(data: Path) -> bytes:
    """Return a volume's record for `receive`, or b"" if it has none."""
    if data.name != "_data" or not data.with_name(_RECORD).exists():
        return b""
    with open_record(data) as record:
        return msgspec.msgpack.encode(record)


def receive(data: Path, exported: bytes) -> None:
    """Store the record of files that have arrived from another node, unless it is invalid."""
    try:
        record = msgspec.msgpack.decode(exported, type=Record)
    except msgspec.DecodeError:
        return
    paths = (*record.files, *record.mounts, *record.mount_points, *record.seeding)
    paths += (*record.restored, *record.deleted)
    if data.name == "_data" and not record.pending and all(map(is_relative, paths)):
        with open_record(data):
            record.save(data)


def resolve(data: Path, subpath: str) -> bytes:
    """Return the subpath that a task gets, which differs if it leads through a symbolic link."""
    base, resolved = os.path.realpath(data), Path(os.path.realpath(data / subpath))
    if not resolved.is_relative_to(base):
        raise OSError(errno.ELOOP, "a symbolic link leads out of the mount")
    return b"/".join(map(os.fsencode, resolved.relative_to(base).parts))
