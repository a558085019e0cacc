"""The files that a writable project mount ships, and the manifests that describe them.

A mount's `content` is a bundle of the whole mount, which seeds a new volume. The files that Git
tracks come from `tracked_content`, or else from that bundle. A spec thus has all that a rollback
needs. In a spec from 0.4.0, more bundles can follow, as layers: of each, only the untracked files
at or below its *scope* count.

Paths are relative to the mount, and b"" is the mount itself.
"""

from __future__ import annotations

import hashlib
import itertools
import posixpath
import stat
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec

from skep.domain import bundles
from skep.domain.base import replace
from skep.domain.bundles import ENTRIES_LIMIT, Entry
from skep.domain.rows.shipments import ALL_FILES, Shipment
from skep.domain.spec.storage import FileReference, LocalPath, Mount, MountKind, ProjectMount
from skep.errors import Rejected

MANIFEST_LIMIT_BYTES = 1024**2
"""Maximum size of a manifest. With `ENTRIES_LIMIT` files, it is typically a quarter of that."""

CHOICES_LIMIT = 32
"""Maximum number of paths in the `FileChoices` of a request."""

CHOICE_LENGTH_LIMIT = 255

LAYERED_PARTS_LIMIT = 3 * bundles.PARTS_LIMIT
"""Maximum number of secrets in all layers of a mount."""

_DIGEST_BYTES = 16
_EXPANDED_LIMIT_BYTES = ENTRIES_LIMIT * 512

Content = tuple[FileReference, ...]


class ShippedFile(NamedTuple):
    """A version of a regular file or symbolic link. Directories exist only to hold them."""

    digest: bytes
    is_executable: bool = False
    is_tracked: bool = False
    is_adopted: bool = False
    """In a record, whether the application wrote the file, and an untracked copy of it was shipped.
    It remains the application's data.
    """


Manifest = Mapping[bytes, ShippedFile]


def hash_file(data: bytes, *, is_link: bool) -> bytes:
    """Return the `ShippedFile.digest` of a file's content or a link's target."""
    digest = hashlib.sha256(b"link " if is_link else b"file ")
    digest.update(data)
    return digest.digest()[:_DIGEST_BYTES]


def build_manifest(entries: Iterable[Entry]) -> dict[bytes, ShippedFile]:
    """Return the files among these entries, by path."""
    return {
        entry.path: ShippedFile(
            hash_file(entry.data, is_link=stat.S_ISLNK(entry.mode)),
            stat.S_ISREG(entry.mode) and bool(entry.mode & 0o111),
            entry.is_tracked,
        )
        for entry in entries
        if not stat.S_ISDIR(entry.mode)
    }


def pack_manifest(manifest: Manifest) -> bytes:
    """Return a manifest in the form in which it is sent."""
    return zlib.compress(msgspec.msgpack.encode(manifest))


def unpack_manifest(data: bytes) -> dict[bytes, ShippedFile]:
    """Return an untrusted manifest. Raises Rejected if it is corrupt, or a path is not relative."""
    try:
        encoded = zlib.decompressobj().decompress(data, _EXPANDED_LIMIT_BYTES) if data else b"\x80"
        manifest = msgspec.msgpack.decode(encoded, type=dict[bytes, ShippedFile])
    except (zlib.error, msgspec.DecodeError) as error:
        raise Rejected("the list of files is corrupt") from error
    if len(manifest) > 2 * ENTRIES_LIMIT or not all(map(is_relative, manifest)):
        raise Rejected("the list of files is corrupt")
    return manifest


def mark_absent(data: bytes, paths: Sequence[bytes]) -> bytes:
    """Add the paths that are not checked out to a packed manifest, as files without a digest."""
    # A sparse checkout can omit any number of files.
    marks = dict.fromkeys(paths if len(paths) <= ENTRIES_LIMIT else (b"",), ShippedFile(b""))
    return pack_manifest(marks | unpack_manifest(data))


def split_absent(manifest: Manifest) -> tuple[dict[bytes, ShippedFile], frozenset[bytes]]:
    """Return the files of a manifest, and the paths that `mark_absent` has added."""
    files = {path: file for path, file in manifest.items() if file.digest}
    return files, frozenset(manifest.keys() - files.keys())


