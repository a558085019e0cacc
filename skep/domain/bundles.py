"""Bundles: the format in which a file or directory of a project travels to the nodes.

A bundle is a digest of the content and its expanded size, followed by a compressed list of entries.
It is stored in secrets, so users cannot see the digest. The header lets managers find and measure
content without unpacking it, but it is only the uploader's claim until `unpack` has verified it.
Unlike tar, the format cannot express hard links, devices or absolute paths.
"""

from __future__ import annotations

import hashlib
import posixpath
import stat
import zlib
from collections.abc import Sequence

import msgspec

from skep.domain.base import Struct, replace
from skep.domain.node_limits import file_cost_bytes
from skep.domain.spec.storage import SECRET_LIMIT_BYTES, LocalPath, LocalPathState, TrackedFiles
from skep.domain.sqlite import is_wal_database
from skep.errors import Rejected

BUNDLE_LIMIT_BYTES = 8 * 1024**2
"""Maximum size of a bundle. Every manager holds it in memory, once for each retained revision."""

CONTENT_LIMIT_BYTES = 32 * 1024**2
"""Maximum size of a bundle's files. Each task holds a read-only copy in its node's memory."""

ENTRIES_LIMIT = 10_000
DEPTH_LIMIT = 64
PARTS_LIMIT = -(-BUNDLE_LIMIT_BYTES // SECRET_LIMIT_BYTES)
DIGEST_BYTES = 32

_SIZE_BYTES = 4
_HEADER_BYTES = DIGEST_BYTES + _SIZE_BYTES
_ENCODED_LIMIT_BYTES = CONTENT_LIMIT_BYTES + ENTRIES_LIMIT * 512
_ID_LIMIT = 2**31
# The MessagePack marker of an array that may have more than 65,535 items.
_ARRAY_32 = b"\xdd"
_REMEDY = (
    "mount only the files that are needed, build them into the image, or use a named volume and "
    "fill it with 'skep cp' or 'skep volume import'"
)


class Entry(Struct, frozen=True, kw_only=True):
    """A directory, regular file or symbolic link in a bundle."""

    path: bytes
    """The path relative to the bundle's root, or b"" for the root, which comes first."""
    mode: int
    """The type and permissions, as in stat(2)."""
    data: bytes = b""
    """The content of a file, or the target of a link."""
    uid: int = 0
    gid: int = 0
    is_tracked: bool = False
    """Whether Git tracks the file, or a file below the directory."""

    @property
    def is_private(self) -> bool:
        """Whether this is a file that only its owner or group can read, and not an executable."""
        return stat.S_ISREG(self.mode) and not self.mode & (stat.S_IROTH | 0o111)


NO_TRACKED_FILES = Entry(path=b"", mode=stat.S_IFDIR | 0o755, is_tracked=True)
"""The tracked part of a path in which Git tracks nothing."""


def compute_digest(entries: Sequence[Entry]) -> bytes:
    """Return the digest of a bundle's content.

    Like Git, it covers only the executable bit of files, because owners and the other permissions
    differ between checkouts.
    """
    digest = hashlib.sha256()
    for entry in entries:
        is_executable = stat.S_ISREG(entry.mode) and bool(entry.mode & 0o111)
        header = f"{stat.S_IFMT(entry.mode)} {is_executable} {len(entry.path)} {len(entry.data)} "
        digest.update(header.encode() + entry.path + entry.data)
    return digest.digest()


EMPTY_DIGEST = compute_digest([Entry(path=b"", mode=stat.S_IFDIR)])
"""The digest of an empty directory."""


def compute_seed_digest(entries: Sequence[Entry]) -> bytes:
    """Return the digest of the attributes of entries that only a volume preserves."""
    attributes = [(entry.mode, entry.uid, entry.gid, entry.is_tracked) for entry in entries]
    return hashlib.sha256(msgspec.msgpack.encode(attributes)).digest()


def compute_private_digest(entries: Sequence[Entry]) -> bytes:
    """Return the digest of the owners and permissions of private files, or b"" if there are none.

    A read-only copy preserves these, and no others.
    """
    private = [(e.path, e.mode, e.uid, e.gid) for e in entries if e.is_private]
    return hashlib.sha256(msgspec.msgpack.encode(private)).digest() if private else b""


def compute_tracked_digest(entries: Sequence[Entry]) -> bytes:
    """Return the digest of the entries that Git tracks."""
    tracked = [entry for entry in entries if entry.is_tracked]
    return compute_digest(tracked) if tracked else EMPTY_DIGEST


def pack(entries: Sequence[Entry]) -> bytes:
    """Return the bundle of these entries. Each directory must precede its children."""
    size = measure_expanded_bytes(entries).to_bytes(_SIZE_BYTES)
    return compute_digest(entries) + size + zlib.compress(msgspec.msgpack.encode(entries))


def measure_expanded_bytes(entries: Sequence[Entry]) -> int:
    """Return the space that these entries take on a node, in whole pages and with their inodes."""
    return sum(len(entry.path) + file_cost_bytes(len(entry.data)) for entry in entries)


def read_expanded_bytes(bundle: bytes) -> int:
    """Return the expanded size that a bundle, or its first part, declares."""
    # Missing bytes could follow in the next part, so they count as their largest value.
    return int.from_bytes(bundle[DIGEST_BYTES:_HEADER_BYTES].ljust(_SIZE_BYTES, b"\xff"))


def check_limits(count: int, size_bytes: int, depth: int = 0) -> None:
    """Raise Rejected if content has too many entries, or is too large or too deeply nested."""
    if count > ENTRIES_LIMIT:
        raise Rejected(f"is too large to ship: it has more than {ENTRIES_LIMIT} files; {_REMEDY}")
    if size_bytes > CONTENT_LIMIT_BYTES:
        limit = CONTENT_LIMIT_BYTES >> 20
        raise Rejected(f"is too large to ship: it exceeds the limit of {limit} MiB; {_REMEDY}")
    if depth > DEPTH_LIMIT:
        raise Rejected(f"is nested more than {DEPTH_LIMIT} directories deep; {_REMEDY}")


def describe(path: str, entries: Sequence[Entry]) -> LocalPath:
    """Return the description and bundle of a project path with these entries."""
    is_file = stat.S_ISREG(entries[0].mode)
    state = LocalPathState.CONTENT if is_file or len(entries) > 1 else LocalPathState.EMPTY
    bundle = pack(entries)
    local = LocalPath(path=path, state=state, is_file=is_file, digest=bundle[:DIGEST_BYTES])
    local = replace(
        local,
        seed_digest=compute_seed_digest(entries),
        private_digest=compute_private_digest(entries),
        is_wal_database=is_wal_database(entries[0].data),
    )
    try:
        check_limits(len(entries), sum(len(entry.data) for entry in entries))
    except Rejected as error:
        return replace(local, problem=str(error))
    if len(bundle) > BUNDLE_LIMIT_BYTES:
        problem = (
            f"is too large to ship: it is {len(bundle) / 1024**2:.1f} MiB compressed, but the "
            f"limit is {BUNDLE_LIMIT_BYTES >> 20} MiB; {_REMEDY}"
        )
        return replace(local, problem=problem)
    return replace(local, bundle=bundle, expanded_bytes=read_expanded_bytes(bundle))


def as_tracked(part: LocalPath) -> TrackedFiles:
    """Convert the description of the files that Git tracks in a path."""
    return TrackedFiles(
        digest=part.digest,
        expanded_bytes=part.expanded_bytes,
        problem=part.problem,
        bundle=part.bundle,
    )


def split(bundle: bytes) -> list[bytes]:
    """Split a bundle into parts that fit in a secret."""
    starts = range(0, len(bundle), SECRET_LIMIT_BYTES)
    return [bundle[start : start + SECRET_LIMIT_BYTES] for start in starts]


def unpack(bundle: bytes) -> list[Entry]:
    """Return the entries of an untrusted bundle.

    Paths are unique, and each parent is an earlier directory entry. Creating the entries in order
    therefore never follows a link or leaves the root.

    Raises:
        Rejected: The bundle is corrupt, exceeds a limit, or does not match its header.
    """
    declared = read_expanded_bytes(bundle)
    # An encoded entry is smaller than an expanded entry. To zlib, a limit of 0 means no limit.
    limit = min(declared + 1, _ENCODED_LIMIT_BYTES)
    stream = zlib.decompressobj()
    try:
        encoded = stream.decompress(bundle[_HEADER_BYTES:], limit)
        # Decoding millions of entries just to count them would stall the agent.
        is_long = encoded.startswith(_ARRAY_32)
        entries = [] if is_long else msgspec.msgpack.decode(encoded, type=list[Entry])
    except (zlib.error, msgspec.DecodeError, RecursionError):
        entries = []
    is_bounded = 0 < len(entries) <= ENTRIES_LIMIT and measure_expanded_bytes(entries) == declared
    is_valid = is_bounded and stream.eof and not stream.unused_data and _is_tree(entries)
    if not is_valid or compute_digest(entries) != bundle[:DIGEST_BYTES]:
        raise Rejected("the uploaded content is corrupt; deploy the stack again")
    return entries


def _is_tree(entries: Sequence[Entry]) -> bool:
    root, *children = entries
    if root.path or not all(map(_is_valid, entries)) or stat.S_ISLNK(root.mode):
        return False
    modes = {b"": root.mode}
    for entry in children:
        names = entry.path.split(b"/")
        if entry.path in modes or len(names) > DEPTH_LIMIT or {b"", b".", b".."} & set(names):
            return False
        if not stat.S_ISDIR(modes.get(posixpath.dirname(entry.path), 0)):
            return False
        modes[entry.path] = entry.mode
    return True


def _is_valid(entry: Entry) -> bool:
    if not (0 <= entry.uid < _ID_LIMIT and 0 <= entry.gid < _ID_LIMIT) or b"\0" in entry.path:
        return False
    kind = entry.mode & ~0o7777
    if kind == stat.S_IFLNK:
        return bool(entry.data) and b"\0" not in entry.data
    return kind in (stat.S_IFDIR, stat.S_IFREG)
