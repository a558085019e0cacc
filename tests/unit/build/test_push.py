"""Tests for pushing an image to the cluster.

The fake cluster stores blobs in memory, and the fake engines use the registry API like real ones.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import gzip
import hashlib
import io
import json
import zlib
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import IO, Any

import aiohttp
import pytest

from skep import client
from skep.build import push as sending
from skep.build.engine import CommandError, LocalImage
from skep.build.push import SMALL_BYTES, PushResult, push_image
from skep.client.images import NoSpace, PushedImage
from skep.domain.rows.images import Blob
from tests.support.images import digest_of
from tests.unit.build.archives import make_archive, make_manifest

# Larger than SMALL_BYTES, below which a layer is always sent, and incompressible.
BASE = b"".join(hashlib.sha256(bytes([i % 251, i // 251])).digest() for i in range(9000))
CHANGE = b"change"
CONTENT = (BASE, CHANGE)


CONFIG = json.dumps({"rootfs": {"diff_ids": [digest_of(layer) for layer in CONTENT]}}).encode()


class FakeCluster:
    """A fake of the client's `images` API and its push sessions.

    The connection drops once, after `breaks_at` blobs have been stored. `full_count` of the three
    nodes are out of disk space.
    """

    def __init__(self, breaks_at: int | None = None, *, full_count: int = 0) -> None:
        self.manifests = ()
        self.blobs: dict[str, bytes] = {}
        self.parts: dict[str, bytes] = {}
        self.breaks_at, self.node = breaks_at, ""
        self.full = ("w1", "w2", "w3")[:full_count]
        self.pushes = 0
        self.requested_nodes: list[str] = []

    @contextlib.asynccontextmanager
    async def push(self, name: str, full: Sequence[str], node: str) -> AsyncIterator[FakeCluster]:
        assert name == "shop/web"
        self.requested_nodes.append(node)
        if len(full) == 3:
            raise client.FailedPrecondition("no node has space left for images")
        self.node = ("w1", "w2", "w3")[len(full)]
        self.pushes += 1
        self.parts.clear()
        yield self

    async def find(self, digests: Sequence[str]) -> Mapping[str, int]:
        return {
            blob_digest: len(self.blobs[blob_digest])
            for blob_digest in digests
            if blob_digest in self.blobs
        }

    async def layers(self, diff_ids: Sequence[str]) -> Mapping[str, Blob]:
        blobs_by_diff_id = {}
        for name, data in self.blobs.items():
            if data.startswith(b"\x1f\x8b"):
                blobs_by_diff_id[digest_of(gzip.decompress(data))] = Blob(
                    digest=name, size_bytes=len(data)
                )
        return {
            diff_id: blobs_by_diff_id[diff_id]
            for diff_id in diff_ids
            if diff_id in blobs_by_diff_id
        }

    async def write(self, upload: str, data: bytes) -> None:
        if self.node in self.full:
            raise NoSpace(f"node {self.node} has no space left for images", {"node": self.node})
        self.parts[upload] = self.parts.get(upload, b"") + data

    async def finish(self, upload: str, name: str) -> Blob:
        if self.breaks_at == len(self.blobs):
            self.breaks_at = None
            raise client.OutcomeUnknown("the push is cut off")
        data = self.parts.pop(upload)
        assert digest_of(data) == name
        self.blobs[name] = data
        return Blob(digest=name, size_bytes=len(data))

    async def manifest(self, data: bytes, tag: str = "") -> PushedImage:
        parts = json.loads(data)
        for part in (parts["config"], *parts["layers"]):
            assert len(self.blobs[part["digest"]]) == part["size"]
        return PushedImage(
            image=f"skep.internal/shop/web:{tag}@{digest_of(data)}", digest=digest_of(data)
        )


class FakeEngine:
    """A fake of the engine that built the image.

    With `checks_layers`, it sends only the layers that the registry does not have. `level` is its
    gzip compression level.
    """

    program = "docker"

    def __init__(
        self, *, checks_layers: bool = True, is_local: bool = True, level: int = 6
    ) -> None:
        self.checks_layers, self.is_local, self.level = checks_layers, is_local, level
        self.saves = 0

    async def save(self, image: str, read: Callable[[IO[bytes]], Any]) -> Any:
        self.saves += 1
        files = {"a/layer.tar": BASE, "b/layer.tar": CHANGE, "c.json": CONFIG}
        manifest = make_manifest("c.json", "a/layer.tar", "b/layer.tar")
        return read(io.BytesIO(make_archive({**files, "manifest.json": manifest}).read()))

    async def push(self, image: str, server: str, name: str, password: str) -> None:
        repository, _, tag = name.partition(":")
        credentials = base64.b64encode(f"skep:{password}".encode()).decode()
        headers = {"Authorization": f"Basic {credentials}"}
        async with aiohttp.ClientSession(f"http://{server}", headers=headers) as session:
            layers = []
            for content in (*CONTENT, CONFIG):
                data = (
                    content if content is CONFIG else zlib.compress(content, self.level, wbits=31)
                )
                path = f"/v2/{repository}/blobs"
                async with session.head(f"{path}/{digest_of(data)}") as response:
                    exists = response.status == 200
                if not (self.checks_layers and exists):
                    async with session.post(f"{path}/uploads/") as response:
                        location = response.headers["Location"]
                    async with session.put(
                        f"{location}?digest={digest_of(data)}", data=data
                    ) as response:
                        await _raise_for_status(response)
                layers.append({"digest": digest_of(data), "size": len(data)})
            text = json.dumps({"config": layers.pop(), "layers": layers})
            async with session.put(f"/v2/{repository}/manifests/{tag}", data=text) as response:
                await _raise_for_status(response)


async def _raise_for_status(response: aiohttp.ClientResponse) -> None:
    if response.status >= 400:
        raise CommandError((await response.json())["errors"][0]["message"], 1)


def run_push(cluster: FakeCluster, engine: FakeEngine) -> PushResult:
    images: Any = cluster
    builder: Any = engine
    image = LocalImage("shop-web", "linux", "amd64", tuple(map(digest_of, CONTENT)), 1)
    return asyncio.run(push_image(images, builder, image, "shop/web:1", lambda _: None))


@pytest.fixture(autouse=True)
def _no_retry_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sending, "RETRY_S", 0.0)


def test_engine_push_sends_only_new_layers() -> None:
    cluster, engine = FakeCluster(), FakeEngine()
    first = run_push(cluster, engine)
    assert first.size_bytes == first.sent_bytes > SMALL_BYTES
    assert run_push(cluster, engine) == first._replace(sent_bytes=0)
    assert engine.saves == 0


def test_push_falls_back_to_save_if_engine_would_resend_layers() -> None:
    cluster = FakeCluster()
    first = run_push(cluster, FakeEngine())
    before = set(cluster.blobs)
    for engine in (FakeEngine(checks_layers=False), FakeEngine(level=1)):
        second = run_push(cluster, engine)
        assert engine.saves == 1
        assert second.size_bytes == first.size_bytes
        assert second.sent_bytes < SMALL_BYTES
    assert set(cluster.blobs) == before


def test_remote_engine_uses_save_instead_of_push() -> None:
    cluster, engine = FakeCluster(), FakeEngine(is_local=False)
    first = run_push(cluster, engine)
    assert engine.saves == 1
    assert first.sent_bytes == first.size_bytes
    assert run_push(cluster, FakeEngine()).sent_bytes == 0


@pytest.mark.parametrize("is_local", [True, False])
def test_push_resumes_on_the_same_node_after_disconnect(is_local: bool) -> None:
    cluster = FakeCluster(breaks_at=1)
    result = run_push(cluster, FakeEngine(is_local=is_local))
    assert cluster.requested_nodes == ["", "w1"]
    assert len(cluster.blobs) == 3
    assert result.image.startswith("skep.internal/shop/web:1@sha256:")


@pytest.mark.slow
@pytest.mark.parametrize("is_local", [True, False])
def test_push_moves_to_another_node_if_one_is_full(is_local: bool) -> None:
    cluster = FakeCluster(full_count=2)
    run_push(cluster, FakeEngine(is_local=is_local))
    assert (cluster.node, cluster.pushes) == ("w3", 3)
    with pytest.raises(client.FailedPrecondition, match="no node has space left"):
        run_push(FakeCluster(full_count=3), FakeEngine(is_local=is_local))