def describe(path: str, entries: Sequence[Entry]) -> LocalPath:
    """Return the description, bundle and manifest of a project path with these entries."""
    local = bundles.describe(path, entries)
    return (
        local if local.problem else replace(local, manifest=pack_manifest(build_manifest(entries)))
    )


def is_relative(path: bytes) -> bool:
    """Return whether a path is b"" or a normalized path that stays below its directory."""
    return not path or (b"\0" not in path and not {b"", b".", b".."} & set(path.split(b"/")))


def covers(ancestor: bytes, path: bytes) -> bool:
    """Return whether a path is equal to or below another."""
    return not ancestor or path == ancestor or path.startswith(ancestor + b"/")


def join(ancestor: bytes, path: bytes) -> bytes:
    """Return a path below another. Either may be empty."""
    return ancestor + b"/" + path if ancestor and path else ancestor or path


def is_shipped(mount: Mount) -> bool:
    """Return whether a mount is a project path in a volume."""
    return mount.project is not None and mount.kind is MountKind.VOLUME


def compute_version(project: ProjectMount) -> str:
    """Return what identifies the files of a mount, once its secrets have their IDs."""
    files = (project.content, project.tracked_content, project.rewrites, project.is_unseeded)
    return hashlib.sha256(msgspec.msgpack.encode(files)).hexdigest()[:12]


def find_shipment(shipments: Iterable[Shipment], mount: Mount) -> Shipment | None:
    """Return the shipment for a mount's path, if it is of the mount's version."""
    for shipment in shipments if mount.kind is MountKind.VOLUME else ():
        if mount.project and (shipment.volume, shipment.subpath) == (mount.source, mount.subpath):
            return shipment if shipment.version == compute_version(mount.project) else None
    return None


def list_layers(content: Content) -> Iterator[tuple[str, Content]]:
    """Yield the scope and the secrets of each layer of a mount's content, oldest first."""
    for scope, parts in itertools.groupby(content, key=lambda part: part.target):
        yield scope, tuple(parts)


def knows_files(project: ProjectMount) -> bool:
    """Return whether a mount says which files its volume should have, even if those are none."""
    return bool(project.content or project.tracked_content or project.is_unseeded)


def merge_layers(
    project: ProjectMount, unpack: Callable[[Content], Sequence[Entry]]
) -> list[Entry]:
    """Return all entries of a mount, with each directory before its children."""
    entries: dict[bytes, Entry] = {}
    tracked = unpack(project.tracked_content) if project.tracked_content else ()
    for name, parts in list_layers(project.content):
        scope, layer = name.encode(), unpack(parts)
        if not (scope or project.tracked_content):
            tracked = [entry for entry in layer if entry.is_tracked]
        entries = {path: entry for path, entry in entries.items() if not covers(scope, path)}
        entries |= {e.path: e for e in layer if covers(scope, e.path) and not e.is_tracked}
    entries |= {entry.path: entry for entry in tracked}
    # Layers may disagree on whether a path is a file. A file that has children is the outdated one,
    # unless Git tracks it.
    files = {e.path for e in tracked if not stat.S_ISDIR(e.mode)}
    paths = [path for path in entries if files.isdisjoint(list_parents(path))]
    parents = {parent for path in paths for parent in list_parents(path)}
    kept = (entries[path] for path in sorted(paths, key=lambda path: path.split(b"/")))
    return [entry for entry in kept if stat.S_ISDIR(entry.mode) or entry.path not in parents]


def list_parents(path: bytes) -> Iterator[bytes]:
    """Yield the ancestors of a path, from the nearest to b""."""
    while path:
        yield (path := posixpath.dirname(path))


def select_files(entries: Iterable[Entry], shipment: Shipment) -> dict[bytes, ShippedFile]:
    """Return the files that a shipment may write.

    A deploy omits the seed, which may have a file that Git has tracked and deleted since.
    """
    names = ALL_FILES if shipment.is_rollback else (*shipment.scopes, *shipment.copied_paths)
    paths = [name.encode() for name in names]
    return build_manifest(
        entry
        for entry in entries
        if entry.is_tracked or any(covers(at, entry.path) for at in paths)
    )
