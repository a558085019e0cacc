"""Writes content from a stack's project directory to a node's file systems.

All functions block and raise OSError on failure.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import os
import shutil
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from skep.domain.bundles import Entry
from skep.runtime.beneath import open_beneath
from skep.runtime.pressure import Pressure
from skep.runtime.space import BLOCK_BYTES, SpaceGuard
from skep.worker.storage.adapters.markers import announce_successor

# All are next to a volume's data directory, so tasks cannot reach them, and the engine deletes
# them with the volume.
_STAGING, _MARKER, _CREATED = "skep-seeding", "skep-seeded", "skep-created"
_RESTORED = "skep-restored"
_DATA = "_data"
_CREATE = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC


def write_tree(root: Path, entries: Sequence[Entry], offset: tuple[int, int] = (0, 0)) -> None:
    """Create `root` from the entries of `bundles.unpack`, in a directory that tasks cannot reach.

    `offset` is added to user and group IDs, for engines that remap them. Only root sets owners.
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
            os.lchown(path, entry.uid + offset[0], entry.gid + offset[1])
        if not stat.S_ISLNK(entry.mode):
            path.chmod(stat.S_IMODE(entry.mode))


def is_seeded(data: Path) -> bool:
    """Return whether `seed` has completed for a volume's data directory."""
    return data.with_name(_MARKER).exists()


def record_restored(data: Path, subpaths: Iterable[str]) -> None:
    """Record which subpaths a restore has left empty or missing, so that nothing fills them.

    This replaces the previous record. It has no effect on a volume that is not the engine's.
    """
    if data.name != _DATA or not data.parent.is_dir():
        return
    marker = data.with_name(_RESTORED)
    if lines := "".join(f"{_hash(path)}\n" for path in subpaths if _is_empty(data, path)):
        marker.write_text(lines)
        for path in (marker, data.parent):
            with _open(path) as fd:
                os.fsync(fd)
    else:
        marker.unlink(missing_ok=True)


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


def seed(data: Path, entries: Sequence[Entry]) -> None:
    """Give a volume its initial content, unless it has been seeded or holds files.

    The content is written next to the data directory and then replaces it. rename(2) is atomic and
    fails if the directory is not empty, so a crash leaves all of the content or none, and nothing
    is ever overwritten. Without entries, the volume is only marked as seeded.
    """
    staging = data.with_name(_STAGING)
    with _open(data.parent) as parent_fd:
        # Several agents may share one engine.
        fcntl.flock(parent_fd, fcntl.LOCK_EX)
        if is_seeded(data):
            return
        shutil.rmtree(staging, ignore_errors=True)
        offset = 0
        try:
            if entries and not os.listdir(data) and not is_restored(data, ""):
                owner = data.stat()
                offset = owner.st_uid
                _write_durably(staging, entries, (owner.st_uid, owner.st_gid))
                announce_successor(data, staging)
                staging.rename(data)
                os.fsync(parent_fd)
        except OSError as error:
            if error.errno != errno.ENOTEMPTY:
                raise
        finally:
            shutil.rmtree(staging, ignore_errors=True)
        data.with_name(_MARKER).write_text(str(offset))
        os.fsync(parent_fd)


def seed_subpath(data: Path, subpath: str, list_entries: Callable[[], Sequence[Entry]]) -> None:
    """Create a subpath of a seeded volume, unless it exists or has been seeded before.

    As in `seed`, a crash leaves all of the content or none, and nothing is overwritten.
    """
    marker = data.with_name(f"{_MARKER}-{_hash(subpath)}")
    staging = data.with_name(_STAGING)
    parent, name = os.path.split(subpath)
    with _open(data.parent) as lock_fd:
        fcntl.flock(lock_fd, fcntl.LOCK_EX)
        if marker.exists():
            return
        if parent:
            record_created(data, parent)
        with open_subpath(data, parent) as directory, _open(Path(directory)) as directory_fd:
            if not (os.path.lexists(os.path.join(directory, name)) or is_restored(data, subpath)):
                offset = _read_offset(data)
                shutil.rmtree(staging, ignore_errors=True)
                staging.mkdir(mode=0o700)
                try:
                    _write_durably(staging / "new", list_entries(), (offset, offset))
                    # Neither replaces data that a task has created in the meantime.
                    move = os.rename if (staging / "new").is_dir() else os.link
                    move(staging / "new", name, dst_dir_fd=directory_fd)
                    os.fsync(directory_fd)
                finally:
                    shutil.rmtree(staging, ignore_errors=True)
        marker.touch()


def _write_durably(root: Path, entries: Sequence[Entry], offset: tuple[int, int]) -> None:
    size_bytes = sum(len(entry.data) + BLOCK_BYTES for entry in entries)
    SpaceGuard(str(root.parent), Pressure.CRITICAL).check(size_bytes, len(entries))
    write_tree(root, entries, offset)
    for entry in entries:
        if not stat.S_ISLNK(entry.mode):
            with _open(root / os.fsdecode(entry.path)) as fd:
                os.fsync(fd)


def _read_offset(data: Path) -> int:
    return int(data.with_name(_MARKER).read_text() or 0)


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
    offset = _read_offset(data)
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
