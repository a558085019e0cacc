"""The built-in registry with real Docker engines.

One engine builds the images and serves w1. A second engine is shared by w2 and w3.
"""

from __future__ import annotations

import os
import random
import re
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

from skep.client import FailedPrecondition
from skep.localcluster.namespaces import HOST_NUMBER
from tests.support import podman
from tests.support.dockerd import BUSYBOX
from tests.support.imagepush import push, push_all
from tests.support.images import make_image
from tests.support.imageshop import (
    MIB,
    WITHIN_S,
    Shop,
    build,
    image_shop,
    small_disks,
    use_engines,
)
from tests.support.local_cluster import eventually
from tests.support.netcluster import unavailable_reason
from tests.support.registry import Registry, served
from tests.support.settings import IS_LONG


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    if reason := unavailable_reason("containers"):
        pytest.skip(reason)
    with image_shop(tmp_path_factory.mktemp("shop")) as started:
        build(started.builder, "base:1", BUSYBOX, 20 * MIB, 1)
        yield started


def test_release_transfers_only_changed_layer(shop: Shop) -> None:
    build(shop.builder, "web:1", "base:1", MIB, 2)
    first = push(shop.builder, shop.cluster, "web:1", "shop/web:1")
    assert first.image.startswith("skep.internal/shop/web:1@sha256:")
    assert first.sent_bytes > 21 * MIB
    shop.deploy(first.image)
    assert {row["node"] for row in shop.cluster.running("shop_web")} == {"w1", "w2", "w3"}

    before = {node: shop.fetched(node) for node in ("w1", "w2", "w3")}
    build(shop.builder, "web:2", "base:1", MIB, 3)
    second = push(shop.builder, shop.cluster, "web:2", "shop/web:2")
    assert MIB < second.sent_bytes < 1.1 * MIB
    shop.deploy(second.image)
    assert all(shop.fetched(node) - before[node] < 1.1 * MIB for node in before)
    names = [
        name for image in shop.shared_engine.get("/images/json") for name in image["RepoTags"] or ()
    ]
    assert not [name for name in names if name.startswith("127.")], (
        "images must have only the cluster's names"
    )

    # Pushing the same image under another name uploads nothing.
    assert push(shop.builder, shop.cluster, "web:2", "shop/api:1").sent_bytes == 0


def nodes_with(shop: Shop, name: str) -> set[str]:
    """Return the nodes that have a complete copy of the only image with this name."""
    names = {node.id: node.name for node in shop.cluster.sdk.nodes.list()}
    (image,) = (candidate for candidate in shop.cluster.sdk.images.list() if candidate.name == name)
    return {names[copy.node_id] for copy in image.copies if copy.is_complete}


def test_image_has_two_copies_and_moves_off_drained_node(shop: Shop) -> None:
    eventually(lambda: len(nodes_with(shop, "shop/api")) == 2, WITHIN_S)
    drained = min(nodes_with(shop, "shop/api"))
    shop.cluster.skep("node", "update", drained, "--availability", "drain")

    def is_replaced() -> bool:
        holders = nodes_with(shop, "shop/api")
        return len(holders) == 2 and drained not in holders

    eventually(is_replaced, WITHIN_S, "another node has a copy")
    shop.cluster.skep("node", "update", drained, "--availability", "active")


def ports_of(pid: int) -> list[str]:
    """Return the loopback ports that a process listens on."""
    listening = subprocess.run(("ss", "-ltnpH"), capture_output=True, text=True, check=True).stdout
    return re.findall(rf"127\.0\.0\.1:(\d+) .*pid={pid},", listening)


def request_from_container(shop: Shop, url: str, *options: str) -> str:
    """Request a URL from a container on the host network, and return the container's logs."""
    command = ["wget", "-S", "-O-", *options, url]
    host = {"NetworkMode": "host"}
    container = shop.shared_engine.call(
        "POST", "/containers/create", {"Image": BUSYBOX, "Cmd": command, "HostConfig": host}
    )
    path = f"/containers/{container['Id']}"
    shop.shared_engine.call("POST", f"{path}/start")
    assert shop.shared_engine.call("POST", f"{path}/wait")["StatusCode"] == 1
    logs = str(shop.shared_engine.call("GET", f"{path}/logs?stderr=1&stdout=1"))
    shop.shared_engine.call("DELETE", path)
    return logs


