"""Reads and replaces the files of a project mount, which tasks may be modifying.

Directories are opened one by one, and symbolic links are never followed, so nothing outside the
volume is read or written. All methods block, and raise OSError on failure.
"""

from __future__ import annotations

import contextlib
import errno
import os
import posixpath
import stat
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from skep.domain import sqlite
from skep.domain.bundles import CONTENT_LIMIT_BYTES, Entry
from skep.domain.shipping import hash_file, join, list_parents
from skep.domain.three_way import DIRECTORY, MISSING, OTHER
from skep.runtime.beneath import open_beneath, walk_beneath
from skep.runtime.diskwork import sync_directory

_ABSENT = (errno.ENOENT, errno.ENOTDIR)


class MountTree:
    """The files at `subpath` in a volume's data directory. It is a `skep.domain.three_way.Tree`.

    The paths of its methods are relative to `subpath`.
    """

    def __init__(self, data: Path, subpath: bytes = b"") -> None:
        self._data = data
        self._subpath = subpath
        self._changed: set[bytes] = set()

    def stat(self, path: bytes) -> os.stat_result | None:
        """Return the status of an entry, or None if it does not exist."""
        with _ignore_absence(), self._locate(path) as name:
            return os.lstat(name)
        return None

    def read(self, path: bytes) -> bytes:
        """Return the digest of a file, or MISSING, DIRECTORY or OTHER.

        A SQLite database with a WAL is OTHER, because its file does not show the latest commits.
        """
        with _ignore_absence(), self._open(path) as fd:
            status = os.fstat(fd)
            if stat.S_ISDIR(status.st_mode):
                return DIRECTORY
            if stat.S_ISLNK(status.st_mode):
                return hash_file(os.readlink(b"", dir_fd=fd), is_link=True)
            if not stat.S_ISREG(status.st_mode) or status.st_size > CONTENT_LIMIT_BYTES:
                return OTHER
            with open(f"/proc/self/fd/{fd}", "rb") as file:
                data = file.read(status.st_size + 1)
            wal = join(self._subpath, path) + sqlite.WAL
            has_wal = sqlite.is_database(data) and MountTree(self._data).stat(wal) is not None
            return OTHER if has_wal else hash_file(data, is_link=False)
        return MISSING

    def read_header(self, path: bytes) -> bytes:
        """Return the first `sqlite.HEADER_BYTES` of a regular file, or b"" for anything else."""
        with _ignore_absence(), self._open(path) as fd:
            if stat.S_ISREG(os.fstat(fd).st_mode):
                with open(f"/proc/self/fd/{fd}", "rb") as file:
                    return file.read(sqlite.HEADER_BYTES)
        return b""

    def list_journals(self, path: bytes) -> list[bytes]:
        """Return the journal files that exist next to a file, if it is a SQLite database."""
        suffixes = sqlite.JOURNALS if path and sqlite.is_database(self.read_header(path)) else ()
        return [path + suffix for suffix in suffixes if self.stat(path + suffix)]

    def list_files(self, path: bytes) -> Iterator[bytes]:
        """Yield everything below a directory, except for directories."""
        with _ignore_absence(), self._open_directory(join(self._subpath, path)) as directory:
            for name, _, status in walk_with_paths(directory):
                if not stat.S_ISDIR(status.st_mode):
                    yield join(path, os.fsencode(name))

    def create_directory(self, path: bytes, entry: Entry | None, *, force: bool = False) -> None:
        """Create a directory unless it exists, with the owner of its parent.

        With `force`, it replaces a file.
        """
        with self._locate(path, is_changed=True) as name:
            status = self.stat(path)
            if status is not None and stat.S_ISDIR(status.st_mode):
                return
            if status is not None and force:
                os.unlink(name)
            os.mkdir(name, 0o700)
            parent = os.stat(os.path.dirname(name))
        mode = 0o755 | parent.st_mode & 0o777 if entry is None else entry.mode
        self.set_attributes(path, mode, (parent.st_uid, parent.st_gid))

    def create_parents(
        self, path: bytes, entries: Mapping[bytes, Entry], *, force: bool = False
    ) -> None:
        """Create the missing ancestors of a path inside the mount."""
        for parent in reversed(list(list_parents(path))):
            self.create_directory(parent, entries.get(parent), force=force)

    def find_parent_owner(self, path: bytes) -> tuple[int, int]:
        """Return the user and group of the directory that contains a path."""
        with self._locate(path) as name:
            status = os.stat(os.path.dirname(name))
        return status.st_uid, status.st_gid

    def set_attributes(self, path: bytes, mode: int, owner: tuple[int, int] | None = None) -> None:
        """Change the permissions, and optionally the owner, of a directory or regular file."""
        with self._open(path) as fd:
            if stat.S_IFMT(os.fstat(fd).st_mode) in (stat.S_IFDIR, stat.S_IFREG):
                if owner is not None and os.geteuid() == 0:
                    os.chown(f"/proc/self/fd/{fd}", *owner)
                os.chmod(f"/proc/self/fd/{fd}", without_set_id(mode))

    def install(self, source: Path, path: bytes) -> None:
        """Atomically move a file from outside the volume to a path."""
        with self._locate(path, is_changed=True) as name:
            os.rename(source, name)

    def rewrite(self, path: bytes, data: bytes, mode: int) -> bool:
        """Replace the content of a regular file in place. Return False if that is not possible."""
        with self._open(path) as fd:
            if not stat.S_ISREG(os.fstat(fd).st_mode):
                return False
            try:
                with open(f"/proc/self/fd/{fd}", "r+b") as file:
                    os.fchmod(file.fileno(), without_set_id(mode))
                    file.write(data)
                    file.truncate()
                    file.flush()
                    os.fsync(file.fileno())
            except OSError as error:
                if error.errno != errno.ETXTBSY:
                    raise
                return False
        return True

    def move_out(self, path: bytes, target: Path) -> None:
        """Move an entry out of the volume, if it exists."""
        with _ignore_absence(), self._locate(path, is_changed=True) as name:
            os.rename(name, target)

    def remove_if_empty(self, path: bytes) -> None:
        """Remove a directory if it has no entries."""
        with contextlib.suppress(OSError), self._locate(path, is_changed=True) as name:
            os.rmdir(name)

    def sync(self) -> None:
        """Make the changes to directories durable."""
        while self._changed:
            with _ignore_absence(), self._open_directory(self._changed.pop()) as directory:
                sync_directory(Path(directory))

    @contextlib.contextmanager
    def _locate(self, path: bytes, *, is_changed: bool = False) -> Iterator[str]:
        """Yield a name for an entry, of which tasks can replace only the last component."""
        parent, name = posixpath.split(join(self._subpath, path))
        if is_changed:
            self._changed.add(parent)
        with self._open_directory(parent) as directory:
            yield f"{directory}/{os.fsdecode(name) or '.'}"

    @contextlib.contextmanager
    def _open(self, path: bytes) -> Iterator[int]:
        with self._locate(path) as name:
            fd = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
        try:
            yield fd
        finally:
            os.close(fd)

    def _open_directory(self, path: bytes) -> contextlib.AbstractContextManager[str]:
        return open_beneath(self._data, os.fsdecode(path))


def without_set_id(mode: int) -> int:
    """Return the permissions in a mode, except for the set-user-ID and set-group-ID bits."""
    return stat.S_IMODE(mode) & ~(stat.S_ISUID | stat.S_ISGID)


def walk_with_paths(
    root: Path | str, is_excluded: Callable[[str], bool] = lambda _: False
) -> Iterator[tuple[str, int, os.stat_result]]:
    """Yield the relative path, the open parent and the status of each entry; see `walk_beneath`."""
    latest = ""

    def note(path: str) -> bool:
        nonlocal latest
        latest = path
        return is_excluded(path)

    for entry in walk_beneath(root, note):
        yield latest, entry.parent_fd, entry.status


@contextlib.contextmanager
def _ignore_absence() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in _ABSENT:
            raise
