"""Images that a cluster keeps itself, with real engines: one builds and is w1's, w2 and w3 have
another one."""

from __future__ import annotations

import os
import random
import re
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

from skep.client import Refused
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
from tests.support.netcluster import why_not
from tests.support.registry import Registry, served

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    if reason := why_not("containers"):
        pytest.skip(reason)
    with image_shop(tmp_path_factory.mktemp("shop")) as made:
        build(made.builder, "base:1", BUSYBOX, 20 * MIB, 1)
        yield made


def test_a_release_reaches_every_node_by_its_changed_layer_alone(shop: Shop) -> None:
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
    names = [name for each in shop.other.get("/images/json") for name in each["RepoTags"] or ()]
    assert not [name for name in names if name.startswith("127.")], "only names of the cluster"

    # Under another name, nothing is new.
    assert push(shop.builder, shop.cluster, "web:2", "shop/api:1").sent_bytes == 0


def nodes_with(shop: Shop, name: str) -> set[str]:
    """The nodes that have all of the only image with this name."""
    names = {node.id: node.name for node in shop.cluster.sdk.nodes.list()}
    (image,) = (each for each in shop.cluster.sdk.images.list() if each.name == name)
    return {names[copy.node_id] for copy in image.copies if copy.is_complete}


def test_each_image_is_on_two_nodes_which_give_it_away_when_drained(shop: Shop) -> None:
    eventually(lambda: len(nodes_with(shop, "shop/api")) == 2, WITHIN_S)
    drained = min(nodes_with(shop, "shop/api"))
    shop.cluster.skep("node", "update", drained, "--availability", "drain")

    def is_replaced() -> bool:
        there = nodes_with(shop, "shop/api")
        return len(there) == 2 and drained not in there

    eventually(is_replaced, WITHIN_S, "another has a copy")
    shop.cluster.skep("node", "update", drained, "--availability", "active")


def ports_of(pid: int) -> list[str]:
    """The ports of the machine's loopback address at which a process listens."""
    listening = subprocess.run(("ss", "-ltnpH"), capture_output=True, text=True, check=True).stdout
    return re.findall(rf"127\.0\.0\.1:(\d+) .*pid={pid},", listening)


def asked_by_stranger(shop: Shop, url: str, *options: str) -> str:
    """What a container in the machine's own network is answered."""
    command = ["wget", "-S", "-O-", *options, url]
    host = {"NetworkMode": "host"}
    made = shop.other.call(
        "POST", "/containers/create", {"Image": BUSYBOX, "Cmd": command, "HostConfig": host}
    )
    path = f"/containers/{made['Id']}"
    shop.other.call("POST", f"{path}/start")
    assert shop.other.call("POST", f"{path}/wait")["StatusCode"] == 1
    said = str(shop.other.call("GET", f"{path}/logs?stderr=1&stdout=1"))
    shop.other.call("DELETE", path)
    return said


def test_containers_in_the_machines_network_neither_read_nor_push(shop: Shop) -> None:
    (agent,) = (row["pid"] for row in shop.cluster.processes() if row["name"] == "w2.agent")
    (port,) = ports_of(agent)
    repository = f"http://127.0.0.1:{port}/v2/shop/web"
    assert "401 Unauthorized" in asked_by_stranger(shop, f"{repository}/manifests/1")
    assert "401 Unauthorized" in asked_by_stranger(
        shop, f"{repository}/blobs/uploads/", "--post-data", "x"
    )
    # Where nodes give each other images, they know each other by certificates.
    (address,) = (row["address"] for row in shop.cluster.nodes() if row["name"] == "w2")
    said = asked_by_stranger(shop, f"http://{address}:7418/v2/shop/web/manifests/1")
    assert "HTTP/" not in said

    build(shop.builder, "spied:1", BUSYBOX, 4 * MIB, 10)
    answers = []

    def spy() -> None:
        """While the builder's engine pushes to this process."""
        (port,) = ports_of(os.getpid())
        uploads = f"http://127.0.0.1:{port}/v2/shop/spied/blobs/uploads/"
        answers.append(asked_by_stranger(shop, uploads, "--post-data", "x"))

    push(shop.builder, shop.cluster, "spied:1", "shop/spied:1", cut=(MIB, spy))
    assert "401 Unauthorized" in answers[0]


def test_an_unknown_image_is_refused_and_never_looked_for_elsewhere(shop: Shop) -> None:
    shop.file.write_text("name: shop\nservices: {new: {image: 'skep.internal/shop/nginx'}}\n")
    done = shop.cluster.run("stack", "deploy", "-c", str(shop.file))
    assert done.returncode != 0
    assert "image skep.internal/shop/nginx:latest not found in the cluster" in done.stderr


def test_a_push_goes_on_by_itself_when_another_manager_leads(shop: Shop) -> None:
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
    assert 20 * MIB < sent.sent_bytes < 21 * MIB, "a layer that was complete isn't sent again"


