"""The files of a node's images. All functions block, and are called in threads.

    blobs/HASH          layers, configurations and manifests, each complete
    parts/NAME          blobs that arrive: HASH from other nodes, and uploads of pushes
    images/HASH         the blobs of an image, by its manifest's hash
    pulled/HASH         the same of an image of a registry, as far as they are known
    pushed/SCOPE/HASH   empty: a push with this name has sent the blob
    logins/SCOPE/HASH   empty: a registry has given the image to this login

A file's time of modification is when it was last used.

Every HASH comes from a `Digest`: a method that gets an invalid digest raises Rejected.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import logging
import os
import re
import threading
import time
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

import msgspec

from skep.domain.digest import Digest, compute_digest, is_digest
from skep.domain.rows.images import Blob
from skep.errors import Rejected, Retryable

log = logging.getLogger(__name__)

# What isn't to be kept is deleted so long after its last use: an engine may pull it again, and a
# client may push it again.
UNUSED_S = 3600.0
# Managers and engines on the same disk stop working without room.
RESERVE_BYTES = 1 << 30
RESERVE_PART = 20
PIECE_BYTES = 1 << 20
_HASH = re.compile("[0-9a-f]{64}")
_PART_NAME = re.compile(r"[0-9A-Za-z][0-9A-Za-z_.-]{0,127}")


class NoRoom(Retryable):
    """The disk is full."""


class BlobStore:
    """See the module."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._blobs, self._parts = root / "blobs", root / "parts"
        self._images, self._pushed = root / "images", root / "pushed"
        self._pulled, self._logins = root / "pulled", root / "logins"
        # Two pushes may bring the same at the same time.
        self._numbers = itertools.count()
        # A blob must not be deleted between being found and being marked as used.
        self._using = threading.Lock()

    def prepare(self) -> None:
        """Make the folders. Raises OSError."""
        known = (self._images, self._pushed, self._pulled, self._logins)
        for folder in (self._blobs, self._parts, *known):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)

    # --------------------------------------------------------------------------------- blobs

    def path(self, digest: str) -> Path:
        """Where a complete blob is."""
        return self._blobs / _hash(digest)

    def size(self, digest: str) -> int | None:
        """The size of a complete blob, which counts as used; None if it isn't there."""
        with self._using, contextlib.suppress(FileNotFoundError):
            os.utime(self.path(digest))
            return self.path(digest).stat().st_size
        return None

    def read(self, digest: str) -> bytes:
        """A small blob. Raises OSError."""
        return self.path(digest).read_bytes()

    def open(self, digest: str) -> BinaryIO:
        """A complete blob. Raises OSError."""
        return self.path(digest).open("rb")

    def part(self, name: str) -> Path:
        """Where a blob arrives. Raises Rejected unless `name` is a plain file name."""
        if not _PART_NAME.fullmatch(name):
            raise Rejected(f"{name[:80]!r} is not a valid name for a partial blob")
        return self._parts / name

    def append(self, part: Path, data: bytes) -> None:
        """Add bytes to a blob that arrives. Raises NoRoom."""
        self.check_room(len(data))
        try:
            with part.open("ab") as file:
                file.write(data)
        except OSError as error:
            raise NoRoom(error.strerror) from error

    def complete(self, part: Path, digest: str) -> int:
        """Take a blob that has arrived, durably; returns its size. Raises Rejected for another
        content, which is deleted."""
        try:
            with part.open("rb") as file:
                found = hashlib.file_digest(file, "sha256").hexdigest()
                if found != _hash(digest):
                    part.unlink()
                    raise Rejected(f"a blob should be {digest}, and is sha256:{found}")
                os.fsync(file.fileno())
            size = part.stat().st_size
            part.replace(self.path(digest))
        except FileNotFoundError:
            raise Rejected(f"{digest} was never sent") from None
        return size

    def add(self, data: bytes) -> Blob:
        """Store a small blob."""
        digest = compute_digest(data)
        part = self.part(f"{_hash(digest)}.{next(self._numbers)}")
        part.unlink(missing_ok=True)  # An agent that was killed may have left it.
        self.append(part, data)
        return Blob(digest=digest, size_bytes=self.complete(part, digest))

    def check_room(self, size: int) -> None:
        """Raise NoRoom if the disk has no room for so many bytes."""
        found = os.statvfs(self._root)
        free, total = found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize
        if free - size < min(RESERVE_BYTES, total // RESERVE_PART):
            raise NoRoom(f"{free >> 20} MiB are free")

    # ------------------------------------------------------------------------------- pushes

    def mark_pushed(self, scope: str, digest: str) -> None:
        """Note that a push with this name has sent a blob."""
        _mark(self._pushed, scope, digest)

    def was_pushed(self, scope: str, digest: str) -> bool:
        """Whether one has."""
        return _is_marked(self._pushed, scope, digest)

    # --------------------------------------------------------------------------- registries

    def mark_given(self, login: str, digest: str) -> None:
        """Note that a registry has given an image to this login, "" for anyone."""
        _mark(self._logins, login, digest)

    def is_for(self, login: str, digest: str) -> bool:
        """Whether one has given it to this login, or to anyone."""
        return any(_is_marked(self._logins, each, digest) for each in (login, ""))

    def add_pulled(self, digest: str, blobs: Iterable[Blob]) -> None:
        """Note the blobs of an image of a registry, besides those that are known."""
        known = {blob.digest: blob for blob in (*self.pulled(digest), *blobs)}
        self._note(self._pulled, digest, tuple(known.values()))

    def pulled(self, digest: str) -> tuple[Blob, ...]:
        """The known blobs of an image of a registry."""
        return _noted(self._pulled, digest)

    def all_pulled(self) -> list[str]:
        """The digests of all images of registries of which something may be here."""
        return list(filter(is_digest, (f"sha256:{file.name}" for file in _files(self._pulled))))

    # -------------------------------------------------------------------------------- images

    def add_image(self, digest: str, blobs: tuple[Blob, ...]) -> None:
        """Note the blobs of an image, durably."""
        self._note(self._images, digest, blobs)

    def image(self, digest: str) -> tuple[Blob, ...]:
        """The blobs of an image; () if they aren't known."""
        return _noted(self._images, digest)

    def _note(self, folder: Path, digest: str, blobs: tuple[Blob, ...]) -> None:
        target = folder / _hash(digest)
        part = self.part(f"{target.name}.{next(self._numbers)}")
        with part.open("wb") as file:
            file.write(msgspec.msgpack.encode(blobs))
            file.flush()
            os.fsync(file.fileno())
        part.replace(target)

    def missing(self, blobs: Iterable[Blob]) -> list[Blob]:
        """Those of these blobs that aren't there as a whole."""
        return [blob for blob in blobs if self.size(blob.digest) != blob.size_bytes]

    def clean(
        self, keep: Collection[str], unused_s: float = UNUSED_S, fetched_s: float = UNUSED_S
    ) -> int:
        """Delete everything but the images with these digests and what was used within `unused_s`.
        Blobs that this node has fetched go after `fetched_s` if that is shorter, unlike those of a
        push, which may still be under way. Returns the number of bytes deleted."""
        now = time.time()
        keep = list(filter(is_digest, keep))
        wanted = {_hash(digest) for digest in keep}
        kept = (blob for each in keep for blob in (*self.image(each), *self.pulled(each)))
        wanted |= {_hash(blob.digest) for blob in kept}
        scopes = (*self._pushed.iterdir(), *self._logins.iterdir())
        folders = (self._blobs, self._parts, self._images, self._pulled, *scopes)
        pushed = {file.name for scope in self._pushed.iterdir() for file in _files(scope)}
        freed = 0
        for file in (file for folder in folders for file in _files(folder)):
            is_fetched = file.parent in (self._blobs, self._parts) and _HASH.fullmatch(file.name)
            age_s = min(unused_s, fetched_s) if is_fetched and file.name not in pushed else unused_s
            with self._using, contextlib.suppress(FileNotFoundError):
                found = file.stat()
                if file.name not in wanted and found.st_mtime < now - age_s:
                    file.unlink()
                    freed += found.st_size
        return freed


def drop_invalid(image: str, blobs: tuple[Blob, ...]) -> tuple[Blob, ...]:
    """Return the valid blobs of an image, and log if there are others."""
    valid = tuple(blob for blob in blobs if blob.is_valid)
    if len(valid) < len(blobs):
        log.warning("image=%s ignored=%d why=invalid blobs", image, len(blobs) - len(valid))
    return valid


def _hash(digest: str) -> str:
    return Digest(digest).file_name


def _noted(folder: Path, digest: str) -> tuple[Blob, ...]:
    try:
        data = (folder / _hash(digest)).read_bytes()
        return drop_invalid(digest, msgspec.msgpack.decode(data, type=tuple[Blob, ...]))
    except (OSError, msgspec.DecodeError):
        return ()


def _mark(folder: Path, scope: str, digest: str) -> None:
    marker = folder / _scope(scope) / _hash(digest)
    marker.parent.mkdir(exist_ok=True)
    marker.touch()


def _is_marked(folder: Path, scope: str, digest: str) -> bool:
    return (folder / _scope(scope) / _hash(digest)).exists()


def _scope(name: str) -> str:
    return hashlib.sha256(name.encode()).hexdigest()[:32]


def _files(folder: Path) -> Iterator[Path]:
    yield from list(folder.iterdir())
