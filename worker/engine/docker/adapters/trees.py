"""Writes a project's content to a node's file systems, and records what each volume has got.

The records are next to the volume's data directory, so tasks cannot reach them, and they last
exactly as long as the volume. A move takes the `Record` along. Restored files have none; a task or
a deploy then rebuilds it from the release. Paths are relative to the volume.

All functions block, and raise OSError on failure.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import os
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from skep.domain.bundles import Entry
from skep.domain.shipping import ShippedFile, covers, is_relative, join
from skep.domain.three_way import DIRECTORY, MISSING
from skep.runtime.beneath import open_beneath
from skep.runtime.diskwork import sync_directory
from skep.worker.engine.docker.adapters.mount_tree import MountTree

_MARKER, _CREATED = "skep-seeded", "skep-created"
_RESTORED = "skep-restored"
_DATA = "_data"
_CREATE = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC

_RECORD, _FORMER = "skep-shipped", "skep-shipped.former"
# A build that puts hashes in file names deletes files with every release.
_DELETED_LIMIT = 1000


def write_tree(root: Path, entries: Sequence[Entry]) -> None:
    """Create `root` from the entries of `bundles.unpack`, in a directory that tasks cannot reach.

    Only root sets owners.
    """
    for entry in entries:
        path = root / os.fsdecode(entry.path)
        if stat.S_ISDIR(entry.mode):
            path.mkdir()
        elif stat.S_ISLNK(entry.mode):
            os.symlink(entry.data, path)
        else:
            with open(os.open(path, _CREATE, 0o600), "wb") as file:
                file.write(entry.data)
        if os.geteuid() == 0:
            os.lchown(path, entry.uid, entry.gid)
        if not stat.S_ISLNK(entry.mode):
            path.chmod(stat.S_IMODE(entry.mode))


def record_restored(data: Path, subpaths: Iterable[str], operation_id: str = "") -> None:
    """Record which subpaths a restore has left empty or missing, so that nothing fills them.

    This replaces the previous record. It has no effect on a volume that is not the engine's.
    """
    if data.name != _DATA or not data.parent.is_dir():
        return
    forget_record(data, operation_id)
    marker = data.with_name(_RESTORED)
    if lines := "".join(f"{_hash(path)}\n" for path in subpaths if _is_empty(data, path)):
        _replace(marker, lines.encode(), 0o644)
    else:
        marker.unlink(missing_ok=True)


def record_reverted(data: Path, operation_id: str) -> None:
    """Undo `record_restored` for a failed restore, which need not have got that far."""
    if data.name == _DATA and data.parent.is_dir():
        with contextlib.suppress(FileNotFoundError, PermissionError):
            data.with_name(f"{_FORMER}-{operation_id}").rename(data.with_name(_RECORD))
            sync_directory(data.parent)
        data.with_name(_RESTORED).unlink(missing_ok=True)


def is_restored(data: Path, subpath: str) -> bool:
    """Return whether a restore has left a subpath, or "" for the whole volume, empty on purpose."""
    try:
        return _hash(os.path.normpath(f"/{subpath}")[1:]) in data.with_name(_RESTORED).read_text()
    except (FileNotFoundError, PermissionError):
        return False


def _is_empty(data: Path, subpath: str) -> bool:
    try:
        with open_beneath(data, subpath) as directory, os.scandir(directory) as entries:
            return next(entries, None) is None
    except (FileNotFoundError, NotADirectoryError) as error:
        return isinstance(error, FileNotFoundError)


def start_seeding(data: Path) -> None:
    """Prepare an empty volume for its first files, which its tasks' users may then `claim`."""
    for marker in data.parent.glob(f"{_MARKER}-*"):
        marker.unlink()
    if not data.with_name(_MARKER).exists():
        data.with_name(_MARKER).write_text(str(data.stat().st_uid))


def read_offset(data: Path) -> int:
    """Return what the engine adds to the user and group IDs of a seeded volume's files."""
    try:
        return int(data.with_name(_MARKER).read_text() or 0)
    except FileNotFoundError:
        return 0


def _hash(subpath: str) -> str:
    return hashlib.sha256(subpath.encode()).hexdigest()[:16]


def record_created(data: Path, subpath: str) -> None:
    """Record that the agent is about to create a subpath, so that `claim` treats it as seeded."""
    if not os.path.lexists(data / subpath):
        with data.with_name(_CREATED).open("a") as file:
            file.write(f"{subpath.encode().hex()}\n")


def list_created(data: Path) -> list[str]:
    """Return the subpaths that were passed to `record_created`."""
    with contextlib.suppress(FileNotFoundError, ValueError):
        lines = data.with_name(_CREATED).read_text().split()
        return [bytes.fromhex(line).decode() for line in lines]
    return []


