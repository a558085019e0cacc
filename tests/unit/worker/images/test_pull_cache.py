"""Tests for the pull-through cache that nodes share.

Each image is downloaded from its registry once, and is served only for credentials that the
registry accepts.
"""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from skep.domain.base import replace
from skep.domain.manifest import parse_references
from skep.domain.spec.imagename import parse_image
from skep.rpc.registry import RegistryError
from tests.support.images import Image, make_data_image
from tests.support.registry import Registry
from tests.unit.worker.images.pull_cache import LOGIN, Cluster, Node, run

pytestmark = pytest.mark.slow


def large_image() -> Image:
    return make_data_image({"big": os.urandom(3_000_000)})


def test_concurrent_pulls_download_image_from_registry_once(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        name = cluster.put(image := large_image())
        sizes = await asyncio.gather(*(node.pull(name) for node in cluster.nodes))
        assert min(sizes) > 3_000_000
        requests = cluster.registry.requests
        assert sorted(requests) == sorted({*requests}), "each path must be requested only once"
        assert len(requests) == 1 + len(parse_references(image.manifest).blobs)
        # No node serves the image to more than two peers.
        assert max(node.peers.sent_bytes for node in cluster.nodes) < 2.1 * sizes[0]

    run(tmp_path, Registry(), 7, test)


def test_platforms_are_read_from_the_configuration_or_the_index(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        image, images = make_data_image({"v": b"1"}), cluster.nodes[0].images
        assert await images.platforms(cluster.put(image), None) == (("amd64", image.digest),)
        tagged = parse_image(cluster.registry.put_list("team/web", "2", image, "arm64"))
        index = parse_image(f"{tagged.name}@{await images.digest(tagged, None)}")
        cluster.registry.fail_status = 503
        assert await images.platforms(index, None) == ()
        assert not await images.is_deleted(index, None)
        cluster.registry.fail_status = 0
        for _ in range(2):
            assert await images.platforms(index, None) == (("arm64", image.digest),)
        assert cluster.registry.count(f"GET /v2/team/web/manifests/{index.digest}") == 2
        assert not await images.is_deleted(index, None)
        assert await images.is_deleted(parse_image(f"{index.name}@{image.id}"), None)

    run(tmp_path, Registry(), 1, test)


def test_a_node_gets_an_image_while_its_registry_is_down(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        name = cluster.put(large_image())
        await cluster.nodes[1].pull(name)
        cluster.registry.fail_status = 503
        # The cache survives an agent restart.
        await cluster.nodes[1].close()
        cluster.nodes[1] = Node(cluster, 1)
        await cluster.nodes[1].start()
        assert await cluster.nodes[0].pull(name) > 3_000_000
        assert await cluster.nodes[2].pull(name) > 3_000_000

    run(tmp_path, Registry(), 3, test)


def test_any_node_with_the_image_is_a_source_if_the_registry_fails(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        name = cluster.put(large_image())
        for node in cluster.nodes[:3]:
            await node.close()
        await cluster.nodes[3].pull(name)
        cluster.registry.fail_status = 429
        cluster.nodes[0] = Node(cluster, 0)
        assert await cluster.nodes[0].pull(name) > 3_000_000

    run(tmp_path, Registry(), 4, test)


def test_private_image_requires_credentials_that_registry_accepts(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        name = cluster.put(large_image())
        await cluster.nodes[0].pull(name, cluster.login())
        for node in cluster.nodes:
            with pytest.raises(RegistryError):
                await node.pull(name)
        assert not await cluster.nodes[0].images.is_public(name, cluster.login())
        # Other nodes with the same credentials do not need the registry.
        cluster.registry.fail_status = 503
        assert await cluster.nodes[1].pull(name, cluster.login()) > 3_000_000

    run(tmp_path, Registry(auth="token", users=dict([LOGIN])), 2, test)


def test_public_image_is_served_without_credentials(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        name = cluster.put(large_image())
        await cluster.nodes[0].pull(name, cluster.login())
        assert await cluster.nodes[0].images.is_public(name, cluster.login())
        cluster.registry.fail_status = 503
        assert await cluster.nodes[1].pull(name) > 3_000_000

    run(tmp_path, Registry(), 2, test)


def test_the_agent_finds_the_digest_of_a_tag_without_a_pull(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        name, images = cluster.put(large_image()), cluster.nodes[0].images
        by_tag = replace(name, tag="1", digest="")
        assert await images.digest(by_tag, cluster.login()) == name.digest
        assert await images.digest(by_tag, None) == ""
        assert await images.digest(replace(by_tag, tag="2"), cluster.login()) == ""
        assert not [
            request for request in cluster.registry.requests if request.startswith("GET /v2/team")
        ]

    run(tmp_path, Registry(auth="token", users=dict([LOGIN])), 1, test)


def test_unavailable_peers_are_skipped(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        name = cluster.put(large_image())
        await cluster.nodes[0].close()
        assert await cluster.nodes[2].pull(name) > 3_000_000

    run(tmp_path, Registry(), 3, test)
