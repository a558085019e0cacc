"""Images travel from one node's store through an archive into another node's store."""

from __future__ import annotations

import asyncio
import io
import json
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from skep.domain.digest import compute_digest
from skep.domain.messages.images import (
    READ_BYTES,
    BlobEnd,
    BlobPart,
    Manifest,
    PushInput,
    PushJob,
    PushOutput,
)
from skep.domain.rows.images import Image
from skep.errors import CallError, Rejected
from skep.manager.operations.backups.cluster import ImageConnection, export_image, import_image
from skep.worker.images.adapters.pushes import _Push
from skep.worker.images.adapters.store import BlobStore

LAYER = b"x" * (READ_BYTES + 7)
DIGEST = compute_digest(LAYER)
MANIFEST = json.dumps({"layers": [{"digest": DIGEST, "size": len(LAYER)}]}).encode()


class Node(ImageConnection):
    """A direct connection to a real image store."""

    def __init__(self, directory: Path, *, allow_reads: bool = True) -> None:
        self.store = BlobStore(directory)
        self.store.prepare()
        self._push = _Push(self.store, PushJob(name="shop/web", allow_reads=allow_reads), "p")

    async def post(self, request: PushInput) -> None:
        self._push.handle(request)

    async def call(self, request: PushInput) -> PushOutput:
        return self._push.handle(request) or PushOutput()

    async def add_image(self) -> Image:
        await self.post(PushInput(part=BlobPart(upload="u", data=LAYER)))
        await self.call(PushInput(end=BlobEnd(upload="u", digest=DIGEST)))
        blobs = (await self.call(PushInput(manifest=Manifest(data=MANIFEST, tag="1")))).blobs
        return Image(id="", name="shop/web", digest=blobs[0].digest, blobs=blobs)

    async def export(self, image: Image) -> bytes:
        return b"".join([chunk async for chunk in export_image(self, image)])


async def stream(data: bytes) -> AsyncIterator[bytes]:
    yield data


def test_only_a_complete_archive_restores_the_image(tmp_path: Path) -> None:
    old = Node(tmp_path / "old")
    image = asyncio.run(old.add_image())
    archive = asyncio.run(old.export(image))
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        assert tar.getmember(f"blobs/{DIGEST.replace(':', '/')}").size == len(LAYER)
    with pytest.raises(CallError, match="incomplete"):
        asyncio.run(import_image(Node(tmp_path / "cut"), image, stream(archive[:-2048])))
    new = Node(tmp_path / "new")
    asyncio.run(import_image(new, image, stream(archive)))
    assert new.store.image(image.digest) == image.blobs


def test_a_corrupt_blob_is_not_saved(tmp_path: Path) -> None:
    node = Node(tmp_path)
    image = asyncio.run(node.add_image())
    with node.store.for_image(image.digest).open(DIGEST) as file:
        Path(file.name).write_bytes(LAYER.upper())
    with pytest.raises(CallError, match="corrupt"):
        asyncio.run(node.export(image))


def test_a_client_cannot_read_through_a_push(tmp_path: Path) -> None:
    node = Node(tmp_path, allow_reads=False)
    image = asyncio.run(node.add_image())
    with pytest.raises(Rejected, match="cannot read"):
        asyncio.run(node.export(image))
