"""Tests that registry reads are limited and that one registry cannot delay another."""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from aiohttp import web

from skep.domain import download_limits as limits
from skep.domain.download_limits import LimitExceeded, StallDetector, TooSlow
from skep.domain.manifest import parse_references
from skep.domain.rows.images import Blob
from skep.domain.spec.imagename import ImageName, parse_image
from skep.errors import Rejected, Retryable
from skep.manager.cluster.certificates.adapters.authority import _fetch_challenge
from skep.rpc import boundedhttp
from skep.rpc.boundedhttp import BoundedHttp, HttpFailed, Route
from skep.rpc.registry import RegistryError
from skep.worker.engine.docker.core.pull import PullProgress, read_line, translate_pull_error
from skep.worker.images.adapters import peers
from skep.worker.images.adapters.scoped import NoSpace
from skep.worker.images.adapters.store import BlobStore
from skep.worker.images.adapters.transfers import Transfers
from tests.support.images import digest_of, image_of, layer_of
from tests.support.registry import Registry, serving
from tests.unit.worker.images import flaky_peer
from tests.unit.worker.images.flaky_peer import BLOB, InstantClock, Node
from tests.unit.worker.images.pull_cache import Cluster, run

ROOT = Path(__file__).parents[4]
IMAGE = image_of((layer_of({"marker": b"canary"}),))
LAYER = parse_references(IMAGE.manifest).blobs[-1]
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


@dataclass
class ScriptedRegistry(Registry):
    """A registry that overrides the response for paths that contain a key of `handlers`."""

    handlers: dict[str, Handler] = field(default_factory=dict)

    async def handle(self, request: web.Request) -> web.StreamResponse:
        for text, handler in self.handlers.items():
            if text in request.path:
                return await handler(request)
        return await super().handle(request)


