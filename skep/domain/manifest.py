"""Reads manifests and indexes: the blobs and manifests that they refer to."""

from __future__ import annotations

import msgspec

from skep.domain.digest import Digest
from skep.domain.download_limits import (
    DESCRIPTORS_LIMIT,
    DOCUMENT_LIMIT_BYTES,
    check_count,
    check_size,
)
from skep.domain.messages.images import Layer
from skep.domain.rows.images import BLOB_LIMIT_BYTES, Blob
from skep.errors import Rejected


class _Descriptor(msgspec.Struct, frozen=True):
    digest: str
    size: int


class _Manifest(msgspec.Struct, frozen=True):
    config: _Descriptor | None = None
    layers: tuple[_Descriptor, ...] = ()
    manifests: tuple[_Descriptor, ...] = ()


class References(msgspec.Struct, frozen=True):
    """The `blobs` of a manifest: its configuration and layers; the `manifests` of an index."""

    blobs: tuple[Blob, ...]
    manifests: tuple[Blob, ...]


def references(data: bytes) -> References:
    """Read a manifest or an index. Raises Rejected."""
    check_size("the manifest", len(data), DOCUMENT_LIMIT_BYTES)
    try:
        found = msgspec.json.decode(data, type=_Manifest)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Rejected(f"this is no manifest of an image: {error}") from None
    check_count("the number of layers", len(found.layers), DESCRIPTORS_LIMIT)
    check_count("the number of manifests in the index", len(found.manifests), DESCRIPTORS_LIMIT)
    blobs = (*((found.config,) if found.config else ()), *found.layers)
    if not blobs and not found.manifests:
        raise Rejected("this manifest refers to nothing; Docker's format of 2015 isn't supported")
    for each in (*blobs, *found.manifests):
        Digest(each.digest)
        if not 0 <= each.size <= BLOB_LIMIT_BYTES:
            raise Rejected(f"the manifest lists {each.digest} with an invalid size")
    for manifest in found.manifests:
        check_size(f"manifest {manifest.digest}", manifest.size, DOCUMENT_LIMIT_BYTES)
    if found.config is not None:
        check_size("the image's configuration", found.config.size, DOCUMENT_LIMIT_BYTES)
    return References(_unique(blobs), _unique(found.manifests))


class _RootFs(msgspec.Struct, frozen=True):
    diff_ids: tuple[str, ...] = ()


class _Config(msgspec.Struct, frozen=True):
    rootfs: _RootFs = _RootFs()


def config_of(manifest: bytes) -> str:
    """The digest of a manifest's configuration; "" for an index. Raises Rejected."""
    try:
        config = msgspec.json.decode(manifest, type=_Manifest).config
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Rejected(f"this is no manifest of an image: {error}") from None
    return "" if config is None else config.digest


def layers_of(manifest: bytes, config: bytes) -> tuple[Layer, ...]:
    """An image's layers with the digests of their uncompressed content, which its configuration
    has in the same order. Raises Rejected."""
    try:
        blobs = msgspec.json.decode(manifest, type=_Manifest).layers
        diff_ids = msgspec.json.decode(config, type=_Config).rootfs.diff_ids
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Rejected(f"this is no configuration of an image: {error}") from None
    if len(blobs) != len(diff_ids):
        return ()
    return tuple(
        Layer(diff_id=diff_id, blob=Blob(digest=blob.digest, size_bytes=blob.size))
        for diff_id, blob in zip(diff_ids, blobs, strict=True)
    )


def _unique(found: tuple[_Descriptor, ...]) -> tuple[Blob, ...]:
    sizes = {each.digest: each.size for each in found}
    return tuple(Blob(digest=digest, size_bytes=size) for digest, size in sizes.items())