def test_host_network_containers_cannot_pull_or_push(shop: Shop) -> None:
    (agent,) = (row["pid"] for row in shop.cluster.processes() if row["name"] == "w2.agent")
    (port,) = ports_of(agent)
    repository = f"http://127.0.0.1:{port}/v2/shop/web"
    assert "401 Unauthorized" in request_from_container(shop, f"{repository}/manifests/1")
    assert "401 Unauthorized" in request_from_container(
        shop, f"{repository}/blobs/uploads/", "--post-data", "x"
    )
    # Transfers between nodes are authenticated with certificates.
    (address,) = (row["address"] for row in shop.cluster.nodes() if row["name"] == "w2")
    output = request_from_container(shop, f"http://{address}:7418/v2/shop/web/manifests/1")
    assert "HTTP/" not in output

    build(shop.builder, "spied:1", BUSYBOX, 4 * MIB, 10)
    responses = []

    def spy() -> None:
        """Attempt an upload while the builder's engine is pushing to this process."""
        (port,) = ports_of(os.getpid())
        uploads = f"http://127.0.0.1:{port}/v2/shop/spied/blobs/uploads/"
        responses.append(request_from_container(shop, uploads, "--post-data", "x"))

    push(shop.builder, shop.cluster, "spied:1", "shop/spied:1", cut=(MIB, spy))
    assert "401 Unauthorized" in responses[0]


def test_unknown_internal_image_is_rejected_without_external_lookup(shop: Shop) -> None:
    shop.file.write_text("name: shop\nservices: {new: {image: 'skep.internal/shop/nginx'}}\n")
    result = shop.cluster.run("stack", "deploy", "-c", str(shop.file))
    assert result.returncode != 0
    assert "image skep.internal/shop/nginx:latest not found in the cluster" in result.stderr


def test_push_resumes_after_leader_change(shop: Shop) -> None:
    build(shop.builder, "late:1", BUSYBOX, 2 * MIB, 4)
    build(shop.builder, "late:2", "late:1", 20 * MIB, 5)
    lost = shop.cluster.leader()
    sent = push(
        shop.builder,
        shop.cluster,
        "late:2",
        "shop/late:1",
        cut=(10 * MIB, lambda: shop.cluster.kill(lost)),
    )
    shop.cluster.start(lost)
    assert sent.image in {image.reference for image in shop.cluster.sdk.images.list()}
    assert 20 * MIB < sent.sent_bytes < 21 * MIB, "a complete layer must not be uploaded again"


def test_concurrent_pushes_of_one_name_both_succeed(shop: Shop) -> None:
    for tag, size in (("1", 5), ("2", 6)):
        build(shop.builder, f"twin:{tag}", "base:1", size * MIB, 10 + size)
    both = push_all(
        shop.builder, shop.cluster, ("twin:1", "shop/twin:1"), ("twin:2", "shop/twin:1")
    )
    names = {sent.image for sent in both}
    assert len(names) == 2
    assert names <= {image.reference for image in shop.cluster.sdk.images.list()}


def test_node_that_joins_later_fetches_its_images(shop: Shop) -> None:
    build(shop.builder, "old:1", "base:1", MIB, 20)
    sent = push(shop.builder, shop.cluster, "old:1", "shop/old:1")
    eventually(lambda: len(nodes_with(shop, "shop/old")) == 2, WITHIN_S, "a second copy")
    shop.cluster.skep("node", "rm", "--force", "w3", within_s=WITHIN_S)
    shop.cluster.skep("local", "start", "w3", within_s=WITHIN_S)
    use_engines(shop.cluster, {"w3": shop.shared_engine})
    create = ("service", "create", "--name", "old", "--constraint", "node.hostname==w3")
    words = ("--stop-grace-period", "0s", sent.image, "--", "sleep", "10000")
    shop.cluster.skep(*create, *words, within_s=WITHIN_S)
    assert {row["node"] for row in shop.cluster.running("old")} == {"w3"}
    shop.cluster.skep("service", "rm", "old", within_s=WITHIN_S)


def test_push_uses_node_with_space_or_reports_none(shop: Shop) -> None:
    build(shop.builder, "large:1", BUSYBOX, 10 * MIB, 6)
    preferred = nodes_with(shop, "shop/api")
    with small_disks(shop.cluster, preferred, 6 * MIB):
        push(shop.builder, shop.cluster, "large:1", "shop/large:1")
        assert nodes_with(shop, "shop/large") == {"w1", "w2", "w3"} - preferred
    with (
        small_disks(shop.cluster, ("w1", "w2", "w3"), 6 * MIB),
        pytest.raises(FailedPrecondition, match="no node has space left for images"),
    ):
        push(shop.builder, shop.cluster, "large:1", "shop/larger:1")


def reachable_registry(shop: Shop, **options: Any) -> Registry:
    """Return a registry that the nodes and their engines can reach."""
    if podman.IS_ENABLED:
        pytest.skip("Podman's configuration would have to allow this registry")
    network, _, _ = shop.cluster.nodes()[0]["address"].rpartition(".")
    return Registry(host=f"{network}.{HOST_NUMBER}", **options)


