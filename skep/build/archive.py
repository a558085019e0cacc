"""Read an image's configuration and selected layers from the output of `docker save`.

Engines write one of two layouts. Older engines use a directory per layer, with a name unrelated to
its content, and newer ones name files by digest. Both include `manifest.json`, often as the last
file, so layers are spooled to disk until they can be identified.
"""

from __future__ import annotations

import hashlib
import json
import posixpath
import tarfile
import tempfile
from collections.abc import Collection, Mapping, Sequence
from typing import IO, NamedTuple

from skep.domain.rows.images import Blob

INDEX = "manifest.json"
CONFIG_TYPE = "application/vnd.docker.container.image.v1+json"
LAYER_TYPE = "application/vnd.docker.image.rootfs.diff.tar.gzip"
MANIFEST_TYPE = "application/vnd.docker.distribution.manifest.v2+json"
_BLOBS = "blobs/sha256/"
_CHUNK_BYTES = 1 << 20
# Larger files are spooled to disk.
_MEMORY_BYTES = 1 << 20


class IncompleteArchiveError(Exception):
    """The archive does not contain a complete image."""


class SavedImage(NamedTuple):
    """An image read from a `docker save` archive."""

    config: bytes
    """The image configuration, unmodified."""
    layers: tuple[str, ...]
    """Digests of the uncompressed layers, in order."""
    files: Mapping[str, IO[bytes]]
    """Contents of the layers that were not skipped, by digest."""


def read(stream: IO[bytes], skip: Collection[str]) -> SavedImage:
    """Read an image from an archive.

    Args:
        stream: Output of `docker save`.
        skip: Digests of the layers to skip, either compressed or uncompressed.

    Returns:
        The image. The caller must close its layer files.

    Raises:
        IncompleteArchiveError: The archive is truncated or is missing a file.
    """
    files: dict[str, IO[bytes]] = {}
    image: SavedImage | None = None
    try:
        links = _unpack(stream, skip, files)
        image = _parse_image(files, links, skip)
    except tarfile.TarError as error:
        raise IncompleteArchiveError(
            f"the image archive from the engine is truncated: {error}"
        ) from None
    finally:
        returned_files = () if image is None else image.files.values()
        for file in files.values():
            if file not in returned_files:
                file.close()
    return image


def _unpack(
    stream: IO[bytes], skip: Collection[str], files: dict[str, IO[bytes]]
) -> dict[str, str]:
    """Extract the archive's files into `files` and return its symbolic links."""
    links: dict[str, str] = {}
    with tarfile.open(fileobj=stream, mode="r|") as tar:
        for member in tar:
            if member.issym():
                # The same layer appears twice in the image.
                directory = posixpath.dirname(member.name)
                links[member.name] = posixpath.normpath(f"{directory}/{member.linkname}")
            elif member.isreg() and _digest_from_path(member.name) not in skip:
                content = tar.extractfile(member)
                assert content is not None
                digest, file = _spool(content)
                if digest in skip:
                    file.close()
                else:
                    files[member.name] = file
    return links


def build_manifest(config: Blob, layers: Sequence[Blob]) -> bytes:
    """Return an image manifest that is byte-identical to Docker's.

    This gives an image the same digest regardless of how it is pushed.
    """
    descriptors = [
        {"mediaType": media_type, "size": blob.size_bytes, "digest": blob.digest}
        for media_type, blob in ((CONFIG_TYPE, config), *((LAYER_TYPE, layer) for layer in layers))
    ]
    header = {"schemaVersion": 2, "mediaType": MANIFEST_TYPE}
    return json.dumps(
        {**header, "config": descriptors[0], "layers": descriptors[1:]}, indent=3
    ).encode()


def _digest_from_path(path: str) -> str:
    """Extract the digest from a file name, or return "" if there is none."""
    return f"sha256:{path.removeprefix(_BLOBS)}" if path.startswith(_BLOBS) else ""


def _spool(content: IO[bytes]) -> tuple[str, IO[bytes]]:
    file = tempfile.SpooledTemporaryFile(_MEMORY_BYTES)  # noqa: SIM115 - the caller closes it
    hasher = hashlib.sha256()
    while data := content.read(_CHUNK_BYTES):
        hasher.update(data)
        file.write(data)
    file.seek(0)
    return f"sha256:{hasher.hexdigest()}", file


def _parse_image(
    files: Mapping[str, IO[bytes]], links: Mapping[str, str], skip: Collection[str]
) -> SavedImage:
    def get_file(path: str) -> IO[bytes]:
        found = files.get(links.get(path, path))
        if found is None:
            raise IncompleteArchiveError(
                f"the image archive from the engine is missing {path}; rebuild the image"
            )
        return found

    (entry, *_) = json.loads(get_file(INDEX).read())
    config = get_file(entry["Config"]).read()
    layers = tuple(json.loads(config)["rootfs"]["diff_ids"])
    layer_paths = {
        digest: path
        for digest, path in zip(layers, entry["Layers"], strict=True)
        if digest not in skip
    }
    return SavedImage(
        config, layers, {digest: get_file(path) for digest, path in layer_paths.items()}
    )
