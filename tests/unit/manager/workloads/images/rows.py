"""Builders for pushed and pulled images, and for the nodes that have them."""

from __future__ import annotations

from typing import Any

from skep.domain.base import NodeId, pairs, replace
from skep.domain.rows.images import PORT_ATTRIBUTE, Blob, Image, ImageCopy, image_id
from skep.domain.rows.nodes import Node
from skep.domain.spec.service import DOCKER, ServiceSpec
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import node, service_spec, task

DIGEST = f"sha256:{'a' * 64}"
PULLED_DIGEST = f"sha256:{'a' * 64}"
REPOSITORY = "ghcr.io/acme/web"


def image_node(name: str, **changes: Any) -> Node:
    row = node(name, **changes)
    return replace(
        row, description=replace(row.description, attributes=pairs({PORT_ATTRIBUTE: "7418"}))
    )


def image(name: str = "shop/web", *on: str, digest: str = DIGEST, **changes: Any) -> Image:
    copies = tuple(ImageCopy(node_id=NodeId(node_id), is_complete=True) for node_id in on)
    row = Image(
        id=image_id(name, digest),
        name=name,
        digest=digest,
        blobs=(Blob(digest=digest, size_bytes=1000),),
        copies=copies,
    )
    return replace(row, **changes)


def numbered_node(number: int) -> Node:
    row = node(f"n{number}")
    description = replace(
        row.description, address=f"10.0.0.{number}", attributes=pairs({PORT_ATTRIBUTE: "7"})
    )
    return replace(row, description=description)


def web(name: str = "web") -> ServiceSpec:
    spec = service_spec(name)
    run = replace(spec.task.run, image=f"{REPOSITORY}:1", image_digest=PULLED_DIGEST)
    return replace(spec, task=replace(spec.task, run=run, engine=DOCKER))


def cluster(*on: int, nodes: int = 12) -> MemoryStore:
    """Return a cluster in which the given nodes run the image."""
    store = MemoryStore(*(numbered_node(number) for number in range(nodes)))
    service = store.create(web())
    for number in on:
        row = task(f"t{number}", service_id=service.id, node_id=NodeId(f"n{number}"), slot=number)
        store.transact(lambda tx, row=row: tx.create(row))
    return store
