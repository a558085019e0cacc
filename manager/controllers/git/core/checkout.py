"""Reads the files of a commit as a fresh clone would have them, without writing them to a disk.

Where a clone has something other than the stored content, reading is rejected: submodules, Git
LFS, and files that attributes convert (see gitattributes(5)).
"""

from __future__ import annotations

import errno
import io
import posixpath
import stat
from collections.abc import Iterator, Mapping

from dulwich import attrs

from skep.domain import bundles, shipping
from skep.domain.base import replace
from skep.domain.bundles import Entry
from skep.domain.spec.storage import LocalPath, LocalPathState
from skep.errors import Rejected
from skep.manager.controllers.git.core.tree import Objects, TreeEntry
from skep.stackfile.mounts import ScanRequest

MOUNT_POINT = "/.skep-git"
"""The start of every absolute path that a stack file derives from a relative one."""
ROOT = f"{MOUNT_POINT}/repository"
"""The directory in which the commit appears to be checked out."""

_SUBMODULE = 0o160000
_LFS_POINTER = b"version https://git-lfs.github.com/spec/"
# Linux has the same limit.
_LINKS_LIMIT = 40
_PATH_LENGTH_LIMIT = 200
_MACRO = b"[attr]"

_Attributes = Mapping[bytes, attrs.AttributeValue]
_Rules = list[tuple[attrs.Pattern, _Attributes]]


class Checkout:
    """The files of one commit.

    Attributes:
        problems: Why paths could not be read as in a clone. They are also collected here because
            the parser ignores errors for optional files.
    """

    def __init__(self, objects: Objects, root: bytes) -> None:
        self.problems: dict[str, None] = {}
        self._objects = objects
        self._root = TreeEntry(stat.S_IFDIR, root)
        self._rules: dict[bytes, _Rules] = {}
        self._macros: dict[bytes, _Attributes] = {b"binary": {b"text": False}}

    def read(self, path: str) -> bytes:
        """Return the content of a file, as `ReadOptions.open` does. Raises OSError."""
        try:
            name, entry = self._resolve(path)
            if entry is None:
                raise FileNotFoundError(errno.ENOENT, "not in the commit", path)
            if stat.S_ISDIR(entry.mode):
                raise IsADirectoryError(errno.EISDIR, "is a directory", path)
            return self._read_file(name, entry)
        except Rejected as error:
            self.problems[str(error)] = None
            raise PermissionError(errno.EACCES, str(error), path) from None

    def is_file(self, path: str) -> bool:
        """Return whether a path is a regular file, or a link to one."""
        return stat.S_ISREG(self._find_mode(path))

    def is_executable(self, path: str) -> bool:
        """Return whether a path is an executable file."""
        return bool(self._find_mode(path) & 0o111)

    def scan(self, request: ScanRequest) -> LocalPath:
        """Inspect and pack a mounted path, as `ReadOptions.scan` does."""
        try:
            name, entry = self._resolve(request.source)
            excluded = {shipping.join(name, _encode(path)) for path in request.excluded}
            entries = [] if entry is None else self._pack(name, entry, excluded)
        except Rejected as error:
            self.problems[str(error)] = None
            return LocalPath(path=request.path, state=LocalPathState.UNKNOWN)
        return _describe(request.path, entries)

    def _find_mode(self, path: str) -> int:
        try:
            _, entry = self._resolve(path)
        except Rejected as error:
            self.problems[str(error)] = None
            return 0
        return 0 if entry is None else entry.mode

    def _resolve(self, path: str) -> tuple[bytes, TreeEntry | None]:
        """Follow the links in an absolute path. Return its name in the commit, and its entry."""
        shown = _show(_encode(posixpath.relpath(path, ROOT) if MOUNT_POINT in path else path))
        outside = Rejected(
            f"{shown} is outside the repository, or a link that leads out of it; commit the file"
        )
        if not f"{path}/".startswith(f"{ROOT}/"):
            raise outside
        pending, links = _encode(path[len(ROOT) :]).split(b"/")[::-1], 0
        trail = [(b"", self._root)]
        while pending:
            part, (name, parent) = pending.pop(), trail[-1]
            if part in (b"", b"."):
                continue
            entry = self._list(parent).get(part)
            if part == b".." and len(trail) > 1:
                trail.pop()
            elif part == b"..":
                raise outside
            elif entry is None:
                return name, None
            elif stat.S_ISLNK(entry.mode):
                target, links = self._objects.read_blob(entry.object_id), links + 1
                if target.startswith(b"/") or links > _LINKS_LIMIT:
                    raise outside
                pending += target.split(b"/")[::-1]
            else:
                _check_entry(shipping.join(name, part), entry)
                trail.append((shipping.join(name, part), entry))
        return trail[-1]

    def _list(self, entry: TreeEntry) -> Mapping[bytes, TreeEntry]:
        return self._objects.list_tree(entry.object_id) if stat.S_ISDIR(entry.mode) else {}

    def _pack(self, root: bytes, top: TreeEntry, excluded: set[bytes]) -> list[Entry]:
        entries, size_bytes = list[Entry](), 0
        for name, entry in self._walk(root, top, excluded):
            path, data = name[len(root) :].lstrip(b"/"), b""
            if stat.S_ISDIR(entry.mode):
                mode = stat.S_IFDIR | 0o755
            elif stat.S_ISLNK(entry.mode):
                mode, data = stat.S_IFLNK | 0o777, self._objects.read_blob(entry.object_id)
            else:
                mode = stat.S_IFREG | (0o755 if entry.mode & stat.S_IXUSR else 0o644)
                data = self._read_file(name, entry)
            entries.append(Entry(path=path, mode=mode, data=data, is_tracked=True))
            size_bytes += len(data)
            try:
                bundles.check_limits(len(entries), size_bytes, path.count(b"/") + 1)
            except Rejected as error:
                raise Rejected(f"{_show(root or b'.')} {error}") from None
        return entries

    def _walk(
        self, name: bytes, entry: TreeEntry, excluded: set[bytes]
    ) -> Iterator[tuple[bytes, TreeEntry]]:
        _check_entry(name, entry)
        yield name, entry
        for part, child in sorted(self._list(entry).items()):
            path = shipping.join(name, part)
            if b"/" in part or part.lower() in (b"", b".", b"..", b".git"):
                raise Rejected(f"{_show(path)} is a name that Git does not check out; remove it")
            if path not in excluded:
                yield from self._walk(path, child, excluded)

    def _read_file(self, name: bytes, entry: TreeEntry) -> bytes:
        data = self._objects.read_blob(entry.object_id)
        if data.startswith(_LFS_POINTER):
            raise Rejected(
                f"{_show(name)} is stored in Git LFS, which managers do not read; commit the file "
                "itself, or put it in an image"
            )
        rules = [rule for at in _list_directories(name) for rule in self._read_rules(at)]
        if conversion := _find_conversion(attrs.match_path(rules, name), data):
            raise Rejected(
                f"{_show(name)} has the Git attribute {conversion}, which changes it in a clone "
                "but not on managers; remove the attribute from .gitattributes"
            )
        return data

    def _read_rules(self, directory: bytes) -> _Rules:
        """Return the rules in a directory's `.gitattributes`. The root must be read first."""
        if directory not in self._rules:
            parent = self._root
            for part in filter(None, directory.split(b"/")):
                parent = self._list(parent)[part]
            entry = self._list(parent).get(b".gitattributes")
            text = b""
            if entry is not None and stat.S_ISREG(entry.mode):
                text = self._objects.read_blob(entry.object_id).removeprefix(b"\xef\xbb\xbf")
            lines = list(attrs.parse_git_attributes(io.BytesIO(text)))
            if not directory:
                macros = ((name, values) for name, values in lines if name.startswith(_MACRO))
                self._macros |= {name.removeprefix(_MACRO): values for name, values in macros}
            self._rules[directory] = attrs.compile_gitattributes_patterns(
                (
                    (_unquote(pattern), dict(self._expand(values)))
                    for pattern, values in lines
                    if not pattern.startswith(_MACRO)
                ),
                base=directory,
            )
        return self._rules[directory]

    def _expand(
        self, values: _Attributes, seen: frozenset[bytes] = frozenset()
    ) -> Iterator[tuple[bytes, attrs.AttributeValue]]:
        for name, value in values.items():
            yield name, value
            if value is True and name not in seen:
                yield from self._expand(self._macros.get(name, {}), seen | {name})


