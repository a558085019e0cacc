"""Builds images without a registry or engine, as registry blobs or a `docker load` archive."""

from __future__ import annotations

import functools
import gzip
import hashlib
import io
import json
import random
import tarfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

BUSYBOX = Path("/usr/bin/busybox")
# Large enough to be transferred in several chunks.
BASE_BYTES = 1_200_000
MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"
MANIFEST_LIST = "application/vnd.docker.distribution.manifest.list.v2+json"
_CONFIG = "application/vnd.docker.container.image.v1+json"
_LAYER = "application/vnd.docker.image.rootfs.diff.tar.gzip"
_TOOLS = (
    *("sh", "sleep", "cat", "echo", "true", "false", "seq", "env", "ls", "id", "head", "dd"),
    *("date", "grep", "hostname", "mkdir", "nc", "nslookup", "sed", "wget"),
)


def digest_of(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


@dataclass(frozen=True)
class Image:
    """An image: its blobs by digest, its manifest, and its uncompressed layers."""

    blobs: dict[str, bytes]
    manifest: bytes
    config: bytes
    layers: tuple[bytes, ...]

    @property
    def digest(self) -> str:
        return digest_of(self.manifest)

    @property
    def id(self) -> str:
        """The image ID that an engine reports."""
        return digest_of(self.config)


def archive_of(images: Mapping[str, Image]) -> bytes:
    """Return a `docker load` archive of the images, keyed by name. Shared layers appear once."""
    files: dict[str, bytes] = {}
    manifest = []
    for name, image in images.items():
        layers = {f"{digest_of(layer)[7:]}.tar": layer for layer in image.layers}
        config = f"{image.id[7:]}.json"
        files |= {config: image.config, **layers}
        manifest.append({"Config": config, "RepoTags": [name], "Layers": list(layers)})
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for path, content in files.items():
            _add(tar, path, content)
        _add(tar, "manifest.json", json.dumps(manifest).encode())
    return out.getvalue()


def make_image(*files: dict[str, bytes], architecture: str = "amd64", **config: Any) -> Image:
    """Return an image with a busybox base layer and one layer for each mapping in `files`.

    Each mapping is from path to content. `config` is the container configuration, such as Cmd,
    Healthcheck and ExposedPorts.
    """
    return image_of((_tools(), *map(layer_of, files)), architecture, **{"Cmd": ["sh"], **config})


def make_data_image(*files: dict[str, bytes]) -> Image:
    """Return an image like `make_image` that needs no BusyBox, and therefore cannot be run."""
    base = {"base": random.Random(0).randbytes(BASE_BYTES)}
    return image_of(tuple(map(layer_of, (base, *files))))


def image_of(layers: tuple[bytes, ...], architecture: str = "amd64", **config: Any) -> Image:
    """Return an image with the given layers, which are tar archives."""
    compressed = [_compress(layer) for layer in layers]
    body = {
        "architecture": architecture,
        "os": "linux",
        "config": config,
        "rootfs": {"type": "layers", "diff_ids": [digest_of(layer) for layer in layers]},
        "history": [{"created": "2026-01-01T00:00:00Z"} for _ in layers],
        "created": "2026-01-01T00:00:00Z",
    }
    encoded = json.dumps(body).encode()
    manifest = {
        "schemaVersion": 2,
        "mediaType": MANIFEST,
        "config": _descriptor(_CONFIG, encoded),
        "layers": [_descriptor(_LAYER, blob) for blob in compressed],
    }
    blobs = {digest_of(blob): blob for blob in (encoded, *compressed)}
    return Image(blobs, json.dumps(manifest).encode(), encoded, layers)


def list_of(image: Image, architecture: str) -> bytes:
    """Return a manifest list that contains the image for a single architecture."""
    entry = {
        "mediaType": MANIFEST,
        "size": len(image.manifest),
        "digest": image.digest,
        "platform": {"architecture": architecture, "os": "linux"},
    }
    body = {"schemaVersion": 2, "mediaType": MANIFEST_LIST, "manifests": [entry]}
    return json.dumps(body).encode()


def _descriptor(media_type: str, data: bytes) -> dict[str, object]:
    return {"mediaType": media_type, "size": len(data), "digest": digest_of(data)}


# Cached because images share their large base layers.
@functools.lru_cache(maxsize=8)
def _compress(layer: bytes) -> bytes:
    return gzip.compress(layer, compresslevel=1, mtime=0)


@functools.cache
def _tools() -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for directory in ("bin", "tmp", "dev", "proc", "sys", "etc"):
            info = tarfile.TarInfo(directory)
            info.type, info.mode = tarfile.DIRTYPE, 0o1777 if directory == "tmp" else 0o755
            tar.addfile(info)
        _add(tar, "bin/busybox", BUSYBOX.read_bytes(), 0o755)
        for name in _TOOLS:
            info = tarfile.TarInfo(f"bin/{name}")
            info.type, info.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(info)
    return out.getvalue()


def layer_of(files: dict[str, bytes]) -> bytes:
    """Return a layer with these executable files, keyed by path."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for path, content in files.items():
            _add(tar, path, content, mode=0o755)
    return out.getvalue()


def _add(tar: tarfile.TarFile, name: str, content: bytes, mode: int = 0o644) -> None:
    info = tarfile.TarInfo(name)
    info.size, info.mode = len(content), mode
    tar.addfile(info, io.BytesIO(content))
