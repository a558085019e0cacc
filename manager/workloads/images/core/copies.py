"""Replica placement and retention for images.

Images of the same stack, and of its previews such as "shop-pr-7", are placed on the same nodes
where possible, so that shared layers are stored and transferred only once.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Container, Iterable, Mapping

from skep.domain.base import SECOND_NS, NodeId, lookup, replace
from skep.domain.options.constraints import are_met
from skep.domain.rows.images import PORT_ATTRIBUTE, Image, ImageCopy, builtin_images
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Service

Nodes = Mapping[NodeId, Node]

REPLICA_COUNT = 2
# Long enough for a machine to reboot.
REPLACE_AFTER_NS = 300 * SECOND_NS
# How long a newly pushed image is retained before a service must reference it.
UNUSED_GRACE_NS = 3600 * SECOND_NS


def stack_of(name: str) -> str:
    """Return the stack that an image name belongs to, or "" if none."""
    stack, slash, _ = name.partition("/")
    return stack if slash else ""


def _family(name: str) -> str:
    """Return the first word of the image's stack name, which groups related stacks."""
    return re.split("[-_.]", stack_of(name), maxsplit=1)[0]


def can_store_images(node: Node | None) -> bool:
    """Return whether a node can receive images and is not being drained."""
    return (
        node is not None
        and node.is_responsive
        and node.availability is not Availability.DRAIN
        and lookup(node.description.attributes, PORT_ATTRIBUTE) is not None
    )


def rank_nodes(
    name: str, images: Iterable[Image], nodes: Iterable[Node], services: Iterable[Service] = ()
) -> list[Node]:
    """Return the nodes that can store an image with this name, best first.

    Nodes that meet the constraints of the `services` that use it come first, because a node can
    read what it stores. Next are nodes that have its latest version, then nodes with the most image
    data from related stacks. A stable hash breaks ties.
    """
    family, bytes_on, latest_push = _family(name), dict[NodeId, int](), dict[NodeId, int]()
    for image in images:
        if _family(image.name) != family:
            continue
        for copy in image.copies:
            if copy.is_complete:
                size = bytes_on.get(copy.node_id, 0) + image.size_bytes
                bytes_on[copy.node_id] = size
                if image.name == name:
                    latest_push[copy.node_id] = max(
                        latest_push.get(copy.node_id, 0), image.pushed_at_ns
                    )

    placements = {
        constraints
        for service in services
        if (constraints := service.spec.task.placement.constraints)
        and any(image.repository == name for image in builtin_images(service.spec))
    }

    def rank(node: Node) -> tuple[bool, int, int, bytes]:
        is_excluded = not any(are_met(constraints, node) for constraints in placements)
        tie_breaker = hashlib.sha256(f"{family}/{node.id}".encode()).digest()
        return is_excluded, -latest_push.get(node.id, 0), -bytes_on.get(node.id, 0), tie_breaker

    return sorted((node for node in nodes if can_store_images(node)), key=rank)


def place_replicas(image: Image, candidates: Iterable[Node], nodes: Nodes, now_ns: int) -> Image:
    """Return the image with a new replica assigned for each lost or drained node.

    Existing replicas are retained until there are enough complete replacements.
    """
    copies = [copy for copy in image.copies if copy.node_id in nodes]
    durable = [
        copy for copy in copies if not copy.problem and _is_durable(nodes[copy.node_id], now_ns)
    ]
    holders = {copy.node_id for copy in copies}
    for node in candidates if len(durable) < REPLICA_COUNT else ():
        if len(durable) >= REPLICA_COUNT:
            break
        if node.id not in holders:
            durable.append(ImageCopy(node_id=node.id))
            copies.append(durable[-1])
    complete = [copy for copy in durable if copy.is_complete]
    if len(complete) >= REPLICA_COUNT:
        if len(complete) > REPLICA_COUNT:
            # An image that is pushed again while its nodes are down must keep the new copy.
            complete.sort(key=lambda copy: nodes[copy.node_id].state is not NodeState.READY)
        copies = complete[:REPLICA_COUNT]
    return image if tuple(copies) == image.copies else replace(image, copies=tuple(copies))


def replacement_due_at_ns(image: Image, nodes: Nodes) -> int | None:
    """Return the earliest time at which a replica on a down node is replaced, if any."""
    holders = (nodes.get(copy.node_id) for copy in image.copies)
    times = (
        node.updated_at_ns + REPLACE_AFTER_NS
        for node in holders
        if node and node.state is NodeState.DOWN
    )
    return min(times, default=None)


def unused_images(images: Iterable[Image], used: Container[str], now_ns: int) -> list[Image]:
    """Return the unused images, oldest first. Recently pushed images are exempt."""
    oldest_first = sorted(images, key=lambda image: (image.pushed_at_ns, image.id))
    return [
        image
        for image in oldest_first
        if image.id not in used and now_ns - image.pushed_at_ns >= UNUSED_GRACE_NS
    ]


def _is_durable(node: Node, now_ns: int) -> bool:
    """Return whether a node's replica counts toward the replica total.

    A node that went down recently still counts, because it may come back.
    """
    if node.availability is Availability.DRAIN:
        return False
    return node.state is not NodeState.DOWN or now_ns - node.updated_at_ns < REPLACE_AFTER_NS
