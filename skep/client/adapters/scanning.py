"""Reads the files and directories that a stack mounts from its project directory."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path

from skep.client.adapters.project import GIT, Project
from skep.domain import bundles
from skep.domain.base import replace
from skep.domain.bundles import Entry
from skep.domain.spec.storage import LocalPath, LocalPathState
from skep.errors import Rejected
from skep.runtime.fileidentity import read_identity
from skep.stackfile.project import ScanRequest

_ID_LIMIT = 2**31


def scan(request: ScanRequest, confinement: Project | None = None) -> LocalPath:
    """Inspect and pack a project path.

    Links inside a directory are packed as links and never followed. The `.git` of the project or
    its checkout is omitted, because it may hold credentials and changes with every commit.

    Args:
        request: The path.
        confinement: For a preview, the only directory that may be read.

    Returns:
        The path's description. If it cannot be packed, `problem` explains why.
    """
    local = _describe(request, confinement)
    has_content = local.state is LocalPathState.CONTENT
    return replace(local, identity=read_identity(request.source)) if has_content else local


def _describe(request: ScanRequest, confinement: Project | None) -> LocalPath:
    local = LocalPath(path=request.path, state=LocalPathState.CONTENT)
    source, directory = Path(os.path.realpath(request.source)), os.path.realpath(request.directory)
    if not source.is_relative_to(directory) or not _is_allowed(source, confinement):
        return replace(local, state=LocalPathState.OUTSIDE)
    excluded = {os.fsencode(path) for path in request.excluded}
    excluded |= {GIT.encode()} if str(source) == directory or request.path == "." else set()
    try:
        try:
            local = replace(local, is_file=not stat.S_ISDIR(source.lstat().st_mode))
        except FileNotFoundError:
            return replace(local, state=LocalPathState.MISSING)
        walker = _Walker(os.fsencode(source), excluded, hides_git=confinement is not None)
        # Check the limits first, so that a large data directory is never read.
        listing = list(walker.walk(b"", 0))
        return bundles.describe(request.path, [walker.read(*item) for item in listing])
    except OSError as error:
        name = os.path.relpath(os.fsdecode(error.filename or source), directory)
        problem = f"cannot be shipped: {name[:200]!r}: {error.strerror}; make it readable"
        return replace(local, problem=problem)
    except Rejected as error:
        return replace(local, problem=str(error))


def _is_allowed(source: Path, confinement: Project | None) -> bool:
    try:
        return confinement is None or bool(confinement.resolve(source))
    except OSError:
        return False


class _Walker:
    """Lists and reads one tree. Methods raise OSError, or Rejected if it cannot be shipped."""

    def __init__(self, root: bytes, excluded: set[bytes], *, hides_git: bool) -> None:
        self._root = root
        self._excluded = excluded
        self._hides_git = hides_git
        self._count = self._size = 0

    def _locate(self, path: bytes) -> bytes:
        return os.path.join(self._root, path) if path else self._root

    def walk(self, path: bytes, depth: int) -> Iterator[tuple[bytes, os.stat_result]]:
        status = os.lstat(self._locate(path))
        kind = stat.S_IFMT(status.st_mode)
        if kind not in (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK) or (
            kind == stat.S_IFLNK and not path
        ):
            what = f"contains {os.fsdecode(path)[:200]!r}, which is" if path else "is"
            raise Rejected(
                f"{what} not a regular file or directory and cannot be shipped; remove it, or "
                "mount an absolute path on the node"
            )
        self._count += 1
        self._size += 0 if kind == stat.S_IFDIR else status.st_size
        bundles.check_limits(self._count, self._size, depth)
        yield path, status
        for name in sorted(os.listdir(self._locate(path))) if kind == stat.S_IFDIR else ():
            child = os.path.join(path, name)
            is_git = self._hides_git and name.lower() == GIT.encode()
            if child not in self._excluded and not is_git:
                yield from self.walk(child, depth + 1)

    def read(self, path: bytes, status: os.stat_result) -> Entry:
        data = b""
        if stat.S_ISLNK(status.st_mode):
            data = os.readlink(self._locate(path))
        elif stat.S_ISREG(status.st_mode):
            fd = os.open(self._locate(path), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
            with open(fd, "rb") as file:
                data = file.read(status.st_size)
        uid, gid = (number if number < _ID_LIMIT else 0 for number in status[4:6])
        return Entry(path=path, mode=status.st_mode, data=data, uid=uid, gid=gid)
