"""Which nodes have copies of an image, and which images are kept."""

from __future__ import annotations

from typing import Any

from skep.domain.base import NodeId, pairs, replace
from skep.domain.rows.images import PORT_ATTRIBUTE, Blob, Image, ImageCopy, image_id
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.manager.images.core.copies import (
    REPLACE_AFTER_NS,
    UNUSED_GRACE_NS,
    place_replicas,
    rank_nodes,
    replacement_due_at_ns,
    unused_images,
)
from tests.unit.manager.build import node

DIGEST = f"sha256:{'a' * 64}"


def keeping(name: str, **changes: Any) -> Node:
    of = node(name, **changes)
    return replace(
        of, description=replace(of.description, attributes=pairs({PORT_ATTRIBUTE: "7418"}))
    )


def image(name: str = "shop/web", *on: str, digest: str = DIGEST, **changes: Any) -> Image:
    copies = tuple(ImageCopy(node_id=NodeId(each), is_complete=True) for each in on)
    row = Image(
        id=image_id(name, digest),
        name=name,
        digest=digest,
        blobs=(Blob(digest=digest, size_bytes=1000),),
        copies=copies,
    )
    return replace(row, **changes)


def planned(of: Image, *nodes: Node, now_ns: int = 0) -> list[str]:
    """The nodes that should have an image; those that lack it with a question mark."""
    there = {each.id: each for each in nodes}
    after = place_replicas(of, rank_nodes(of.name, [of], nodes), there, now_ns)
    return [copy.node_id + ("" if copy.is_complete else "?") for copy in after.copies]


def test_an_image_is_on_two_nodes() -> None:
    nodes = [keeping(name) for name in ("n1", "n2", "n3")]
    first, second = planned(image("shop/web", "n1"), *nodes)
    assert first == "n1"
    assert second in ("n2?", "n3?")
    assert planned(image("shop/web", "n1", "n2", "n3"), *nodes) == ["n1", "n2"]
    assert planned(image("shop/web", "n1"), nodes[0], node("n2")) == ["n1"]


def test_a_drained_node_gives_its_copy_away_before_it_loses_it() -> None:
    drained = keeping("n1", availability=Availability.DRAIN)
    nodes = (drained, keeping("n2"), keeping("n3"))
    assert planned(image("shop/web", "n1", "n2"), *nodes) == ["n1", "n2", "n3?"]
    assert planned(image("shop/web", "n1", "n2", "n3"), *nodes) == ["n2", "n3"]


def test_a_lost_node_is_replaced_after_a_while_and_a_removed_one_at_once() -> None:
    lost = keeping("n1", state=NodeState.DOWN, updated_at_ns=10)
    nodes = (lost, keeping("n2"), keeping("n3"))
    of = image("shop/web", "n1", "n2")
    assert planned(of, *nodes, now_ns=20) == ["n1", "n2"]
    due = replacement_due_at_ns(of, {each.id: each for each in nodes})
    assert due == 10 + REPLACE_AFTER_NS
    assert planned(of, *nodes, now_ns=due) == ["n1", "n2", "n3?"]
    assert planned(of, *nodes[1:]) == ["n2", "n3?"]


def test_another_node_takes_the_image_of_one_that_has_no_room() -> None:
    full = ImageCopy(node_id=NodeId("n2"), problem="full")
    of = image("shop/web", "n1")
    of = replace(of, copies=(*of.copies, full))
    assert planned(of, *(keeping(name) for name in ("n1", "n2", "n3"))) == ["n1", "n2?", "n3?"]


def test_a_stacks_images_are_on_the_same_nodes() -> None:
    nodes = [keeping(name) for name in ("n1", "n2", "n3", "n4")]
    for name in ("n1", "n2", "n3", "n4"):
        images = [image("shop/web", name), image("bank/web", "n1")]
        assert rank_nodes("shop/db", images, nodes)[0].id == name
    assert rank_nodes("shop-pr-7/web", [image("shop/web", "n4")], nodes)[0].id == "n4"
    newest = image("shop/web", "n3", digest=f"sha256:{'b' * 64}", pushed_at_ns=5)
    large = image("shop/db", "n1", blobs=(Blob(digest=DIGEST, size_bytes=10**9),))
    assert rank_nodes("shop/web", [newest, large], nodes)[0].id == "n3"


def test_images_are_kept_while_services_need_them_or_may_begin_to() -> None:
    old, used, new = (
        image(digest=f"sha256:{letter * 64}", pushed_at_ns=at)
        for letter, at in (("1", 0), ("2", 1), ("3", UNUSED_GRACE_NS))
    )
    assert unused_images([new, used, old], {used.id}, UNUSED_GRACE_NS + 1) == [old]
