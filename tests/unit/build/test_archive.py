"""Tests for reading `docker save` archives in the legacy and OCI formats."""

from __future__ import annotations

import io
import json
from collections.abc import Mapping

import pytest

from skep.build import archive
from skep.build.archive import IncompleteArchiveError, SavedImage
from skep.domain.rows.images import Blob
from tests.support.images import digest_of
from tests.unit.build.archives import make_archive, make_manifest

BASE, CHANGE = b"base" * 1000, b"change"


CONFIG = json.dumps({"rootfs": {"diff_ids": [digest_of(BASE), digest_of(CHANGE)]}}).encode()


def read_layers(image: SavedImage) -> dict[str, bytes]:
    layers = {}
    for key, file in image.files.items():
        with file:
            layers[key] = file.read()
    return layers


OLDER = {
    "1f/VERSION": b"1.0",
    "1f/layer.tar": BASE,
    "2e/layer.tar": CHANGE,
    "3d.json": CONFIG,
    "manifest.json": make_manifest("3d.json", "1f/layer.tar", "2e/layer.tar"),
}
_PATHS = [f"blobs/sha256/{digest_of(data)[7:]}" for data in (BASE, CHANGE, CONFIG)]
NEWER = {
    **dict(zip(_PATHS, (BASE, CHANGE, CONFIG), strict=True)),
    "index.json": b"{}",
    "manifest.json": make_manifest(_PATHS[2], _PATHS[0], _PATHS[1]),
}


@pytest.mark.parametrize("files", [OLDER, NEWER], ids=["older", "newer"])
def test_read_skips_layers_the_cluster_has(files: Mapping[str, bytes]) -> None:
    image = archive.read(make_archive(files), {digest_of(BASE)})
    assert image.config == CONFIG
    assert image.layers == (digest_of(BASE), digest_of(CHANGE))
    assert read_layers(image) == {digest_of(CHANGE): CHANGE}


def test_duplicate_layer_is_read_through_its_symlink() -> None:
    files = {name: data for name, data in OLDER.items() if name != "2e/layer.tar"}
    config = json.dumps({"rootfs": {"diff_ids": [digest_of(BASE)] * 2}}).encode()
    files["3d.json"] = config
    image = archive.read(make_archive(files, {"2e/layer.tar": "../1f/layer.tar"}), ())
    assert image.layers == (digest_of(BASE),) * 2
    assert read_layers(image) == {digest_of(BASE): BASE}


def test_archive_with_missing_layer_is_rejected() -> None:
    # Some engines write such an archive and still report success.
    files = {name: data for name, data in NEWER.items() if data != CHANGE}
    with pytest.raises(IncompleteArchiveError, match="is missing blobs/sha256/"):
        archive.read(make_archive(files), {digest_of(BASE)})
    with pytest.raises(IncompleteArchiveError):
        archive.read(io.BytesIO(b""), ())


def test_manifest_matches_docker_byte_for_byte() -> None:
    config, layer = (Blob(digest=f"sha256:{digit * 64}", size_bytes=7) for digit in "12")
    assert archive.build_manifest(config, [layer]).decode() == (
        '{\n   "schemaVersion": 2,\n'
        '   "mediaType": "application/vnd.docker.distribution.manifest.v2+json",\n'
        '   "config": {\n'
        '      "mediaType": "application/vnd.docker.container.image.v1+json",\n'
        f'      "size": 7,\n      "digest": "sha256:{"1" * 64}"\n   }},\n'
        '   "layers": [\n      {\n'
        '         "mediaType": "application/vnd.docker.image.rootfs.diff.tar.gzip",\n'
        f'         "size": 7,\n         "digest": "sha256:{"2" * 64}"\n'
        "      }\n   ]\n}"
    )
