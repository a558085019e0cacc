"""On-disk store for a node's images. All functions block and must be called in a thread.

    blobs/HASH            complete layers, configurations and manifests, each stored once
    parts/NAME            partial blobs: HASH[-SCOPE] for downloads, and uploads from pushes
    images/HASH           blob list of an image in the built-in registry, by manifest hash
    pulled/HASH           blob list that a registry image claims; grants no access
    pushed/STACK/HASH     marker: a push for this stack uploaded the blob
    granted/LOGIN/HASH    marker: a registry served the blob to these credentials ("" is anonymous)
    sources/SERVER/HASH   marker: this registry has the blob's content

`BlobStore` cannot read blobs directly. Callers select a scope and get a `ScopedBlobs`.

A file's modification time records its last use.

Every HASH comes from a `Digest`, so methods raise Rejected for an invalid digest.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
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

# Unreferenced data is deleted this long after its last use. Until then, an engine may pull it again
# or a client may push it again.
UNUSED_S = 3600.0
PIECE_BYTES = 1 << 20
_HASH = re.compile("[0-9a-f]{64}")


class BlobStore:
    """Content-addressed store for a node's image blobs and their metadata."""

    def __init__(self, root: Path) -> None:
        self._files = BlobFiles(root)
        self._images, self._pulled = root / "images", root / "pulled"
        self._pushed, self._granted = root / "pushed", root / "granted"
        self._sources = root / "sources"

    def prepare(self) -> None:
        """Create the directories. Raises OSError on failure."""
        markers = (self._pushed, self._granted, self._sources)
        for directory in (
            self._files.blobs,
            self._files.parts,
            self._images,
            self._pulled,
            *markers,
        ):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)

    def check_space(self, size: int) -> None:
        """Raise NoSpace if the disk cannot hold `size` more bytes."""
        self._files.check_space(size)

    # -------------------------------------------------------------------------------- scopes

    def for_stack(self, stack: str, images: Iterable[str] = ()) -> ScopedBlobs:
        """Return the blobs pushed for a stack ("" for no stack), plus the blobs of `images`.

        `images` are the digests of images in the built-in registry that the managers allow the
        pusher to use.
        """
        key = f"stack:{stack}"
        markers = (self._pushed / hash_name(key),)
        return ScopedBlobs(self._files, Scope(key, markers, markers, self._listed(images)))

    def for_image(self, digest: str) -> ScopedBlobs:
        """Return the blobs of an image in the built-in registry.

        All of them were uploaded by the stack that pushed the image. The managers decide who can
        use the image.
        """
        return ScopedBlobs(self._files, Scope("", listed=self._listed((digest,))))

    def for_login(self, server: str, login: str) -> ScopedBlobs:
        """Return the blobs that were pulled with these credentials or anonymously.

        `login` is the name of the credentials for registry `server`, or "" for anonymous pulls.
        """
        private, public = self._granted / hash_name(login), self._granted / hash_name("")
        writes = (private, self._sources / hash_name(server))
        return ScopedBlobs(self._files, Scope(f"login:{server} {login}", (private, public), writes))

    def _listed(self, images: Iterable[str]) -> frozenset[str]:
        return frozenset(blob.digest for image in images for blob in self.image(image))

    # --------------------------------------------------------------------------- registries

    def is_from(self, server: str, digest: str) -> bool:
        """Return whether a stored blob was supplied by registry `server`."""
        name = _hash(digest)
        is_supplied = (self._sources / hash_name(server) / name).exists()
        return is_supplied and (self._files.blobs / name).exists()

    def grant(self, server: str, login: str, digest: str) -> None:
        """Add a blob to the scope of `login`, after `server` has confirmed read access.

        Any registry can claim to have a blob, so this does nothing unless the blob came from
        `server`.
        """
        if self.is_from(server, digest):
            mark(self._granted / hash_name(login), digest)

    def add_pulled(self, digest: str, blobs: Iterable[Blob]) -> None:
        """Record additional blobs as belonging to a registry image."""
        previous = self.pulled(digest)
        merged = tuple({blob.digest: blob for blob in (*previous, *blobs)}.values())
        if merged != previous:
            self._write_record(self._pulled, digest, merged)

    def pulled(self, digest: str) -> tuple[Blob, ...]:
        """Return the recorded blobs of a registry image."""
        return _read_record(self._pulled, digest)

    def all_pulled(self) -> list[str]:
        """Return the digests of all registry images that may have blobs on this node."""
        return _digests(self._pulled)

    # -------------------------------------------------------------------------------- images

    def add_pushed_image(self, scope: ScopedBlobs, digest: str, blobs: tuple[Blob, ...]) -> None:
        """Persist the record of a pushed image.

        Raises Rejected unless all of its blobs are in `scope`.
        """
        for blob in scope.missing(blobs):
            raise Rejected(f"the manifest references {blob.digest}, which has not been uploaded")
        self._write_record(self._images, digest, blobs)

    def add_located_image(self, digest: str, sources: ImageSources) -> None:
        """Persist the blob list of an image that was pushed to another node."""
        self._write_record(self._images, digest, drop_invalid(digest, sources.blobs))

    def image(self, digest: str) -> tuple[Blob, ...]:
        """Return the blobs of an image, or () if the image is unknown."""
        return _read_record(self._images, digest)

    def _write_record(self, directory: Path, digest: str, blobs: tuple[Blob, ...]) -> None:
        part = self._files.new_part(digest)
        with part.open("wb") as file:
            file.write(msgspec.msgpack.encode(blobs))
            file.flush()
            os.fsync(file.fileno())
        part.replace(directory / _hash(digest))

    def clean(
        self, keep: Collection[str], unused_s: float = UNUSED_S, fetched_s: float = UNUSED_S
    ) -> int:
        """Delete unused data and return the number of bytes freed.

        Args:
            keep: Digests of the images to retain.
            unused_s: Anything used within this time is retained.
            fetched_s: Replaces `unused_s`, if shorter, for blobs that this node fetched. It does
                not apply to pushed blobs, because the push may still be in progress.
        """
        now = time.time()
        keep = list(filter(is_digest, keep))
        retained = {_hash(digest) for digest in keep}
        retained_blobs = (
            blob for image in keep for blob in (*self.image(image), *self.pulled(image))
        )
        retained |= {_hash(blob.digest) for blob in retained_blobs}
        contents = (self._files.blobs, self._files.parts)
        scopes = (*_files(self._pushed), *_files(self._granted), *_files(self._sources))
        directories = (*contents, self._images, self._pulled, *scopes)
        pushed = {file.name for scope in self._pushed.iterdir() for file in _files(scope)}
        freed = 0
        for file in (file for directory in directories for file in _files(directory)):
            name = file.name.partition("-")[0]
            is_fetched = file.parent in contents and _HASH.fullmatch(name)
            age_s = min(unused_s, fetched_s) if is_fetched and name not in pushed else unused_s
            with self._files.usage_lock, contextlib.suppress(FileNotFoundError):
                status = file.stat()
                if name not in retained and status.st_mtime < now - age_s:
                    file.unlink()
                    freed += status.st_size
        return freed


def drop_invalid(image: str, blobs: tuple[Blob, ...]) -> tuple[Blob, ...]:
    """Return the valid blobs of an image, and log a warning if any are invalid."""
    valid = tuple(blob for blob in blobs if blob.is_valid)
    if len(valid) < len(blobs):
        log.warning("image=%s ignored=%d why=invalid blobs", image, len(blobs) - len(valid))
    return valid


def _hash(digest: str) -> str:
    return Digest(digest).file_name


def _read_record(directory: Path, digest: str) -> tuple[Blob, ...]:
    try:
        data = (directory / _hash(digest)).read_bytes()
        return drop_invalid(digest, msgspec.msgpack.decode(data, type=tuple[Blob, ...]))
    except (OSError, msgspec.DecodeError):
        return ()


def _digests(directory: Path) -> list[str]:
    return list(filter(is_digest, (f"sha256:{file.name}" for file in _files(directory))))


def _files(directory: Path) -> Iterator[Path]:
    yield from list(directory.iterdir())