def claim(data: Path, subpath: str, uid: int, list_claims: Callable[[], Sequence[Entry]]) -> None:
    """Give seeded entries to a user, once for each subpath and user.

    Entries that have been removed or have changed their owner since seeding are skipped.
    """
    marker = data.with_name(f"{_MARKER}-{uid}-{_hash(subpath)}")
    if marker.exists():
        return
    offset = read_offset(data)
    for entry in list_claims():
        name = os.fsdecode(entry.path)
        with contextlib.suppress(OSError), open_subpath(data, name, create=False) as path:
            status = os.stat(path)
            if status.st_uid == entry.uid + offset:
                os.chmod(path, stat.S_IMODE(status.st_mode) | (entry.mode & stat.S_IWGRP))
                os.chown(path, uid + offset, -1)
    marker.touch()


@contextlib.contextmanager
def open_subpath(
    root: Path, subpath: str, *, create_file: bool = False, create: bool = True
) -> Iterator[str]:
    """Open a file or directory below `root`, which tasks may be modifying.

    Args:
        root: The directory to start from. Tasks must not be able to control this path.
        subpath: The relative path. It may contain links that stay below `root`.
        create_file: Create the last component as an empty file instead of a directory.
        create: Create missing components. Directories inherit the owner of their parent.

    Yields:
        A path that refers to the file or directory in this process, even if it is replaced.
    """
    # A task may change the links at any time, so the resolved path is opened without following any.
    names = Path(os.fsdecode(resolve(root, subpath))).parts
    fd = os.open(root, os.O_PATH | os.O_CLOEXEC)
    try:
        for number, name in enumerate(names, 1):
            is_new = create and _create(fd, name, is_file=create_file and number == len(names))
            parent = os.fstat(fd)
            parent_fd, fd = fd, os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=fd)
            os.close(parent_fd)
            if stat.S_IFMT(os.fstat(fd).st_mode) not in (stat.S_IFDIR, stat.S_IFREG):
                raise OSError(errno.ELOOP, "not a regular file or directory")
            if is_new and stat.S_ISDIR(os.fstat(fd).st_mode):
                os.chown(f"/proc/self/fd/{fd}", parent.st_uid, parent.st_gid)
                os.chmod(f"/proc/self/fd/{fd}", 0o755 | stat.S_IMODE(parent.st_mode) & 0o777)
        yield f"/proc/self/fd/{fd}"
    finally:
        os.close(fd)


def _create(parent_fd: int, name: str, *, is_file: bool) -> bool:
    """Create an empty file or directory. Return False if the name exists."""
    try:
        if is_file:
            os.close(os.open(name, _CREATE, 0o644, dir_fd=parent_fd))
        else:
            os.mkdir(name, 0o755, dir_fd=parent_fd)
    except FileExistsError:
        return False
    return True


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
        _replace(data.with_name(_RECORD), msgspec.msgpack.encode(self), 0o600)


def _replace(path: Path, content: bytes, mode: int) -> None:
    temporary = path.with_name(f"{path.name}.new")
    with open(temporary, "wb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    temporary.rename(path)
    sync_directory(path.parent)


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


def forget_record(data: Path, operation_id: str = "") -> None:
    """Set a volume's record aside because its files are being replaced. `deleted` carries over."""
    with contextlib.suppress(FileNotFoundError, PermissionError):
        if data.name == _DATA:
            latest = data.with_name(_RECORD).rename(data.with_name(f"{_FORMER}-{operation_id}"))
            for path in set(_list_former(data)) - {latest}:
                path.unlink()
            sync_directory(data.parent)


def export_record(data: Path) -> bytes:
    """Return a volume's record for `receive_record`, or b"" if it has none."""
    if data.name != _DATA or not data.with_name(_RECORD).exists():
        return b""
    with open_record(data) as record:
        return msgspec.msgpack.encode(record)


def receive_record(data: Path, exported: bytes) -> None:
    """Store the record of files that have arrived from another node, unless it is invalid."""
    try:
        record = msgspec.msgpack.decode(exported, type=Record)
    except msgspec.DecodeError:
        return
    paths = (*record.files, *record.mounts, *record.mount_points, *record.seeding)
    paths += (*record.restored, *record.deleted)
    if data.name == _DATA and not record.pending and all(map(is_relative, paths)):
        with open_record(data):
            record.save(data)


def resolve(data: Path, subpath: str) -> bytes:
    """Return the subpath that a task gets, which differs if it leads through a symbolic link."""
    base, resolved = os.path.realpath(data), Path(os.path.realpath(data / subpath))
    if not resolved.is_relative_to(base):
        raise OSError(errno.ELOOP, "a symbolic link leads out of the mount")
    return b"/".join(map(os.fsencode, resolved.relative_to(base).parts))
