"""Writes content from a stack's project directory to a node's file systems.

All functions block and raise OSError on failure.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from skep.domain.bundles import Entry
from skep.runtime.beneath import open_beneath
from skep.worker.engine.docker.adapters import shipped_record

# All are next to a volume's data directory, so tasks cannot reach them, and the engine deletes
# them with the volume.
_MARKER, _CREATED = "skep-seeded", "skep-created"
_RESTORED = "skep-restored"
_DATA = "_data"
_CREATE = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC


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
    shipped_record.forget(data, operation_id)
    marker = data.with_name(_RESTORED)
    if lines := "".join(f"{_hash(path)}\n" for path in subpaths if _is_empty(data, path)):
        marker.write_text(lines)
        for path in (marker, data.parent):
            with _open(path) as fd:
                os.fsync(fd)
    else:
        marker.unlink(missing_ok=True)


def record_reverted(data: Path, operation_id: str) -> None:
    """Undo `record_restored` for a failed restore, which need not have got that far."""
    if data.name == _DATA and data.parent.is_dir():
        shipped_record.recall(data, operation_id)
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
    base, resolved = os.path.realpath(root), Path(os.path.realpath(root / subpath))
    if not resolved.is_relative_to(base):
        raise OSError(errno.ELOOP, "a symbolic link leads out of the mount")
    # A task may change the links at any time, so the resolved path is opened without following any.
    names = resolved.relative_to(base).parts
    fd = os.open(base, os.O_PATH | os.O_CLOEXEC)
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


@contextlib.contextmanager
def _open(path: Path) -> Iterator[int]:
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        yield fd
    finally:
        os.close(fd)
