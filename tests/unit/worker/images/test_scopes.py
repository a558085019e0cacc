"""Tests that knowing a digest does not give a stack access to another stack's blobs."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

import msgspec
import pytest

from skep.domain.manifest import parse_references
from skep.domain.messages.images import ReadBlobRequest
from skep.domain.spec.imagename import ImageName, parse_image
from skep.errors import CallError, Rejected, Retryable
from skep.rpc.registry import RegistryError
from skep.worker.images.adapters import pull_cache, transfers
from skep.worker.images.adapters.store import BlobStore
from tests.support.images import Image, image_of, layer_of, list_of
from tests.support.registry import Registry, serving
from tests.unit.worker.images import flaky_peer
from tests.unit.worker.images.flaky_peer import BLOB
from tests.unit.worker.images.pull_cache import LOGIN, Cluster, Node, run
from tests.unit.worker.images.stores import CANARY, COPIED, FORGED, node_images, push

BLOBS = parse_references(CANARY.manifest).blobs


@pytest.fixture(autouse=True)
def no_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfers, "MAX_ATTEMPTS", 1)
    monkeypatch.setattr(pull_cache, "KNOWN_WITHIN_S", 0.0)


def private_registry() -> Registry:
    return Registry(auth="token", users=dict([LOGIN]))


def put(registry: Registry, image: Image, repository: str = "shop/web") -> ImageName:
    return parse_image(f"{registry.put(repository, '1', image)}@{image.digest}")


async def wait_until_stored(cluster: Cluster) -> None:
    """Wait for all transfers to finish.

    A reader receives a blob's last byte before the blob is verified, renamed, and added to its
    scope.
    """
    pending = [transfer for node in cluster.nodes for transfer in node.transfers._open.values()]
    await asyncio.gather(*(transfer.work for transfer in pending), return_exceptions=True)


async def obtain(node: Node, name: ImageName) -> bytes:
    """Return all bytes of the canary's blobs that an anonymous pull of `name` yields."""
    offer, content = await node.images.offer(name, None), b""
    assert offer is not None
    for digest in (name.digest, CANARY.digest):
        with contextlib.suppress(RegistryError):
            await node.images.manifest(offer.repository, digest)
    for blob in BLOBS:
        if await node.images.size(offer.repository, blob.digest) is not None:
            with contextlib.suppress(RegistryError):
                async for data in node.images.read(offer.repository, blob.digest, 0):
                    content += data
    return content


@pytest.mark.slow
@pytest.mark.parametrize("origin", ["pushed", "pulled"])
def test_external_registry_cannot_reference_blobs_of_another_stack(
    tmp_path: Path, origin: str
) -> None:
    async def test(cluster: Cluster) -> None:
        if origin == "pushed":
            push(BlobStore(tmp_path / "w0"), "bank", CANARY)
        else:
            await cluster.nodes[0].pull(cluster.put(CANARY), cluster.login())
            await wait_until_stored(cluster)
        async with serving(Registry()) as external:
            index = replace(COPIED, manifest=list_of(CANARY, "amd64"))
            for image in (index, FORGED, COPIED):
                name = put(external, image)
                # Node 0 has the blobs, and node 1 requests them from it.
                for node in cluster.nodes:
                    assert await obtain(node, name) == b""
                    assert await node.images.is_public(name, None)
                    assert await obtain(node, name) == b""
            # A registry that has the content proves it by sending it. It is still stored once.
            content = await obtain(cluster.nodes[1], put(external, CANARY, "shop/honest"))
            assert content == b"".join(CANARY.blobs[blob.digest] for blob in BLOBS)
        await wait_until_stored(cluster)
        files = [path.read_bytes() for path in (tmp_path / "w0").rglob("*") if path.is_file()]
        assert [files.count(data) for data in CANARY.blobs.values()] == [1, 1]

    run(tmp_path, private_registry(), 2, test)


def test_node_does_not_use_its_credentials_for_another_node(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        name, node = cluster.put(CANARY), cluster.nodes[0]
        node.images.register(name, cluster.login())
        async with serving(Registry()) as external:
            assert await obtain(node, put(external, COPIED)) == b""
        request = ReadBlobRequest(image=name.digest, digest=BLOBS[1].digest, repository=name.name)
        with pytest.raises(CallError):
            await anext(node.images.serve_peer(request, "w2"))

    run(tmp_path, private_registry(), 1, test)


def test_blob_is_downloaded_once_for_all_accepted_credentials(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        node, login = cluster.nodes[0], cluster.login()
        await node.pull(cluster.put(CANARY), login)
        await wait_until_stored(cluster)
        other_login = msgspec.structs.replace(login, server=f"shop@{login.server}")
        await node.pull(put(cluster.registry, FORGED), other_login)
        assert cluster.registry.count(f"HEAD /v2/shop/web/blobs/{BLOBS[1].digest}") >= 1
        assert cluster.registry.count("GET /v2/shop/web/blobs/") == 0
        rejected = msgspec.structs.replace(login, server=f"spy@{login.server}", password="wrong")
        scope = BlobStore(tmp_path / "w0").for_login(login.server, rejected.server)
        scope.add(FORGED.manifest)
        with pytest.raises(RegistryError):
            await node.pull(put(cluster.registry, FORGED), rejected)

    run(tmp_path, private_registry(), 1, test)


def test_anonymous_pulls_are_shared_across_registries_and_logins(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        async with serving(Registry()) as public:
            await cluster.nodes[0].pull(put(public, CANARY))
            await wait_until_stored(cluster)
        await cluster.nodes[0].pull(cluster.put(FORGED), cluster.login())
        assert cluster.registry.count("/blobs/") == 0

    run(tmp_path, private_registry(), 1, test)


def test_another_scope_neither_joins_nor_resumes_a_transfer(tmp_path: Path) -> None:
    async def test(shared: transfers.Transfers, bank: flaky_peer.Node) -> None:
        offsets = []

        async def read_nothing(digest: str, offset: int) -> AsyncIterator[bytes]:
            offsets.append(offset)
            yield b""

        store, blob = BlobStore(tmp_path), BLOB
        bank.may_continue.clear()
        reader = shared.read(store.for_login("r.io", "bank@r.io"), bank.read, blob, 0)
        assert await anext(reader)
        with pytest.raises(Retryable):
            await anext(shared.read(store.for_login("r.io", ""), read_nothing, blob, 0))
        assert offsets == [0]
        bank.may_continue.set()
        assert [data async for data in reader]

    flaky_peer.run(tmp_path, flaky_peer.Node, test)


def test_engine_reads_pushed_blob_only_under_its_image_name(tmp_path: Path) -> None:
    async def body() -> None:
        shop_image = image_of((layer_of({"shop": b"1"}),))
        async with node_images(mock.AsyncMock(), tmp_path) as images:
            for stack, image in (("bank", CANARY), ("shop", shop_image)):
                push(images.store, stack, image)
                await images.offer(f"{stack}/web", image.digest)
            assert await images.manifest("bank/web", CANARY.digest) == CANARY.manifest
            assert await images.manifest("shop/web", CANARY.digest) is None
            assert await images.size("shop/web", BLOBS[1].digest) is None
            with pytest.raises(Rejected, match="has not been uploaded"):
                images.store.add_pushed_image(
                    images.store.for_stack("shop"), shop_image.digest, BLOBS
                )

    asyncio.run(body())