def send_chunked(body: bytes, *, is_complete: bool = True) -> Handler:
    """Respond without declaring a length. An incomplete response stays open."""

    async def handle(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        with contextlib.suppress(ConnectionError):
            await response.prepare(request)
            await response.write(body)
        if not is_complete:
            await asyncio.Event().wait()
        return response

    return handle


def encode_index(*children: bytes) -> bytes:
    listed = [{"digest": digest_of(child), "size": len(child)} for child in children]
    return json.dumps({"manifests": listed}).encode()


async def read_manifests(cluster: Cluster, *manifests: bytes) -> None:
    """Serve an image's manifests and read them in the given order, as an engine does."""
    assert isinstance(cluster.registry, ScriptedRegistry)
    cluster.registry.handlers |= {digest_of(data): send_chunked(data) for data in manifests}
    name = parse_image(f"{cluster.registry.server}/team/web@{digest_of(manifests[0])}")
    offer = await cluster.nodes[0].images.offer(name, None)
    assert offer is not None
    for data in manifests:
        assert await cluster.nodes[0].images.manifest(offer.repository, digest_of(data)) == data


@pytest.mark.slow
def test_a_manifest_is_read_up_to_its_limit(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        largest = IMAGE.manifest.ljust(limits.DOCUMENT_LIMIT_BYTES)
        await read_manifests(cluster, largest)
        with pytest.raises(RegistryError, match=r"response for manifests/\S+ exceeds .* 4 MiB"):
            await read_manifests(cluster, largest + b" ")

    run(tmp_path, ScriptedRegistry(), 1, test)


def test_indexes_are_limited_in_depth_and_in_total(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(cluster: Cluster) -> None:
        chain = [IMAGE.manifest]
        for _ in range(limits.INDEX_DEPTH_LIMIT):
            chain.insert(0, encode_index(chain[0]))
        await read_manifests(cluster, *chain)
        with pytest.raises(RegistryError, match="index nesting depth exceeds"):
            await read_manifests(cluster, encode_index(chain[0]), *chain)
        monkeypatch.setattr("skep.worker.images.adapters.pull_cache.IMAGE_BLOBS_LIMIT", 4)
        with pytest.raises(RegistryError, match="number of blobs in the image exceeds"):
            await read_manifests(cluster, encode_index(IMAGE.manifest, b"other"), IMAGE.manifest)

    run(tmp_path, ScriptedRegistry(), 1, test)


@pytest.mark.parametrize(
    ("key", "size", "count", "error"),
    [
        ("layers", 1, limits.DESCRIPTORS_LIMIT + 1, "number of layers exceeds"),
        ("manifests", 1, limits.DESCRIPTORS_LIMIT + 1, "number of manifests"),
        ("manifests", limits.DOCUMENT_LIMIT_BYTES + 1, 1, "limit of 4 MiB"),
        ("config", limits.DOCUMENT_LIMIT_BYTES + 1, 0, "configuration exceeds"),
        ("layers", -1, 1, "invalid size"),
    ],
)
def test_manifest_descriptors_are_limited(key: str, size: int, count: int, error: str) -> None:
    descriptor = {"digest": LAYER.digest, "size": size}
    with pytest.raises(Rejected, match=error):
        parse_references(json.dumps({key: [descriptor] * count or descriptor}).encode())


def test_a_large_stored_blob_is_not_read_as_a_manifest(tmp_path: Path) -> None:
    store = BlobStore(tmp_path)
    store.prepare()
    scope = store.for_login("example.com", "")
    blob = scope.add(bytes(limits.DOCUMENT_LIMIT_BYTES + 1))
    with pytest.raises(LimitExceeded):
        scope.read(blob.digest)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "error"),
    [
        (b"{}".ljust(limits.RESPONSE_LIMIT_BYTES + 1), "token response exceeds"),
        (json.dumps({"token": "t" * (limits.TOKEN_LIMIT + 1)}).encode(), "token exceeds"),
        (b"[]", "invalid token response"),
    ],
    ids=["response", "token", "invalid"],
)
def test_a_token_response_is_limited(tmp_path: Path, body: bytes, error: str) -> None:
    async def test(cluster: Cluster) -> None:
        name = cluster.put(IMAGE)
        with pytest.raises(RegistryError, match=error):
            await cluster.nodes[0].pull(name)
        assert await cluster.nodes[0].images.digest(name, None) == ""

    run(tmp_path, ScriptedRegistry(auth="token", handlers={"/token": send_chunked(body)}), 1, test)


def test_a_blob_that_is_longer_than_declared_is_dropped(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        with pytest.raises(RegistryError, match=f"limit of {LAYER.size_bytes} bytes"):
            await cluster.nodes[0].pull(cluster.put(IMAGE))

    longer = send_chunked(IMAGE.blobs[LAYER.digest] + b"more")
    run(tmp_path, ScriptedRegistry(handlers={LAYER.digest: longer}), 1, test)


def test_a_blob_that_cannot_fit_is_not_requested(tmp_path: Path) -> None:
    async def test(transfers: Transfers, node: Node) -> None:
        with pytest.raises(NoSpace):
            await transfers.fetch(
                node.scope, node.read, Blob(digest=LAYER.digest, size_bytes=1 << 49)
            )
        assert not node.offsets

    flaky_peer.run(tmp_path, Node, test)


def test_transfer_with_one_byte_per_attempt_is_aborted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(transfers: Transfers, node: Node) -> None:
        with pytest.raises(TooSlow):
            await transfers.fetch(node.scope, node.read, BLOB)

    source = Node(*[1] * 20)
    monkeypatch.setattr(InstantClock, "now", lambda _: 20.0 * len(source.offsets))
    flaky_peer.run(tmp_path, lambda: source, test)


@pytest.mark.slow
def test_a_stalled_registry_does_not_delay_other_images(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second node reads through the first, which serves one reader at a time."""
    monkeypatch.setattr(peers, "READERS_LIMIT", 1)
    monkeypatch.setattr(peers, "READ_TIMEOUT_S", 3600.0)
    monkeypatch.setattr(boundedhttp, "READ_TIMEOUT_S", 3600.0)

    async def test(cluster: Cluster) -> None:
        is_stalled = asyncio.Event()

        async def stall(request: web.Request) -> web.StreamResponse:
            is_stalled.set()
            return await send_chunked(b"{", is_complete=False)(request)

        async with serving(ScriptedRegistry(handlers={"/": stall})) as slow_registry:
            stalled = parse_image(f"{slow_registry.server}/team/slow@{digest_of(b'slow')}")
            cluster.nodes[0].images.register(stalled, None)
            waiting = asyncio.create_task(cluster.nodes[1].pull(stalled))
            await is_stalled.wait()
            name = cluster.put(IMAGE)
            await cluster.nodes[0].pull(name)
            await cluster.nodes[1].pull(name)
            assert not waiting.done()
            waiting.cancel()

    run(tmp_path, Registry(), 2, test)


# ------------------------------------------------------------------------------- HTTP client


@contextlib.asynccontextmanager
async def connect(handler: Handler) -> AsyncIterator[tuple[BoundedHttp, str]]:
    async with (
        asyncio.timeout(60.0),
        serving(ScriptedRegistry(handlers={"/": handler})) as server,
        contextlib.aclosing(BoundedHttp()) as http,
    ):
        yield http, f"http://{server.server}/"


def fetch(handler: Handler) -> bytes:
    async def get() -> bytes:
        route = Route(follow_redirects=True)
        async with connect(handler) as (http, url), http.request("GET", url, route) as response:
            return await response.read("the response")

    return asyncio.run(get())


def test_responses_are_not_decompressed() -> None:
    packed = gzip.compress(b"canary")

    async def handle(request: web.Request) -> web.StreamResponse:
        assert request.headers["Accept-Encoding"] == "identity"
        return web.Response(body=packed, headers={"Content-Encoding": "gzip"})

    assert fetch(handle) == packed


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"status": 307, "headers": {"Location": "/again"}}, "more than 10 redirects"),
        ({"headers": {"WWW-Authenticate": "a" * 10_000}}, "more than 8190 bytes"),
    ],
)
def test_redirects_and_headers_are_limited(options: dict[str, Any], error: str) -> None:
    async def handle(request: web.Request) -> web.StreamResponse:
        return web.Response(**options)

    with pytest.raises(HttpFailed, match=error):
        fetch(handle)


def test_a_response_has_a_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(boundedhttp, "RESPONSE_DEADLINE_S", 0.05)
    monkeypatch.setattr(boundedhttp, "READ_TIMEOUT_S", 3600.0)
    with pytest.raises(HttpFailed, match="timed out"):
        fetch(send_chunked(b"{", is_complete=False))


@pytest.mark.slow
def test_stalled_responses_do_not_use_up_connections() -> None:
    async def test() -> None:
        stall = send_chunked(b"{", is_complete=False)
        async with connect(stall) as (http, url), contextlib.AsyncExitStack() as responses:
            # By default, aiohttp allows 100 connections.
            for _ in range(101):
                await responses.enter_async_context(http.request("GET", url, Route()))

    asyncio.run(test())


@pytest.mark.parametrize(
    ("body", "expected"), [(b"canary\n", "canary"), (b"x" * 2000, "")], ids=["short", "long"]
)
def test_challenge_response_from_user_domain_is_limited(body: bytes, expected: str) -> None:
    async def test() -> None:
        async with serving(ScriptedRegistry(handlers={"/": send_chunked(body)})) as server:
            challenge = mock.Mock(token="t1")
            assert (
                await _fetch_challenge(server.host, server.port, "example.com", challenge)
                == expected
            )

    asyncio.run(test())


@pytest.mark.slow
def test_daemons_have_no_other_http_client() -> None:
    client = re.compile(r"ClientSession\(|http\.client|urlopen\(|urlretrieve\(")
    files = [
        path.relative_to(ROOT).as_posix()
        for package in ("manager", "worker", "netproxy", "skep/rpc")
        for path in (ROOT / package).rglob("*.py")
        if client.search(path.read_text())
    ]
    # Probes connect only to a task, from a separate process that limits the response.
    # A queue URL is fetched by a separate process, with limits on its output and run time.
    # So is a Git repository, with limits on the download and on memory.
    assert sorted(files) == [
        "manager/controllers/git/adapters/https.py",
        "skep/rpc/boundedhttp.py",
        "worker/adapters/fetch.py",
        "worker/engine/adapters/http_probe.py",
    ]


# ---------------------------------------------------------------------- engine pull progress


def follow(*lines: tuple[float, str, str, int]) -> None:
    """Feed progress lines, each given as (time, layer, status, downloaded bytes)."""
    progress, pace = PullProgress("web"), StallDetector("the download", 0.0)
    for now, layer, status, current in lines:
        line = {"id": layer, "status": status, "progressDetail": {"current": current}}
        progress.update_and_check(read_line(json.dumps(line).encode()), pace, now)


def test_engine_download_below_minimum_rate_is_aborted() -> None:
    follow(*((60.0 * n, "a", "Downloading", n * 400_000) for n in range(20)))
    with pytest.raises(TooSlow, match="less than 1 MiB in 180 s"):
        follow(*((60.0 * n, "a", "Downloading", n * 1000) for n in range(20)))


def test_waiting_and_unpacking_do_not_count_as_slow() -> None:
    follow(
        (0, "a", "Waiting", 0),
        (1000, "a", "Downloading", 1),
        (1001, "a", "Downloading", 2),
        (1002, "a", "Download complete", 0),
        (2000, "a", "Extracting", 1),
        (3000, "b", "Downloading", 1),
        (3001, "b", "Downloading", 2),
    )


def test_engine_layer_count_is_limited() -> None:
    with pytest.raises(LimitExceeded):
        follow(*((0, str(n), "Waiting", 0) for n in range(limits.DESCRIPTORS_LIMIT + 2)))


def test_other_engine_errors_are_not_treated_as_limits() -> None:
    name = ImageName(server="example.com", repository="web", tag="1")
    assert isinstance(translate_pull_error("quota exceeds limit", name, None), Retryable)
