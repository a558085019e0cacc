"""The files of a node's images. All functions block, and are called in threads.

    blobs/HASH            layers, configurations and manifests, each complete and stored once
    parts/NAME            blobs that arrive: HASH[-SCOPE] from elsewhere, and uploads of pushes
    images/HASH           the blobs of an image of the cluster, by its manifest's hash
    pulled/HASH           the blobs that an image of a registry claims to have; grants nothing
    pushed/STACK/HASH     empty: a push for this stack has sent the blob
    granted/LOGIN/HASH    empty: a registry has given the blob to this login, "" for anyone
    sources/SERVER/HASH   empty: this registry has the blob's content

`BlobStore` has no method that reads a blob. Callers name a scope and get a `ScopedBlobs`.

A file's time of modification is when it was last used.

Every HASH comes from a `Digest`: a method that gets an invalid digest raises Rejected.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import shutil
import time
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

import msgspec

from skep.domain.digest import Digest, is_digest
from skep.domain.messages.images import ImageSources
from skep.domain.rows.images import Blob
from skep.errors import Rejected
from skep.worker.images.adapters.scoped import BlobFiles, Scope, ScopedBlobs, hash_name, mark

log = logging.getLogger(__name__)

# What isn't to be kept is deleted so long after its last use: an engine may pull it again, and a
# client may push it again.
UNUSED_S = 3600.0
PIECE_BYTES = 1 << 20
_HASH = re.compile("[0-9a-f]{64}")


class BlobStore:
    """See the module."""

    def __init__(self, root: Path) -> None:
        self._files = BlobFiles(root)
        self._images, self._pulled = root / "images", root / "pulled"
        self._pushed, self._granted = root / "pushed", root / "granted"
        self._sources = root / "sources"

    def prepare(self) -> None:
        """Create the directories, and give the blobs of release 0.2.0 their scopes. Raises
        OSError."""
        markers = (self._pushed, self._granted, self._sources)
        for folder in (self._files.blobs, self._files.parts, self._images, self._pulled, *markers):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._migrate_logins(self._files.root / "logins")

    def _migrate_logins(self, logins: Path) -> None:
        """Release 0.2.0 marked whole images, in logins/LOGIN/HASH. Its `images/` need no change."""
        if not logins.exists():
            return
        for login in _files(logins):
            granted = self._granted / login.name
            granted.mkdir(exist_ok=True)
            for image in _digests(login):
                for blob in self.pulled(image):
                    # A manifest must not reserve a blob that another scope supplies later.
                    if (self._files.blobs / _hash(blob.digest)).exists():
                        mark(granted, blob.digest)
            _sync(granted)
        _sync(self._granted)
        shutil.rmtree(logins)

    def check_room(self, size: int) -> None:
        """Raise NoRoom if the disk has no room for so many bytes."""
        self._files.check_room(size)

    # -------------------------------------------------------------------------------- scopes

    def for_stack(self, stack: str, images: Iterable[str] = ()) -> ScopedBlobs:
        """Return the blobs that were pushed for a stack ("" for none), and the blobs of `images`:
        the digests of the cluster's images that the managers allow the pusher to use."""
        key = f"stack:{stack}"
        markers = (self._pushed / hash_name(key),)
        return ScopedBlobs(self._files, Scope(key, markers, markers, self._listed(images)))

    def for_image(self, digest: str) -> ScopedBlobs:
        """Return the blobs of one of the cluster's images. Its stack supplied them all when it
        pushed the image, and the managers decide who may use it."""
        return ScopedBlobs(self._files, Scope("", listed=self._listed((digest,))))

    def for_login(self, server: str, login: str) -> ScopedBlobs:
        """Return the blobs that registries have given to this login or to anyone. `login` is the
        name of the credentials for the registry `server`, or "" for anonymous pulls."""
        own, public = self._granted / hash_name(login), self._granted / hash_name("")
        writes = (own, self._sources / hash_name(server))
        return ScopedBlobs(self._files, Scope(f"login:{server} {login}", (own, public), writes))

    def _listed(self, images: Iterable[str]) -> frozenset[str]:
        return frozenset(blob.digest for image in images for blob in self.image(image))

    # --------------------------------------------------------------------------- registries

    def is_from(self, server: str, digest: str) -> bool:
        """Whether this registry has supplied a blob that is still stored."""
        name = _hash(digest)
        is_supplied = (self._sources / hash_name(server) / name).exists()
        return is_supplied and (self._files.blobs / name).exists()

    def grant(self, server: str, login: str, digest: str) -> None:
        """Add a blob to a login's scope, after `server` has confirmed that the login may read it.

        Any registry can claim to have a blob, so this does nothing unless it `is_from` there.
        """
        if self.is_from(server, digest):
            mark(self._granted / hash_name(login), digest)

    def add_pulled(self, digest: str, blobs: Iterable[Blob]) -> None:
        """Note the blobs of an image of a registry, besides those that are known."""
        before = self.pulled(digest)
        after = tuple({blob.digest: blob for blob in (*before, *blobs)}.values())
        if after != before:
            self._note(self._pulled, digest, after)

    def pulled(self, digest: str) -> tuple[Blob, ...]:
        """The known blobs of an image of a registry."""
        return _noted(self._pulled, digest)

    def all_pulled(self) -> list[str]:
        """The digests of all images of registries of which something may be here."""
        return _digests(self._pulled)

    # -------------------------------------------------------------------------------- images

    def add_pushed_image(self, scope: ScopedBlobs, digest: str, blobs: tuple[Blob, ...]) -> None:
        """Record a pushed image, durably. Raises Rejected unless all its blobs are in `scope`."""
        for blob in scope.missing(blobs):
            raise Rejected(f"the manifest refers to {blob.digest}, which hasn't been sent")
        self._note(self._images, digest, blobs)

    def add_located_image(self, digest: str, sources: ImageSources) -> None:
        """Record an image that was pushed to another node, as the managers describe it, durably."""
        self._note(self._images, digest, drop_invalid(digest, sources.blobs))

    def image(self, digest: str) -> tuple[Blob, ...]:
        """The blobs of an image; () if they aren't known."""
        return _noted(self._images, digest)

    def _note(self, folder: Path, digest: str, blobs: tuple[Blob, ...]) -> None:
        part = self._files.new_part(digest)
        with part.open("wb") as file:
            file.write(msgspec.msgpack.encode(blobs))
            file.flush()
            os.fsync(file.fileno())
        part.replace(folder / _hash(digest))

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
        contents = (self._files.blobs, self._files.parts)
        scopes = (*_files(self._pushed), *_files(self._granted), *_files(self._sources))
        folders = (*contents, self._images, self._pulled, *scopes)
        pushed = {file.name for scope in self._pushed.iterdir() for file in _files(scope)}
        freed = 0
        for file in (file for folder in folders for file in _files(folder)):
            name = file.name.partition("-")[0]
            is_fetched = file.parent in contents and _HASH.fullmatch(name)
            age_s = min(unused_s, fetched_s) if is_fetched and name not in pushed else unused_s
            with self._files.using, contextlib.suppress(FileNotFoundError):
                found = file.stat()
                if name not in wanted and found.st_mtime < now - age_s:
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


def _digests(folder: Path) -> list[str]:
    return list(filter(is_digest, (f"sha256:{file.name}" for file in _files(folder))))


def _sync(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _files(folder: Path) -> Iterator[Path]:
    yield from list(folder.iterdir())
