"""Parsing of image manifests and indexes."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

import msgspec

from skep.domain.base import Pairs, pairs
from skep.domain.digest import Digest, compute_digest, is_digest
from skep.domain.download_limits import (
    DESCRIPTORS_LIMIT,
    DOCUMENT_LIMIT_BYTES,
    check_count,
    check_size,
)
from skep.domain.messages.images import Layer
from skep.domain.options.constraints import FALLBACK_ARCHITECTURES, normalize_architecture
from skep.domain.rows.images import BLOB_LIMIT_BYTES, Blob
from skep.domain.spec.service import architectures_of
from skep.errors import Rejected

# The architectures of manifests that an engine may fetch on any node, such as attestations.
_NEUTRAL = ("", "unknown")
_ARCHITECTURE = re.compile("[a-z0-9_]{1,32}")
_PLATFORM = re.compile("([a-z0-9_]{1,32}(/[a-z0-9_.]{1,16})?)?")
_ARCHITECTURES_LIMIT = 32


class ImagePlatform(msgspec.Struct, frozen=True):
    """The platform fields of an index entry or of an image configuration."""

    architecture: str = ""
    os: str = ""
    variant: str = ""


class _Descriptor(msgspec.Struct, frozen=True):
    digest: str
    size: int
    platform: ImagePlatform | None = None


class _Manifest(msgspec.Struct, frozen=True):
    config: _Descriptor | None = None
    layers: tuple[_Descriptor, ...] = ()
    manifests: tuple[_Descriptor, ...] = ()


class _Index(msgspec.Struct, frozen=True):
    manifests: tuple[_Descriptor, ...] = ()


class References(msgspec.Struct, frozen=True):
    """The references in a manifest or an index.

    A manifest has `blobs` (its configuration and layers), and an index has `manifests`.
    """

    blobs: tuple[Blob, ...]
    manifests: tuple[Blob, ...]


def parse_references(data: bytes, architectures: Collection[str] | None = None) -> References:
    """Parse a manifest or an index. Raise Rejected if it is invalid or exceeds a limit.

    With `architectures`, list only the manifests that Linux nodes of those architectures need.
    """
    check_size("the manifest", len(data), DOCUMENT_LIMIT_BYTES)
    try:
        parsed = msgspec.json.decode(data, type=_Manifest)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Rejected(f"invalid image manifest: {error}") from None
    check_count("the number of layers", len(parsed.layers), DESCRIPTORS_LIMIT)
    check_count("the number of manifests in the index", len(parsed.manifests), DESCRIPTORS_LIMIT)
    blobs = (*((parsed.config,) if parsed.config else ()), *parsed.layers)
    if not blobs and not parsed.manifests:
        raise Rejected(
            "manifest has no layers or manifests; Docker's schema 1 format is not supported"
        )
    for descriptor in (*blobs, *parsed.manifests):
        Digest(descriptor.digest)
        if not 0 <= descriptor.size <= BLOB_LIMIT_BYTES:
            raise Rejected(f"the manifest lists {descriptor.digest} with an invalid size")
    for manifest in parsed.manifests:
        check_size(f"manifest {manifest.digest}", manifest.size, DOCUMENT_LIMIT_BYTES)
    if parsed.config is not None:
        check_size("the image's configuration", parsed.config.size, DOCUMENT_LIMIT_BYTES)
    needed = parsed.manifests if architectures is None else _select(parsed.manifests, architectures)
    return References(_unique(blobs), _unique(needed))


def _select(
    manifests: tuple[_Descriptor, ...], architectures: Collection[str]
) -> tuple[_Descriptor, ...]:
    platforms = [(manifest, manifest.platform or ImagePlatform()) for manifest in manifests]
    usable = [(m, p.architecture) for m, p in platforms if p.os in ("linux", *_NEUTRAL)]
    offered = {architecture for _, architecture in usable}
    needed = {
        name if name in offered else FALLBACK_ARCHITECTURES.get(name) for name in architectures
    }
    return tuple(manifest for manifest, name in usable if name in needed or name in _NEUTRAL)


def parse_architectures(document: bytes) -> tuple[str, ...]:
    """Return the Linux architectures of an index or of an image configuration, or () if unknown."""
    return architectures_of(parse_platforms(document))


def parse_platforms(document: bytes, manifest_digest: str = "") -> Pairs:
    """Return an image's `RunSpec.image_platforms`, or () if they are unknown.

    Args:
        document: An index, or the configuration of an image that has no index.
        manifest_digest: For a configuration, the digest of its manifest.
    """
    try:
        entries = msgspec.json.decode(document, type=_Index).manifests
        if entries:
            return linux_platforms((e.platform or ImagePlatform(), e.digest) for e in entries)
        platform = msgspec.json.decode(document, type=ImagePlatform)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return ()
    return linux_platforms([(platform, manifest_digest)])


def linux_platforms(manifests: Iterable[tuple[ImagePlatform, str]]) -> Pairs:
    """Return the name and digest of each Linux platform, without attestations."""
    digests: dict[str, str] = {}
    for platform, digest in manifests:
        if platform.os in ("linux", "") and platform.architecture != "unknown":
            parts = normalize_architecture(platform.architecture), platform.variant.lower()
            name = "/".join(parts) if all(parts) else parts[0]
            if digests.get(name, digest) != digest:
                # Engines differ in which one they choose, for example by compression.
                digest = compute_digest(f"{digests[name]} {digest}".encode())
            digests[name] = digest
    return valid_platforms(pairs(digests))


def valid_platforms(platforms: Pairs) -> Pairs:
    """Return untrusted platforms in canonical order, or () if any is invalid."""
    is_valid = len(platforms) <= _ARCHITECTURES_LIMIT and all(
        _PLATFORM.fullmatch(name) and (not digest or is_digest(digest))
        for name, digest in platforms
    )
    return pairs(platforms) if is_valid else ()


def valid_architectures(names: Iterable[str]) -> tuple[str, ...]:
    """Return untrusted architecture names in canonical form, or () if any is invalid."""
    unique = sorted(set(map(normalize_architecture, names)))
    is_valid = len(unique) <= _ARCHITECTURES_LIMIT and all(map(_ARCHITECTURE.fullmatch, unique))
    return tuple(unique) if is_valid else ()


class _RootFs(msgspec.Struct, frozen=True):
    diff_ids: tuple[str, ...] = ()


class _Config(msgspec.Struct, frozen=True):
    rootfs: _RootFs = _RootFs()


def config_of(manifest: bytes) -> str:
    """Return the digest of a manifest's configuration, or "" for an index.

    Raises:
        Rejected: The manifest cannot be parsed.
    """
    try:
        config = msgspec.json.decode(manifest, type=_Manifest).config
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Rejected(f"invalid image manifest: {error}") from None
    return "" if config is None else config.digest


def layers_of(manifest: bytes, config: bytes) -> tuple[Layer, ...]:
    """Return an image's layers, each paired with its diff ID from the image configuration.

    Raises:
        Rejected: The manifest or the configuration cannot be parsed.
    """
    try:
        blobs = msgspec.json.decode(manifest, type=_Manifest).layers
        diff_ids = msgspec.json.decode(config, type=_Config).rootfs.diff_ids
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Rejected(f"invalid image configuration: {error}") from None
    if len(blobs) != len(diff_ids):
        return ()
    return tuple(
        Layer(diff_id=diff_id, blob=Blob(digest=blob.digest, size_bytes=blob.size))
        for diff_id, blob in zip(diff_ids, blobs, strict=True)
    )


def _unique(descriptors: tuple[_Descriptor, ...]) -> tuple[Blob, ...]:
    sizes = {descriptor.digest: descriptor.size for descriptor in descriptors}
    return tuple(Blob(digest=digest, size_bytes=size) for digest, size in sizes.items())
