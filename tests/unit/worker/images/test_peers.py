"""Tests for peer-to-peer image transfers over mutual TLS, as authorized by the managers."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from skep.api import codec
from skep.domain.identity import Role
from skep.domain.messages.images import (
    CheckReaderRequest,
    CheckReaderResponse,
    ImageSources,
    LocateImageRequest,
    ReadBlobRequest,
)
from skep.domain.rows.images import Blob
from skep.errors import CallError, Code, StreamBroken
from skep.identity.certificates import read_caller
from skep.rpc.tcp import TcpTransport
from skep.runtime.env import real_env
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.images.adapters import peers
from skep.worker.images.adapters.peers import FRAME_LIMIT_BYTES, Peers, node_links
from skep.worker.images.adapters.store import PIECE_BYTES, BlobStore
from tests.support.identities import Identities

DEADLINE_S = 30.0
LAYER = b"0123456789" * (PIECE_BYTES // 4)


class Managers:
    """Fake managers that locate the image and allow only the given nodes to read it."""

    def __init__(self, *readers: str) -> None:
        self.readers = readers
        self.sources = ImageSources()

    async def call(self, method: str, request: Any, response_type: Any) -> Any:
        if isinstance(request, LocateImageRequest):
            return self.sources
        assert isinstance(request, CheckReaderRequest)
        reader = read_caller(request.certificate).identity
        if reader.name not in self.readers:
            raise CallError(Code.PERMISSION_DENIED, f"{reader.name} doesn't need it")
        return CheckReaderResponse()


class Harness:
    """Node w1, which stores a single-layer image, and the peers that connect to it."""

    def __init__(self, directory: Path, managers: Managers) -> None:
        self.identities = Identities(directory / "identities")
        self.managers = managers
        self.store = BlobStore(directory / "images")
        self.store.prepare()
        scope = self.store.for_stack("shop")
        self.layer = scope.add(LAYER)
        self.image = scope.add(json.dumps({"layers": []}).encode())
        self.store.add_pushed_image(scope, self.image.digest, (self.image, self.layer))
        self.unrelated_blob = scope.add(b"of another image")

    def peers(self, name: str, links: TcpTransport | None = None) -> Peers:
        """Return the peer endpoint of the named node, optionally with a custom transport."""
        links = links or node_links(self.identities.credentials(Role.WORKER, name))
        env = real_env(name, mock.Mock(), mock.Mock())
        managers: Any = self.managers
        return Peers(env, self.store, BackgroundWork(env, name, 1), managers, links)

    async def read(self, peer: Peers, blob: Blob, offset: int = 0) -> bytes:
        """Read a blob from w1 through the given peer."""
        chunks = peer.read(self.image.digest, blob.digest, offset)
        return b"".join([data async for data in chunks])


def run(directory: Path, test: Callable[[Harness], Awaitable[None]]) -> None:
    async def main() -> None:
        harness = Harness(directory, Managers("w2"))
        listener = await harness.peers("w1").listen("127.0.0.1:0")
        harness.managers.sources = ImageSources(addresses=(listener.address,))
        try:
            async with asyncio.timeout(DEADLINE_S):
                await test(harness)
        finally:
            await listener.close()

    asyncio.run(main())


@pytest.mark.slow
def test_a_node_reads_what_it_needs_from_any_offset(tmp_path: Path) -> None:
    async def test(harness: Harness) -> None:
        node = harness.peers("w2")
        assert await harness.read(node, harness.layer) == LAYER
        assert await harness.read(node, harness.layer, 1_000_003) == LAYER[1_000_003:]
        unrelated_path = (
            tmp_path / "images/blobs" / harness.unrelated_blob.digest.removeprefix("sha256:")
        )
        os.utime(unrelated_path, (0, 0))
        with pytest.raises(CallError, match="not found on this node"):
            await harness.read(node, harness.unrelated_blob)
        assert unrelated_path.stat().st_mtime == 0, "a blob of another image was marked as used"

    run(tmp_path, test)


@pytest.mark.slow
def test_node_that_does_not_need_image_is_denied(tmp_path: Path) -> None:
    async def test(harness: Harness) -> None:
        with pytest.raises(CallError, match="w3 doesn't need it"):
            await harness.read(harness.peers("w3"), harness.layer)

    run(tmp_path, test)


@pytest.mark.slow
def test_users_managers_and_other_clusters_are_denied(tmp_path: Path) -> None:
    async def test(harness: Harness) -> None:
        other_cluster = Identities(tmp_path / "others")
        for credentials in (
            harness.identities.credentials(Role.ADMIN, "w2"),
            harness.identities.credentials(Role.MANAGER, "w2"),
            other_cluster.credentials(Role.WORKER, "w2"),
            None,
        ):
            links = TcpTransport(FRAME_LIMIT_BYTES, credentials, Role.WORKER)
            data = b""
            with contextlib.suppress(CallError, StreamBroken):
                data = await harness.read(harness.peers("w2", links), harness.layer)
            assert data == b"", credentials

    run(tmp_path, test)


def test_invalid_offsets_and_digests_are_rejected(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def test(harness: Harness) -> None:
        node = harness.peers("w2")
        for offset in (-1, len(LAYER) + 1, 2**63 - 1):
            with pytest.raises(CallError, match="is out of range"):
                await harness.read(node, harness.layer, offset)
        with pytest.raises(CallError, match="invalid digest"):
            await harness.read(node, Blob(digest="sha256:../marker", size_bytes=1))

    run(tmp_path, test)
    assert [record.exc_info for record in caplog.records] == [None] * 4


def open_unread_stream(harness: Harness, certificate: bytes, stalled: asyncio.Semaphore) -> Any:
    """Return a stream that requests the layer, then releases `stalled` and never reads."""

    async def send(frame: bytes) -> None:
        stalled.release()
        await asyncio.Event().wait()

    request = codec.encode(ReadBlobRequest(image=harness.image.digest, digest=harness.layer.digest))
    return mock.Mock(
        certificate=certificate, send=send, receive=mock.AsyncMock(return_value=request)
    )


@pytest.mark.slow
def test_stalled_peer_holds_limited_slots_until_deadline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(harness: Harness) -> None:
        harness.managers.readers = ("w2", "w3")
        server, stalled = harness.peers("w1"), asyncio.Semaphore(0)
        listener = await server.listen("127.0.0.1:0")
        harness.managers.sources = ImageSources(addresses=(listener.address,))
        certificate = harness.identities.credentials(Role.WORKER, "w3").tls_material.chain
        monkeypatch.setattr(peers, "SEND_DEADLINE_S", 3600.0)
        unread = [
            asyncio.create_task(server._serve(open_unread_stream(harness, certificate, stalled)))
            for _ in range(2 * peers.READERS_LIMIT)
        ]
        for _ in range(peers.PEER_READERS_LIMIT):
            await stalled.acquire()
        assert await harness.read(harness.peers("w2"), harness.layer) == LAYER
        assert stalled.locked()
        for task in unread:
            task.cancel()
        await asyncio.wait(unread)

        monkeypatch.setattr(peers, "SEND_DEADLINE_S", 0.001)
        with pytest.raises(TimeoutError):
            await server._serve(open_unread_stream(harness, certificate, stalled))
        await listener.close()

    run(tmp_path, test)
