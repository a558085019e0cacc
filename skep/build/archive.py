"""Reads the output of `docker save`: an image's configuration and those layers that are wanted.

Engines write it in two forms. Older ones have a folder for each layer, with a name that says
nothing of its content; newer ones name files by their digests. Both have `manifest.json`, often as
the last file, so layers are kept on disk until it is clear which they are.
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
_PIECE_BYTES = 1 << 20
# Larger files are on disk while they wait.
_MEMORY_BYTES = 1 << 20


class BrokenArchive(Exception):
    """The archive isn't a whole image."""


class SavedImage(NamedTuple):
    """An image's configuration as it stands, the digests of its uncompressed layers in order, and
    the content of those that were wanted."""

    config: bytes
    layers: tuple[str, ...]
    files: Mapping[str, IO[bytes]]


def read(stream: IO[bytes], unwanted: Collection[str]) -> SavedImage:
    """Read an archive. Layers are `unwanted` by the digest of their content, compressed or not.
    The caller closes the others. Raises BrokenArchive."""
    files: dict[str, IO[bytes]] = {}
    found: SavedImage | None = None
    try:
        links = _unpack(stream, unwanted, files)
        found = _image(files, links, unwanted)
    except tarfile.TarError as error:
        raise BrokenArchive(f"the engine's archive of the image ends early: {error}") from None
    finally:
        wanted = () if found is None else found.files.values()
        for file in files.values():
            if file not in wanted:
                file.close()
    return found


def _unpack(
    stream: IO[bytes], unwanted: Collection[str], files: dict[str, IO[bytes]]
) -> dict[str, str]:
    """Put the archive's files into `files`; returns its links."""
    links: dict[str, str] = {}
    with tarfile.open(fileobj=stream, mode="r|") as tar:
        for member in tar:
            if member.issym():
                # A layer that an image has twice.
                folder = posixpath.dirname(member.name)
                links[member.name] = posixpath.normpath(f"{folder}/{member.linkname}")
            elif member.isreg() and _named(member.name) not in unwanted:
                content = tar.extractfile(member)
                assert content is not None
                digest, file = _kept(content)
                if digest in unwanted:
                    file.close()
                else:
                    files[member.name] = file
    return links


def manifest(config: Blob, layers: Sequence[Blob]) -> bytes:
    """The manifest of an image, byte by byte as Docker writes it: the same image has the same
    digest, whichever way it comes."""
    parts = [
        {"mediaType": kind, "size": blob.size_bytes, "digest": blob.digest}
        for kind, blob in ((CONFIG_TYPE, config), *((LAYER_TYPE, layer) for layer in layers))
    ]
    about = {"schemaVersion": 2, "mediaType": MANIFEST_TYPE}
    return json.dumps({**about, "config": parts[0], "layers": parts[1:]}, indent=3).encode()


def _named(path: str) -> str:
    """The digest in a file's name; "" if it has none."""
    return f"sha256:{path.removeprefix(_BLOBS)}" if path.startswith(_BLOBS) else ""


def _kept(content: IO[bytes]) -> tuple[str, IO[bytes]]:
    file = tempfile.SpooledTemporaryFile(_MEMORY_BYTES)  # noqa: SIM115 - the caller closes it
    found = hashlib.sha256()
    while data := content.read(_PIECE_BYTES):
        found.update(data)
        file.write(data)
    file.seek(0)
    return f"sha256:{found.hexdigest()}", file


def _image(
    files: Mapping[str, IO[bytes]], links: Mapping[str, str], unwanted: Collection[str]
) -> SavedImage:
    def file(path: str) -> IO[bytes]:
        found = files.get(links.get(path, path))
        if found is None:
            raise BrokenArchive(f"the engine's archive of the image lacks {path}; build it again")
        return found

    (entry, *_) = json.loads(file(INDEX).read())
    config = file(entry["Config"]).read()
    layers = tuple(json.loads(config)["rootfs"]["diff_ids"])
    wanted = {
        digest: path
        for digest, path in zip(layers, entry["Layers"], strict=True)
        if digest not in unwanted
    }
    return SavedImage(config, layers, {digest: file(path) for digest, path in wanted.items()})
