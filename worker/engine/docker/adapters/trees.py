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
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from skep.domain.bundles import Entry

# All are next to a volume's data directory, so tasks cannot reach them, and the engine deletes
# them with the volume.
_STAGING, _MARKER, _CREATED = "skep-seeding", "skep-seeded", "skep-created"
_CREATE = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC


def write_tree(root: Path, entries: Sequence[Entry], offset: tuple[int, int] = (0, 0)) -> None:
    """Create `root` from the entries of `bundles.unpack`, in a directory that only root can reach.

    `offset` is added to user and group IDs, for engines that remap them.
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
        os.lchown(path, entry.uid + offset[0], entry.gid + offset[1])
        if not stat.S_ISLNK(entry.mode):
            path.chmod(stat.S_IMODE(entry.mode))


def is_seeded(data: Path) -> bool:
    """Return whether `seed` has completed for a volume's data directory."""
    return data.with_name(_MARKER).exists()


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
            if entries and not os.listdir(data):
                owner = data.stat()
                offset = owner.st_uid
                write_tree(staging, entries, (owner.st_uid, owner.st_gid))
                for entry in entries:
                    if not stat.S_ISLNK(entry.mode):
                        with _open(staging / os.fsdecode(entry.path)) as fd:
                            os.fsync(fd)
                staging.rename(data)
                os.fsync(parent_fd)
        except OSError as error:
            if error.errno != errno.ENOTEMPTY:
                raise
        finally:
            shutil.rmtree(staging, ignore_errors=True)
        data.with_name(_MARKER).write_text(str(offset))
        os.fsync(parent_fd)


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
    digest = hashlib.sha256(subpath.encode()).hexdigest()[:16]
    marker = data.with_name(f"{_MARKER}-{uid}-{digest}")
    if marker.exists():
        return
    offset = int(data.with_name(_MARKER).read_text() or 0)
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
