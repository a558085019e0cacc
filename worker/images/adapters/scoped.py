"""Access to the blobs of one access scope. All methods block and must be called in a thread.

A digest is not a secret: anyone can put it in a manifest. A blob is therefore readable only in a
scope that has uploaded or downloaded its content. In any other scope, it behaves exactly as if it
were not stored.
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

# Reserve free space, because managers and engines on the same disk stop working if it fills up.
RESERVE_BYTES = 1 << 30
RESERVE_PART = 20
_PART_NAME = re.compile(r"[0-9A-Za-z][0-9A-Za-z_.-]{0,127}")


class NoSpace(Retryable):
    """The disk is full."""


class BlobFiles:
    """The files that all scopes of one `BlobStore` share."""

    def __init__(self, root: Path) -> None:
        self.root, self.blobs, self.parts = root, root / "blobs", root / "parts"
        # Prevents a blob from being deleted after it is found but before it is marked as used.
        self.usage_lock = threading.Lock()
        # Two pushes may upload the same blob concurrently.
        self._numbers = itertools.count()

    def new_part(self, digest: str) -> Path:
        """Return an unused path for a temporary file that is written in one step."""
        part = self.parts / f"{Digest(digest).file_name}.{next(self._numbers)}"
        part.unlink(missing_ok=True)  # A killed agent may have left it behind.
        return part

    def check_space(self, size: int) -> None:
        """Raise NoSpace if the disk cannot hold `size` more bytes."""
        disk = os.statvfs(self.root)
        free, total = disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize
        if free - size < min(RESERVE_BYTES, total // RESERVE_PART):
            raise NoSpace(f"only {free >> 20} MiB free")


@dataclass(frozen=True)
class Scope:
    """An access scope, which controls read access to existing and newly stored blobs."""

    key: str
    """Isolates partial blobs, so that one scope cannot complete another scope's download."""
    reads: tuple[Path, ...] = ()
    """Directories with a marker for each readable blob."""
    writes: tuple[Path, ...] = ()
    """Directories that get a marker when a blob's content has been verified."""
    listed: frozenset[str] = frozenset()
    """Digests of additional readable blobs, from images in the built-in registry."""


class ScopedBlobs:
    """The blobs of one access scope, as returned by `BlobStore`.

    Methods raise Rejected for an invalid digest.
    """

    def __init__(self, files: BlobFiles, scope: Scope) -> None:
        self._files = files
        self._scope = scope

    def size(self, digest: str) -> int | None:
        """Return a blob's size in bytes and mark it as used.

        Returns None if the blob is not in this scope.
        """
        with self._files.usage_lock, contextlib.suppress(FileNotFoundError):
            path = self._find(digest)
            os.utime(path)
            return path.stat().st_size
        return None

    def missing(self, blobs: Iterable[Blob]) -> list[Blob]:
        """Return the blobs that are missing or incomplete in this scope."""
        return [blob for blob in blobs if self.size(blob.digest) != blob.size_bytes]

    def verify(self, digest: str) -> bool:
        """Return whether a blob is in this scope and matches its digest. Delete it if corrupt."""
        try:
            with self._find(digest).open("rb") as file:
                actual = hashlib.file_digest(file, "sha256").hexdigest()
        except FileNotFoundError:
            return False
        if actual != Digest(digest).file_name:
            self._find(digest).unlink(missing_ok=True)
        return actual == Digest(digest).file_name

    def read(self, digest: str) -> bytes:
        """Return the content of a manifest or configuration blob.

        Raises:
            FileNotFoundError: The blob is not in this scope.
            LimitExceeded: The blob is too large.
        """
        path = self._find(digest)
        check_size(f"manifest or configuration {digest}", path.stat().st_size, DOCUMENT_LIMIT_BYTES)
        return path.read_bytes()

    def open(self, digest: str) -> BinaryIO:
        """Open a blob. Raises FileNotFoundError if it is not in this scope."""
        return self._find(digest).open("rb")

    def part(self, name: str) -> Path:
        """Return the path for a partial blob.

        Raises Rejected unless `name` is a plain file name.
        """
        if not _PART_NAME.fullmatch(name):
            raise Rejected(f"{name[:80]!r} is not a valid name for a partial blob")
        return self._files.parts / f"{name}{self._part_suffix}"

    def check_space(self, size: int) -> None:
        """Raise NoSpace if the disk cannot hold `size` more bytes."""
        self._files.check_space(size)

    def append(self, part: Path, data: bytes) -> None:
        """Append data to a partial blob. Raises NoSpace if the disk is full."""
        self._files.check_space(len(data))
        try:
            with part.open("ab") as file:
                file.write(data)
        except OSError as error:
            raise NoSpace(error.strerror) from error

    def complete(self, part: Path, digest: str) -> int:
        """Verify and persist a fully received blob, add it to this scope, and return its size.

        Raises:
            Rejected: The partial blob is missing, or does not match the digest and has been
                deleted.
        """
        name = Digest(digest).file_name
        try:
            with part.open("rb") as file:
                actual = hashlib.file_digest(file, "sha256").hexdigest()
                if actual != name:
                    part.unlink()
                    raise Rejected(f"blob digest mismatch: expected {digest}, got sha256:{actual}")
                os.fsync(file.fileno())
            size = part.stat().st_size
            for directory in self._scope.writes:
                mark(directory, digest)
            part.replace(self._files.blobs / name)
        except FileNotFoundError:
            raise Rejected(f"blob {digest} was never uploaded") from None
        return size

    def add(self, data: bytes) -> Blob:
        """Store a small blob in this scope. Raises NoSpace if the disk is full."""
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
        raise FileNotFoundError(f"blob {digest} not found on this node")


def mark(directory: Path, digest: str) -> None:
    """Create the marker file that grants a scope access to a blob."""
    directory.mkdir(exist_ok=True)
    (directory / Digest(digest).file_name).touch()


def hash_name(name: str) -> str:
    """Return a file name derived from a stack, credential or registry name."""
    return hashlib.sha256(name.encode()).hexdigest()[:32]


def _touch(marker: Path) -> bool:
    try:
        os.utime(marker)
    except FileNotFoundError:
        return False
    return True
