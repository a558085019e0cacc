"""Images of registries, which nodes give each other: who asks whom, and who may.

All nodes that use an image have an order, which depends on the image and on nothing else. Each gets
it from one before it, so that they form a tree, of which only the root asks the registry. Managers
may know different nodes for a moment; still no two nodes ever wait for each other.
"""

from __future__ import annotations

import hashlib

from skep.domain.messages.images import PulledSources
from skep.domain.rows.images import pulled_images
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Registry, Revision, Service
from skep.domain.spec.imagename import login_for
from skep.manager.images.core.copies import COPIES, can_keep
from skep.manager.images.core.registry import address_of
from skep.manager.services import revisions
from skep.manager.store.core.tables import View

# How many nodes get an image from the same one.
BRANCHES = 2


def pulled_sources(view: View, digest: str, reader: str) -> PulledSources:
    """Where a node gets an image of a registry."""
    nodes = _users(view, digest, reader)
    place = next((place for place, node in enumerate(nodes) if node.id == reader), None)
    if place is None:
        return PulledSources()
    before, above = list[Node](), place
    while above:
        above = (above - 1) // BRANCHES
        before.append(nodes[above])
    others = [node for node in nodes[: COPIES + 1] if node not in before and node.id != reader]
    return PulledSources(
        first=tuple(address for node in before if (address := address_of(node))),
        others=tuple(address for node in others if (address := address_of(node))),
        is_keeper=place < COPIES,
        are_others=any(can_keep(node) and node.id != reader for node in view.all(Node)),
    )


def may_read_pulled(view: View, node_id: str, repository: str, digest: str, login: str) -> bool:
    """Whether a node has a task that uses an image of a registry, and whose stack may use this
    login there ("": none is needed)."""
    logins = [row.name for row in view.all(Registry)]
    for task in view.tasks_of_node(node_id):
        spec = revisions.spec_of(view, task.service_id, task.revision)
        if task.is_terminal or spec is None:
            continue
        stack = revisions.stack_name(view, view.get(Service, task.service_id))
        for name in pulled_images(spec):
            is_it = (name.name, name.digest) == (repository, digest)
            if is_it and login in ("", login_for(logins, name.server, stack)):
                return True
    return False


def _users(view: View, digest: str, reader: str) -> list[Node]:
    """The nodes with tasks that run this image, or have run it, in the image's order."""
    found = dict[str, None]()
    specs = {
        (row.service_id, row.task_revision or row.number)
        for row in view.all(Revision)
        if any(name.digest == digest for name in pulled_images(row.spec))
    }
    for service_id in {each for each, _ in specs}:
        for task in view.tasks_of_service(service_id):
            if task.node_id is not None and (service_id, task.revision) in specs:
                found[task.node_id] = None
    nodes = (view.get(Node, each) for each in found)
    able = [node for node in nodes if node is not None and (node.id == reader or address_of(node))]
    return sorted(able, key=lambda node: hashlib.sha256(f"{digest}/{node.id}".encode()).digest())