def test_each_layer_is_pulled_from_registry_once(shop: Shop) -> None:
    image = make_image({"data": random.Random(7).randbytes(5 * MIB)})
    with served(reachable_registry(shop)) as registry:
        shop.deploy(registry.put("team/web", "1", image))
        # Exclude the image configuration, which an engine also reads to resolve a tag.
        layers = {f"GET /v2/team/web/blobs/{each}" for each in image.blobs if each != image.id}
        assert sorted(each for each in registry.requests if each in layers) == sorted(layers)
    assert {row["node"] for row in shop.cluster.running("shop_web")} == {"w1", "w2", "w3"}


def test_a_task_starts_while_its_registry_is_down(shop: Shop) -> None:
    image = make_image({"data": b"8"})
    create = ("service", "create", "--name", "late", "--constraint", "node.hostname==w1")
    quick = ("--stop-grace-period", "0s")
    with served(reachable_registry(shop)) as registry:
        name = registry.put("team/late", "1", image)
        shop.cluster.skep(*create, *quick, name, "--", "sleep", "10000", within_s=WITHIN_S)
    move = ("--constraint-rm", "node.hostname==w1", "--constraint-add", "node.hostname==w2")
    shop.cluster.skep("service", "update", "late", *move, within_s=WITHIN_S)
    assert {row["node"] for row in shop.cluster.running("late")} == {"w2"}
    shop.cluster.skep("service", "rm", "late", within_s=WITHIN_S)


def test_private_image_is_served_only_to_stacks_with_credentials(shop: Shop) -> None:
    image = make_image({"data": b"9"})
    with served(reachable_registry(shop, auth="token", users={"ci": "honey"})) as registry:
        name = registry.put("team/secret", "1", image)
        login = ("registry", "login", "-u", "ci", "-p", "honey", f"shop@{registry.server}")
        shop.cluster.skep(*login)
        shop.deploy(name)
        # Every node now has the image. Other stacks know only its name.
        create = ("service", "create", "--name", "spy", "--no-resolve-image", "--detach")
        for spied in (name, f"{name}@{image.digest}"):
            shop.cluster.skep(*create, spied, "--", "sleep", "10000")
            eventually(
                lambda: "requires authentication" in shop.cluster.skep("why", "spy"),
                30.0,
            )
            assert not shop.cluster.running("spy")
            shop.cluster.skep("service", "rm", "spy", within_s=WITHIN_S)


def cached_on(shop: Shop, service: str) -> tuple[str, ...]:
    """Return the nodes that have verified their copy of a service's registry image."""
    return shop.cluster.sdk.services.get(service).cached_images[0].nodes


@pytest.mark.parametrize("failure", ["expired-login", *(["rate-limit"] if IS_LONG else [])])
def test_single_replica_survives_its_node_and_its_registry(shop: Shop, failure: str) -> None:
    cluster, image = shop.cluster, make_image({"data": failure.encode()})
    options = {"auth": "token", "users": {"ci": "honey"}} if failure == "expired-login" else {}
    with served(reachable_registry(shop, **options)) as registry:
        if options:
            cluster.skep("registry", "login", "-u", "ci", "-p", "honey", registry.server)
        name = registry.put_list("team/solo", "1", image, "amd64")
        for node in ("w2", "w3"):
            cluster.skep("node", "update", node, "--availability", "pause")
        create = ("service", "create", "--name", "solo", "--stop-grace-period", "0s")
        cluster.skep(*create, name, "--", "sleep", "10000", within_s=WITHIN_S)
        eventually(lambda: len(cached_on(shop, "solo")) == 2, WITHIN_S, "two copies")
        (second,) = {*cached_on(shop, "solo")} - {"w1"}
        blobs = cluster.home / f"default/nodes/{second}/images/blobs"
        assert all((blobs / digest.removeprefix("sha256:")).exists() for digest in image.blobs)

        registry.users, registry.fail_status = {}, 0 if options else 429
        # The task must start on the node that has no copy, and the other engine lacks the image.
        (third,) = {"w2", "w3"} - {second}
        cluster.skep("node", "update", third, "--availability", "active")
        cluster.kill("w1.agent")
        eventually(lambda: [t["node"] for t in cluster.running("solo")] == [third], WITHIN_S)
        eventually(lambda: cached_on(shop, "solo") == ("w2", "w3"), WITHIN_S, "a new second copy")

        cluster.kill(f"{second}.agent")
        # Other services' images may have lost a copy already.
        warning = f"only one copy of image {registry.server}/team/solo"
        eventually(lambda: warning in cluster.skep("service", "ls"), WITHIN_S)
        assert warning in cluster.skep("why", "solo")
        cluster.start("w1.agent", f"{second}.agent")
        cluster.skep("node", "update", second, "--availability", "active")
        eventually(lambda: len(cached_on(shop, "solo")) == 2, WITHIN_S, "two copies again")
        cluster.skep("service", "rm", "solo", within_s=WITHIN_S)
        eventually(lambda: all(row["status"] == "ready" for row in cluster.nodes()), WITHIN_S)
