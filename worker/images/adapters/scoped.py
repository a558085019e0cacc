"""Access to blobs within one scope. All methods block, and are called in threads.

A digest is not a secret: anyone can write it into a manifest. So a blob is readable only in a scope
that has supplied its content. In any other scope it behaves exactly like a blob that is not stored.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import os
import re
import threading
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import BinaryIO

from skep.domain.digest import Digest, compute_digest
from skep.domain.download_limits import DOCUMENT_LIMIT_BYTES, check_size
from skep.domain.rows.images import Blob
from skep.errors import Rejected, Retryable

# Managers and engines on the same disk stop working without room.
RESERVE_BYTES = 1 << 30
RESERVE_PART = 20
_PART_NAME = re.compile(r"[0-9A-Za-z][0-9A-Za-z_.-]{0,127}")


class NoRoom(Retryable):
    """The disk is full."""


class BlobFiles:
    """The files that all scopes of one `BlobStore` share."""

    def __init__(self, root: Path) -> None:
        self.root, self.blobs, self.parts = root, root / "blobs", root / "parts"
        # A blob must not be deleted between being found and being marked as used.
        self.using = threading.Lock()
        # Two pushes may bring the same at the same time.
        self._numbers = itertools.count()

    def new_part(self, digest: str) -> Path:
        """Return an unused path for a file that is written at once."""
        part = self.parts / f"{Digest(digest).file_name}.{next(self._numbers)}"
        part.unlink(missing_ok=True)  # An agent that was killed may have left it.
        return part

    def check_room(self, size: int) -> None:
        """Raise NoRoom if the disk has no room for `size` bytes."""
        disk = os.statvfs(self.root)
        free, total = disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize
        if free - size < min(RESERVE_BYTES, total // RESERVE_PART):
            raise NoRoom(f"{free >> 20} MiB are free")


@dataclass(frozen=True)
class Scope:
    """The blobs that a `ScopedBlobs` may read, and who gets credit for those that it stores."""

    key: str
    """Separates partial blobs, so that no scope can complete what another one has started."""
    reads: tuple[Path, ...] = ()
    """Directories with a marker for each readable blob."""
    writes: tuple[Path, ...] = ()
    """Directories that get a marker when a blob's content has been verified."""
    listed: frozenset[str] = frozenset()
    """The digests of further readable blobs, from images of the cluster."""


class ScopedBlobs:
    """The blobs of one scope, as returned by `BlobStore`. Methods raise Rejected for an invalid
    digest."""

    def __init__(self, files: BlobFiles, scope: Scope) -> None:
        self._files = files
        self._scope = scope

    def size(self, digest: str) -> int | None:
        """Return a blob's size in bytes and mark it as used; None if it is not in this scope."""
        with self._files.using, contextlib.suppress(FileNotFoundError):
            path = self._find(digest)
            os.utime(path)
            return path.stat().st_size
        return None

    def missing(self, blobs: Iterable[Blob]) -> list[Blob]:
        """Return the blobs that are not complete in this scope."""
        return [blob for blob in blobs if self.size(blob.digest) != blob.size_bytes]

    def read(self, digest: str) -> bytes:
        """Return a manifest or a configuration. Raises FileNotFoundError if it is not in this
        scope, and LimitExceeded for a larger blob."""
        path = self._find(digest)
        check_size(f"manifest or configuration {digest}", path.stat().st_size, DOCUMENT_LIMIT_BYTES)
        return path.read_bytes()

    def open(self, digest: str) -> BinaryIO:
        """Open a blob. Raises FileNotFoundError if it is not in this scope."""
        return self._find(digest).open("rb")

    def part(self, name: str) -> Path:
        """Return the path at which a blob arrives. Raises Rejected unless `name` is a plain file
        name."""
        if not _PART_NAME.fullmatch(name):
            raise Rejected(f"{name[:80]!r} is not a valid name for a partial blob")
        return self._files.parts / f"{name}{self._part_suffix}"

    def check_room(self, size: int) -> None:
        """Raise NoRoom if the disk has no room for `size` bytes."""
        self._files.check_room(size)

    def append(self, part: Path, data: bytes) -> None:
        """Add bytes to a blob that arrives. Raises NoRoom."""
        self._files.check_room(len(data))
        try:
            with part.open("ab") as file:
                file.write(data)
        except OSError as error:
            raise NoRoom(error.strerror) from error

    def complete(self, part: Path, digest: str) -> int:
        """Store a blob that has arrived, durably, and add it to this scope. Returns its size.

        Raises:
            Rejected: The part is missing, or has other content and is deleted.
        """
        name = Digest(digest).file_name
        try:
            with part.open("rb") as file:
                actual = hashlib.file_digest(file, "sha256").hexdigest()
                if actual != name:
                    part.unlink()
                    raise Rejected(f"a blob should be {digest}, and is sha256:{actual}")
                os.fsync(file.fileno())
            size = part.stat().st_size
            for directory in self._scope.writes:
                mark(directory, digest)
            part.replace(self._files.blobs / name)
        except FileNotFoundError:
            raise Rejected(f"{digest} was never sent") from None
        return size

    def add(self, data: bytes) -> Blob:
        """Store a small blob in this scope. Raises NoRoom."""
        digest = compute_digest(data)
        part = self._files.new_part(digest)
        self.append(part, data)
        return Blob(digest=digest, size_bytes=self.complete(part, digest))

    @cached_property
    def _part_suffix(self) -> str:
        return f"-{hash_name(self._scope.key)}" if self._scope.key else ""

    def _find(self, digest: str) -> Path:
        name = Digest(digest).file_name
        if digest in self._scope.listed or any(
            _touch(directory / name) for directory in self._scope.reads
        ):
            return self._files.blobs / name
        raise FileNotFoundError(f"{digest} isn't on this node")


def mark(directory: Path, digest: str) -> None:
    """Create the marker of a blob in a scope's directory."""
    directory.mkdir(exist_ok=True)
    (directory / Digest(digest).file_name).touch()


def hash_name(name: str) -> str:
    """Return a file name for the name of a stack, a login or a registry."""
    return hashlib.sha256(name.encode()).hexdigest()[:32]


def _touch(marker: Path) -> bool:
    try:
        os.utime(marker)
    except FileNotFoundError:
        return False
    return True