def test_two_pushes_of_one_name_at_a_time_both_succeed(shop: Shop) -> None:
    for tag, size in (("1", 5), ("2", 6)):
        build(shop.builder, f"twin:{tag}", "base:1", size * MIB, 10 + size)
    both = push_all(
        shop.builder, shop.cluster, ("twin:1", "shop/twin:1"), ("twin:2", "shop/twin:1")
    )
    names = {sent.image for sent in both}
    assert len(names) == 2
    assert names <= {image.reference for image in shop.cluster.sdk.images.list()}


def test_a_node_that_joins_later_gets_what_its_tasks_need(shop: Shop) -> None:
    build(shop.builder, "old:1", "base:1", MIB, 20)
    sent = push(shop.builder, shop.cluster, "old:1", "shop/old:1")
    eventually(lambda: len(nodes_with(shop, "shop/old")) == 2, WITHIN_S, "a second copy")
    shop.cluster.skep("node", "rm", "--force", "w3", within_s=WITHIN_S)
    shop.cluster.skep("local", "start", "w3", within_s=WITHIN_S)
    use_engines(shop.cluster, {"w3": shop.other})
    create = ("service", "create", "--name", "old", "--constraint", "node.hostname==w3")
    words = ("--stop-grace-period", "0s", sent.image, "--", "sleep", "10000")
    shop.cluster.skep(*create, *words, within_s=WITHIN_S)
    assert {row["node"] for row in shop.cluster.running("old")} == {"w3"}
    shop.cluster.skep("service", "rm", "old", within_s=WITHIN_S)


def test_an_image_goes_to_a_node_with_room_and_without_one_that_is_said(shop: Shop) -> None:
    build(shop.builder, "large:1", BUSYBOX, 10 * MIB, 6)
    preferred = nodes_with(shop, "shop/api")
    with small_disks(shop.cluster, preferred, 6 * MIB):
        push(shop.builder, shop.cluster, "large:1", "shop/large:1")
        assert nodes_with(shop, "shop/large") == {"w1", "w2", "w3"} - preferred
    with (
        small_disks(shop.cluster, ("w1", "w2", "w3"), 6 * MIB),
        pytest.raises(Refused, match="no node has space left for images"),
    ):
        push(shop.builder, shop.cluster, "large:1", "shop/larger:1")


def reachable(shop: Shop, **about: Any) -> Registry:
    """A registry that the nodes and their engines reach."""
    if podman.IS_WANTED:
        pytest.skip("its own settings would have to allow this registry")
    network, _, _ = shop.cluster.nodes()[0]["address"].rpartition(".")
    return Registry(host=f"{network}.{HOST_NUMBER}", **about)


def test_an_image_of_a_registry_leaves_it_once(shop: Shop) -> None:
    image = make_image({"data": random.Random(7).randbytes(5 * MIB)})
    with served(reachable(shop)) as registry:
        shop.deploy(registry.put("team/web", "1", image))
        # To find the digest of a tag, an engine reads the configuration as well.
        layers = {f"GET /v2/team/web/blobs/{each}" for each in image.blobs if each != image.id}
        assert sorted(each for each in registry.asked if each in layers) == sorted(layers)
    assert {row["node"] for row in shop.cluster.running("shop_web")} == {"w1", "w2", "w3"}


def test_a_task_starts_while_its_registry_is_down(shop: Shop) -> None:
    image = make_image({"data": b"8"})
    create = ("service", "create", "--name", "late", "--constraint", "node.hostname==w1")
    quick = ("--stop-grace-period", "0s")
    with served(reachable(shop)) as registry:
        name = registry.put("team/late", "1", image)
        shop.cluster.skep(*create, *quick, name, "--", "sleep", "10000", within_s=WITHIN_S)
    move = ("--constraint-rm", "node.hostname==w1", "--constraint-add", "node.hostname==w2")
    shop.cluster.skep("service", "update", "late", *move, within_s=WITHIN_S)
    assert {row["node"] for row in shop.cluster.running("late")} == {"w2"}
    shop.cluster.skep("service", "rm", "late", within_s=WITHIN_S)


def test_a_node_gives_a_private_image_only_to_stacks_with_its_login(shop: Shop) -> None:
    image = make_image({"data": b"9"})
    with served(reachable(shop, auth="token", users={"ci": "honey"})) as registry:
        name = registry.put("team/secret", "1", image)
        login = ("registry", "login", "-u", "ci", "-p", "honey", f"shop@{registry.server}")
        shop.cluster.skep(*login)
        shop.deploy(name)
        # Every node has it now. Others only know what it is called.
        create = ("service", "create", "--name", "spy", "--no-resolve-image", "--detach")
        for spied in (name, f"{name}@{image.digest}"):
            shop.cluster.skep(*create, spied, "--", "sleep", "10000")
            eventually(
                lambda: "requires authentication" in shop.cluster.skep("service", "why", "spy"),
                30.0,
            )
            assert not shop.cluster.running("spy")
            shop.cluster.skep("service", "rm", "spy", within_s=WITHIN_S)
