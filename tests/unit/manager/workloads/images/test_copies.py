"""Tests for the placement of image replicas and for image retention."""

from __future__ import annotations

from skep.domain.base import NodeId, replace
from skep.domain.rows.images import Blob, Image, ImageCopy
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.spec.service import DOCKER, Placement, RunSpec, ServiceSpec, TaskSpec
from skep.manager.workloads.images.core.copies import (
    REPLACE_AFTER_NS,
    UNUSED_GRACE_NS,
    place_replicas,
    rank_nodes,
    replacement_due_at_ns,
    unused_images,
)
from tests.unit.manager.build import node, service
from tests.unit.manager.workloads.images.rows import DIGEST, image, image_node


def planned(row: Image, *nodes: Node, now_ns: int = 0) -> list[str]:
    """Return the nodes that should store an image, marking incomplete copies with "?"."""
    by_id = {host.id: host for host in nodes}
    after = place_replicas(row, rank_nodes(row.name, [row], nodes), by_id, now_ns)
    return [copy.node_id + ("" if copy.is_complete else "?") for copy in after.copies]


def test_image_is_replicated_to_two_nodes() -> None:
    nodes = [image_node(name) for name in ("n1", "n2", "n3")]
    first, second = planned(image("shop/web", "n1"), *nodes)
    assert first == "n1"
    assert second in ("n2?", "n3?")
    assert planned(image("shop/web", "n1", "n2", "n3"), *nodes) == ["n1", "n2"]
    assert planned(image("shop/web", "n1"), nodes[0], node("n2")) == ["n1"]


def test_drained_node_keeps_its_copy_until_replaced() -> None:
    drained = image_node("n1", availability=Availability.DRAIN)
    nodes = (drained, image_node("n2"), image_node("n3"))
    assert planned(image("shop/web", "n1", "n2"), *nodes) == ["n1", "n2", "n3?"]
    assert planned(image("shop/web", "n1", "n2", "n3"), *nodes) == ["n2", "n3"]


def test_live_copy_is_not_dropped_in_favor_of_down_nodes() -> None:
    lost = [image_node(name, state=NodeState.DOWN) for name in ("n1", "n2")]
    assert planned(image("shop/web", "n1", "n2", "n3"), *lost, image_node("n3")) == ["n3", "n1"]


def test_down_node_is_replaced_after_delay_and_removed_node_immediately() -> None:
    lost = image_node("n1", state=NodeState.DOWN, updated_at_ns=10)
    nodes = (lost, image_node("n2"), image_node("n3"))
    row = image("shop/web", "n1", "n2")
    assert planned(row, *nodes, now_ns=20) == ["n1", "n2"]
    due = replacement_due_at_ns(row, {host.id: host for host in nodes})
    assert due == 10 + REPLACE_AFTER_NS
    assert planned(row, *nodes, now_ns=due) == ["n1", "n2", "n3?"]
    assert planned(row, *nodes[1:]) == ["n2", "n3?"]


def test_full_node_is_replaced_by_another() -> None:
    full = ImageCopy(node_id=NodeId("n2"), problem="full")
    row = image("shop/web", "n1")
    row = replace(row, copies=(*row.copies, full))
    assert planned(row, *(image_node(name) for name in ("n1", "n2", "n3"))) == ["n1", "n2?", "n3?"]


def test_images_of_a_stack_prefer_the_same_nodes() -> None:
    nodes = [image_node(name) for name in ("n1", "n2", "n3", "n4")]
    for name in ("n1", "n2", "n3", "n4"):
        images = [image("shop/web", name), image("bank/web", "n1")]
        assert rank_nodes("shop/db", images, nodes)[0].id == name
    assert rank_nodes("shop-pr-7/web", [image("shop/web", "n4")], nodes)[0].id == "n4"
    latest = image("shop/web", "n3", digest=f"sha256:{'b' * 64}", pushed_at_ns=5)
    large = image("shop/db", "n1", blobs=(Blob(digest=DIGEST, size_bytes=10**9),))
    assert rank_nodes("shop/web", [latest, large], nodes)[0].id == "n3"


def test_images_prefer_the_nodes_that_may_run_them() -> None:
    nodes = [image_node("n1"), replace(image_node("n2"), labels=(("trusted", "yes"),))]
    task = TaskSpec(
        run=RunSpec(image=f"skep.internal/shop/web@{DIGEST}"),
        engine=DOCKER,
        placement=Placement(constraints=("node.labels.trusted == yes",)),
    )
    services = [service(spec=ServiceSpec(name="web", task=task))]
    for name, best in (("shop/web", "n2"), ("shop/db", "n1")):
        assert rank_nodes(name, [image(name, "n1")], nodes, services)[0].id == best


def test_used_and_recently_pushed_images_are_retained() -> None:
    old, used, new = (
        image(digest=f"sha256:{letter * 64}", pushed_at_ns=at)
        for letter, at in (("1", 0), ("2", 1), ("3", UNUSED_GRACE_NS))
    )
    assert unused_images([new, used, old], {used.id}, UNUSED_GRACE_NS + 1) == [old]
