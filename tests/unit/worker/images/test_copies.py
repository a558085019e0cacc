"""Tests for the copies of registry images that nodes keep for each other."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from skep.domain.base import replace
from skep.domain.manifest import parse_references
from skep.domain.messages.session import AssignedImage
from skep.domain.spec.imagename import ImageName
from skep.rpc.registry import RegistryError
from tests.support.images import make_data_image
from tests.support.registry import Registry
from tests.unit.worker.images.pull_cache import LOGIN, Cluster, Node, run

IMAGE = make_data_image({"data": b"copy"})


def assigned(name: ImageName) -> AssignedImage:
    return AssignedImage(id="a", repository=name.name, digest=name.digest, architectures=("amd64",))


def test_private_copy_is_served_only_with_its_credentials(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        name, login, (reader, holder) = cluster.put(IMAGE), cluster.login(), cluster.nodes
        copy = replace(assigned(name), credentials_name=login.server, credentials=login)
        holder.copies.assign((copy,))
        assert await holder.reports.get() == ""
        cluster.registry.users = {}
        for node in cluster.nodes:
            with pytest.raises(RegistryError):
                await node.pull(name)
        assert await reader.pull(name, login)

    run(tmp_path, Registry(auth="token", users=dict([LOGIN])), 2, test)


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["delete", "overwrite"])
def test_damaged_copy_is_reported_and_fetched_from_a_peer(tmp_path: Path, damage: str) -> None:
    async def test(cluster: Cluster) -> None:
        name = cluster.put(IMAGE)
        for node in cluster.nodes:
            node.copies.assign((assigned(name),))
            assert await node.reports.get() == ""
        cluster.registry.fail_status = 429
        await cluster.nodes[1].close()
        layer = parse_references(IMAGE.manifest).blobs[-1]
        file = tmp_path / "w1/blobs" / layer.digest.removeprefix("sha256:")
        file.write_bytes(bytes(layer.size_bytes))
        if damage == "delete":
            file.unlink()
        restarted = cluster.nodes[1] = Node(cluster, 1)
        restarted.copies.assign((replace(assigned(name), is_known=True),))
        assert await restarted.reports.get() == "the copy is missing or corrupt"
        restarted.copies.assign((assigned(name),))
        assert await restarted.reports.get() == ""
        assert file.read_bytes() == IMAGE.blobs[layer.digest]

    run(tmp_path, Registry(), 2, test)


def test_failed_and_evicted_copies_are_reported(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        name, node = cluster.put(IMAGE), cluster.nodes[0]
        cluster.registry.fail_status = 429
        node.copies.assign((assigned(name),))
        assert "returned status 429" in await node.reports.get()
        node.copies.evict({name.digest})
        assert "free disk space" in await node.reports.get()

    run(tmp_path, Registry(), 1, test)


@pytest.mark.parametrize(
    ("architectures", "sizes"),
    [(("amd64",), [0, 4]), (("amd64", "arm64"), [0, 1, 4]), (("s390x",), [4])],
)
def test_copy_has_the_platforms_of_the_nodes(
    architectures: tuple[str, ...], sizes: list[int]
) -> None:
    platforms = ("linux/amd64", "linux/arm", "linux/386", "windows/amd64", "unknown/unknown")
    manifests = [
        {
            "digest": f"sha256:{str(size) * 64}",
            "size": size,
            "platform": dict(zip(("os", "architecture"), platform.split("/"), strict=True)),
        }
        for size, platform in enumerate(platforms)
    ]
    index = json.dumps({"manifests": manifests}).encode()
    assert [blob.size_bytes for blob in parse_references(index, architectures).manifests] == sizes
