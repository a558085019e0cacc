"""How an image reaches the cluster, with stand-ins for both ends: a cluster that keeps blobs in
memory, and engines that speak to the registry endpoint as real ones do."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import gzip
import hashlib
import io
import json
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
from tests.unit.build.test_archive import index, saved

# Larger than what is always sent, and hard to compress.
BASE = b"".join(hashlib.sha256(bytes([each % 251, each // 251])).digest() for each in range(9000))
CHANGE = b"change"
CONTENT = (BASE, CHANGE)


def digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


CONFIG = json.dumps({"rootfs": {"diff_ids": [digest(each) for each in CONTENT]}}).encode()


class FakeCluster:
    """Stands for a cluster's `images` and their pushes. `breaks_at` is how many blobs it
    takes before it loses the connection once. So many of its three nodes are full."""

    def __init__(self, breaks_at: int | None = None, *, full_count: int = 0) -> None:
        self.blobs: dict[str, bytes] = {}
        self.parts: dict[str, bytes] = {}
        self.breaks_at, self.node = breaks_at, ""
        self.full = ("w1", "w2", "w3")[:full_count]
        self.pushes = 0
        self.asked_for: list[str] = []

    @contextlib.asynccontextmanager
    async def push(self, name: str, full: Sequence[str], node: str) -> AsyncIterator[FakeCluster]:
        assert name == "shop/web"
        self.asked_for.append(node)
        if len(full) == 3:
            raise client.Refused("no node has space left for images")
        self.node = ("w1", "w2", "w3")[len(full)]
        self.pushes += 1
        self.parts.clear()
        yield self

    async def find(self, digests: Sequence[str]) -> Mapping[str, int]:
        return {each: len(self.blobs[each]) for each in digests if each in self.blobs}

    async def layers(self, diff_ids: Sequence[str]) -> Mapping[str, Blob]:
        found = {}
        for name, data in self.blobs.items():
            if data.startswith(b"\x1f\x8b"):
                found[digest(gzip.decompress(data))] = Blob(digest=name, size_bytes=len(data))
        return {each: found[each] for each in diff_ids if each in found}

    async def write(self, upload: str, data: bytes) -> None:
        if self.node in self.full:
            raise NoSpace(f"node {self.node} has no space left for images", {"node": self.node})
        self.parts[upload] = self.parts.get(upload, b"") + data

    async def finish(self, upload: str, name: str) -> Blob:
        if self.breaks_at == len(self.blobs):
            self.breaks_at = None
            raise client.OutcomeUnknown("the push is cut off")
        data = self.parts.pop(upload)
        assert digest(data) == name
        self.blobs[name] = data
        return Blob(digest=name, size_bytes=len(data))

    async def manifest(self, data: bytes, tag: str = "") -> PushedImage:
        parts = json.loads(data)
        for part in (parts["config"], *parts["layers"]):
            assert len(self.blobs[part["digest"]]) == part["size"]
        return PushedImage(
            image=f"skep.internal/shop/web:{tag}@{digest(data)}", digest=digest(data)
        )


class FakeEngine:
    """Stands for the builder's engine. One that `knows` its layers asks for them before it sends
    them; `level` is how it compresses."""

    program = "docker"

    def __init__(self, *, knows: bool = True, is_near: bool = True, level: int = 6) -> None:
        self.knows, self.is_near, self.level = knows, is_near, level
        self.saves = 0

    async def save(self, image: str, read: Callable[[IO[bytes]], Any]) -> Any:
        self.saves += 1
        files = {"a/layer.tar": BASE, "b/layer.tar": CHANGE, "c.json": CONFIG}
        listed = index("c.json", "a/layer.tar", "b/layer.tar")
        return read(io.BytesIO(saved({**files, "manifest.json": listed}).read()))

    async def push(self, image: str, server: str, name: str, password: str) -> None:
        repository, _, tag = name.partition(":")
        login = base64.b64encode(f"skep:{password}".encode()).decode()
        headers = {"Authorization": f"Basic {login}"}
        async with aiohttp.ClientSession(f"http://{server}", headers=headers) as session:
            layers = []
            for content in (*CONTENT, CONFIG):
                data = content if content is CONFIG else gzip.compress(content, self.level, mtime=0)
                path = f"/v2/{repository}/blobs"
                async with session.head(f"{path}/{digest(data)}") as answer:
                    is_there = answer.status == 200
                if not (self.knows and is_there):
                    async with session.post(f"{path}/uploads/") as answer:
                        place = answer.headers["Location"]
                    async with session.put(f"{place}?digest={digest(data)}", data=data) as answer:
                        await _check(answer)
                layers.append({"digest": digest(data), "size": len(data)})
            text = json.dumps({"config": layers.pop(), "layers": layers})
            async with session.put(f"/v2/{repository}/manifests/{tag}", data=text) as answer:
                await _check(answer)


async def _check(answer: aiohttp.ClientResponse) -> None:
    if answer.status >= 400:
        raise CommandError((await answer.json())["errors"][0]["message"], 1)


def sent(cluster: FakeCluster, engine: FakeEngine) -> PushResult:
    one: Any = cluster
    other: Any = engine
    image = LocalImage("shop-web", "linux", "amd64", tuple(map(digest, CONTENT)), 1)
    return asyncio.run(push_image(one, other, image, "shop/web:1", lambda _: None))


@pytest.fixture(autouse=True)
def _no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sending, "RETRY_S", 0.0)


def test_the_engine_pushes_and_only_what_is_new_is_sent() -> None:
    cluster, engine = FakeCluster(), FakeEngine()
    first = sent(cluster, engine)
    assert first.size_bytes == first.sent_bytes > SMALL_BYTES
    assert sent(cluster, engine) == first._replace(sent_bytes=0)
    assert engine.saves == 0


def test_an_engine_that_would_send_known_layers_is_read_instead() -> None:
    cluster = FakeCluster()
    first = sent(cluster, FakeEngine())
    before = set(cluster.blobs)
    for engine in (FakeEngine(knows=False), FakeEngine(level=1)):
        again = sent(cluster, engine)
        assert engine.saves == 1
        assert again.size_bytes == first.size_bytes
        assert again.sent_bytes < SMALL_BYTES
    assert set(cluster.blobs) == before


def test_an_engine_that_is_far_away_is_read() -> None:
    cluster, engine = FakeCluster(), FakeEngine(is_near=False)
    first = sent(cluster, engine)
    assert engine.saves == 1
    assert first.sent_bytes == first.size_bytes
    assert sent(cluster, FakeEngine()).sent_bytes == 0


@pytest.mark.parametrize("is_near", [True, False])
def test_a_cut_connection_costs_no_complete_layer(is_near: bool) -> None:
    cluster = FakeCluster(breaks_at=1)
    found = sent(cluster, FakeEngine(is_near=is_near))
    assert cluster.asked_for == ["", "w1"]
    assert len(cluster.blobs) == 3
    assert found.image.startswith("skep.internal/shop/web:1@sha256:")


@pytest.mark.parametrize("is_near", [True, False])
def test_another_node_takes_it_if_one_is_full(is_near: bool) -> None:
    cluster = FakeCluster(full_count=2)
    sent(cluster, FakeEngine(is_near=is_near))
    assert (cluster.node, cluster.pushes) == ("w3", 3)
    with pytest.raises(client.Refused, match="no node has space left"):
        sent(FakeCluster(full_count=3), FakeEngine(is_near=is_near))
