"""Reads the files and directories that a stack mounts from its project directory."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path

from skep import portability
from skep.client.adapters.git import GitError, list_absent, list_tracked, read_modes, read_staged
from skep.client.adapters.project import GIT, Project
from skep.domain import bundles, shipping, sqlite
from skep.domain.base import replace
from skep.domain.bundles import Entry
from skep.domain.spec.storage import LocalPath, LocalPathState
from skep.errors import Rejected
from skep.explain.text import printable
from skep.runtime.fileidentity import read_identity
from skep.stackfile.mounts import ScanRequest
from skep.stackfile.warnings import Impact, StackWarning, Warn

_ID_LIMIT = 2**31
# Each takes a Git command.
_LOCKED_FILES_LIMIT = 32
_FIRST_LINE_LIMIT_BYTES = 1024


def scan(
    request: ScanRequest, confinement: Project | None = None, warn: Warn = lambda _: None
) -> LocalPath:
    """Inspect and pack a project path.

    Links inside a directory are packed as links and never followed. The `.git` of the project or
    its checkout is omitted, because it may hold credentials and changes with every commit.

    Args:
        request: The path.
        confinement: For a preview, the only directory that may be read.
        warn: Receives warnings about scripts that cannot run on a node.

    Returns:
        The path's description. If it cannot be packed, `problem` explains why.
    """
    source, directory = map(portability.to_native_path, (request.source, request.directory))
    request = request._replace(source=source, directory=directory)
    local = _describe(request, confinement, warn)
    has_content = local.state is LocalPathState.CONTENT
    return replace(local, identity=read_identity(request.source)) if has_content else local


def check_line_endings(path: str, data: bytes, warn: Warn, *, is_executable: bool) -> None:
    """Warn if a file is a script with CRLF line endings, which Linux does not run."""
    line, newline, _ = data[:_FIRST_LINE_LIMIT_BYTES].partition(b"\n")
    is_script = line.startswith(b"#!") and (is_executable or line.endswith(b"sh\r"))
    if newline and line.endswith(b"\r") and (is_script or path.endswith(".sh")):
        text = (
            f"the script {printable(path)} has Windows line endings (CRLF), so it will fail on "
            "the node; if Git has converted them, add '* text=auto eol=lf' to .gitattributes, "
            "delete the file and restore it with 'git checkout'; otherwise, save it with LF"
        )
        warn(StackWarning(text, impact=Impact.BROKEN))


def is_executable(path: str) -> bool:
    """Return whether a local file is executable on a node."""
    try:
        if portability.HAS_UNIX_FILES:
            return bool(os.stat(path).st_mode & 0o111)
        with open(path, "rb") as file:
            return bool(_infer_mode(read_modes(Path(path)).get(b""), file.read(2)) & 0o111)
    except (OSError, ValueError):
        return False


def _infer_mode(indexed: int | None, data: bytes) -> int:
    """Return the mode of a regular file on Windows: that in Git's index, or else a script's.

    Git checks out a link as a file that contains its target, unless it may create links.
    """
    if indexed is not None and stat.S_ISLNK(indexed):
        return stat.S_IFLNK | 0o777
    is_executable = data.startswith(b"#!") if indexed is None else indexed & 0o111
    return stat.S_IFREG | (0o755 if is_executable else 0o644)


def _describe(request: ScanRequest, confinement: Project | None, warn: Warn) -> LocalPath:
    local = LocalPath(path=request.path, state=LocalPathState.CONTENT)
    source, directory = Path(os.path.realpath(request.source)), os.path.realpath(request.directory)
    if not source.is_relative_to(directory) or not _is_allowed(source, confinement):
        return replace(local, state=LocalPathState.OUTSIDE)
    excluded = {os.fsencode(path) for path in request.excluded}
    excluded |= {GIT.encode()} if str(source) == directory or request.path == "." else set()
    try:
        names, has_failed = list_tracked(source, _find_project_directory(request)), False
        absent = [] if names is None else list_absent(source)
    except GitError:
        names, absent, has_failed = None, [], True
    tracked = {at for name in names or () for at in (name, *shipping.list_parents(name))}
    walker = _Walker(source, directory, excluded, tracked, hides_git=confinement is not None)
    local, entries = walker.pack(local)
    for entry in entries:
        path = os.fsdecode(shipping.join(os.fsencode(request.path), entry.path))
        check_line_endings(path, entry.data, warn, is_executable=bool(entry.mode & 0o111))
    if local.problem and os.path.isfile(source):
        # A file that is too large to ship can still be used in place.
        with contextlib.suppress(OSError), source.open("rb") as file:
            header = file.read(sqlite.HEADER_BYTES)
            local = replace(local, is_wal_database=sqlite.is_wal_database(header))
    if names is None:
        return replace(local, has_git_failed=has_failed)
    selected = [entry for entry in entries if entry.is_tracked]
    if local.problem and tracked:
        # A developer's data does not keep the other files from being deployed.
        part, _ = walker.pack(replace(local, problem=""), is_tracked_only=True)
        local = replace(local, manifest=part.manifest)
    elif selected and len(selected) == len(entries):
        part = local
    else:
        part = bundles.describe(local.path, selected or [bundles.NO_TRACKED_FILES])
    manifest = shipping.mark_absent(local.manifest, absent) if absent else local.manifest
    return replace(local, tracked=bundles.as_tracked(part), manifest=manifest)


def _find_project_directory(request: ScanRequest) -> str:
    """Return the project directory or, for a path outside it, their nearest common ancestor."""
    depth = sum(name not in (".", "..") for name in request.path.split("/"))
    return os.path.normpath(os.path.join(request.source, *[os.pardir] * depth))


def _is_allowed(source: Path, confinement: Project | None) -> bool:
    try:
        return confinement is None or bool(confinement.resolve(source))
    except OSError:
        return False


class _Walker:
    """Lists and reads one tree. `tracked` has the files that Git tracks, and their ancestors."""

    def __init__(
        self,
        root: Path,
        directory: str,
        excluded: set[bytes],
        tracked: set[bytes],
        *,
        hides_git: bool,
    ) -> None:
        self._root = os.fsencode(root)
        self._directory = directory
        self._excluded = excluded
        self._tracked = tracked
        self._hides_git = hides_git
        self._modes = read_modes(root) if tracked and not portability.HAS_UNIX_FILES else {}
        self._is_tracked_only = False
        self._locked: list[bytes] = []
        self._count = self._size = 0

    def pack(
        self, local: LocalPath, *, is_tracked_only: bool = False
    ) -> tuple[LocalPath, list[Entry]]:
        """Return the description of the tree and, unless that has a problem, its entries."""
        self._is_tracked_only, self._count, self._size = is_tracked_only, 0, 0
        try:
            try:
                local = replace(local, is_file=not stat.S_ISDIR(os.lstat(self._root).st_mode))
            except FileNotFoundError:
                return replace(local, state=LocalPathState.MISSING), []
            # Check the limits first, so that a large data directory is never read.
            entries = [self.read(*item) for item in list(self.walk(b"", 0))]
            entries += (entry for path in self._locked for entry in self._read_locked(path))
            entries.sort(key=lambda entry: entry.path.split(b"/"))
            return shipping.describe(local.path, entries), entries
        except OSError as error:
            name = os.path.relpath(os.fsdecode(error.filename or self._root), self._directory)
            problem = f"cannot be shipped: {name[:200]!r}: {error.strerror}; make it readable"
            return replace(local, problem=problem), []
        except Rejected as error:
            return replace(local, problem=str(error)), []

    def _read_locked(self, path: bytes) -> Iterator[Entry]:
        """Yield the tracked files, such as `.gitkeep`, of a directory that cannot be read."""
        files = read_staged(Path(os.fsdecode(self._locate(path))), _LOCKED_FILES_LIMIT)
        if files is None:
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), self._locate(path))
        for parent in {at for name, _, _ in files for at in shipping.list_parents(name)} - {b""}:
            yield replace(bundles.NO_TRACKED_FILES, path=shipping.join(path, parent))
        for name, mode, data in files:
            yield Entry(path=shipping.join(path, name), mode=mode, data=data, is_tracked=True)

    def _locate(self, path: bytes) -> bytes:
        return os.path.join(self._root, path) if path else self._root

    def walk(self, path: bytes, depth: int) -> Iterator[tuple[bytes, os.stat_result]]:
        status = os.lstat(self._locate(path))
        kind = stat.S_IFMT(portability.read_mode(status))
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
        is_listed = kind == stat.S_IFDIR and self._is_tracked_only
        if is_listed and not os.access(self._locate(path), os.R_OK | os.X_OK):
            self._locked.append(path)
            return
        for name in sorted(os.listdir(self._locate(path))) if kind == stat.S_IFDIR else ():
            child = shipping.join(path, name)
            is_git = self._hides_git and name.lower() == GIT.encode()
            is_wanted = child in self._tracked or not self._is_tracked_only
            if is_wanted and child not in self._excluded and not is_git:
                yield from self.walk(child, depth + 1)

    def read(self, path: bytes, status: os.stat_result) -> Entry:
        data, mode = b"", portability.read_mode(status)
        if stat.S_ISLNK(mode):
            data = os.fsencode(
                portability.to_posix_path(os.fsdecode(os.readlink(self._locate(path))))
            )
        elif stat.S_ISREG(mode):
            data = portability.read_unfollowed(self._locate(path), status.st_size)
            mode = mode if portability.HAS_UNIX_FILES else _infer_mode(self._modes.get(path), data)
        if stat.S_ISLNK(mode) and not path:
            raise Rejected("is a link that Git has checked out as a file; mount its target instead")
        uid, gid = (number if number < _ID_LIMIT else 0 for number in status[4:6])
        entry = Entry(path=path, mode=mode, data=data, uid=uid, gid=gid)
        return replace(entry, is_tracked=True) if path in self._tracked else entry