def _unquote(pattern: bytes) -> bytes:
    """Remove a pattern's quotes. dulwich ends it at a space, so the rest must match anything."""
    if not pattern.startswith(b'"'):
        return pattern
    return pattern[1:-1] if pattern.endswith(b'"') else pattern[1:] + b" *"


def _list_directories(name: bytes) -> list[bytes]:
    return list(shipping.list_parents(name))[::-1]


def _check_entry(name: bytes, entry: TreeEntry) -> None:
    if stat.S_IFMT(entry.mode) == _SUBMODULE:
        raise Rejected(
            f"{_show(name)} is a submodule, which managers do not fetch; commit its files, or put "
            "them in an image"
        )


def _find_conversion(attributes: _Attributes, data: bytes) -> str:
    """Return the attribute that makes a file in a clone differ from `data`, or ""."""
    # Without a pointer, LFS leaves a file as it is.
    if isinstance(name := attributes.get(b"filter"), bytes) and name != b"lfs":
        return f"filter={_show(name)}"
    if attributes.get(b"ident") is True and b"$Id" in data:
        return "ident"
    encoding = attributes.get(b"working-tree-encoding")
    if isinstance(encoding, bytes) and encoding.lower() not in (b"", b"utf-8", b"utf8"):
        return "working-tree-encoding"
    text = attributes.get(b"text")
    is_binary = text is False or (text == b"auto" and b"\0" in data)
    has_line_feed = not is_binary and data.count(b"\n") > data.count(b"\r\n")
    return "eol=crlf" if attributes.get(b"eol") == b"crlf" and has_line_feed else ""


def _describe(path: str, entries: list[Entry]) -> LocalPath:
    if entries:
        local = part = shipping.describe(path, entries)
    else:
        local = LocalPath(path=path, state=LocalPathState.MISSING)
        part = bundles.describe(path, [bundles.NO_TRACKED_FILES])
    return replace(local, tracked=bundles.as_tracked(part))


def _show(name: bytes) -> str:
    return name[:_PATH_LENGTH_LIMIT].decode(errors="replace")


def _encode(path: str) -> bytes:
    return path.encode(errors="surrogateescape")
