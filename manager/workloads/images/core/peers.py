"""Peer-to-peer distribution of registry images: source selection and authorization.

The nodes that use an image are ordered deterministically per image. Each node fetches from an
earlier one, forming a tree in which only the root pulls from the registry. This cannot deadlock,
even if managers briefly disagree about the set of nodes.
"""

from __future__ import annotations

import hashlib

from skep.domain.messages.images import PulledSources
from skep.domain.rows.images import pulled_images
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Registry, Revision, Service
from skep.domain.spec.imagename import select_credentials
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services import revisions
from skep.manager.workloads.images.core.copies import REPLICA_COUNT, can_store_images
from skep.manager.workloads.images.core.registry import address_of

# Number of nodes that fetch an image from the same peer.
FANOUT = 2


def pulled_sources(view: View, digest: str, reader: str) -> PulledSources:
    """Return the peers from which a node should fetch a registry image."""
    nodes = _nodes_using(view, digest, reader)
    position = next((position for position, node in enumerate(nodes) if node.id == reader), None)
    if position is None:
        return PulledSources()
    ancestors, parent = list[Node](), position
    while parent:
        parent = (parent - 1) // FANOUT
        ancestors.append(nodes[parent])
    fallbacks = [
        node for node in nodes[: REPLICA_COUNT + 1] if node not in ancestors and node.id != reader
    ]
    return PulledSources(
        preferred=tuple(address for node in ancestors if (address := address_of(node))),
        fallbacks=tuple(address for node in fallbacks if (address := address_of(node))),
        is_cache_node=position < REPLICA_COUNT,
        has_fallbacks=any(can_store_images(node) and node.id != reader for node in view.all(Node)),
    )


def may_read_pulled(view: View, node_id: str, repository: str, digest: str, login: str) -> bool:
    """Return whether a node may fetch a registry image from a peer.

    The node must have a task that uses the image, and the task's stack must have access to the
    credentials named by `login`. An empty `login` means that none are required.
    """
    logins = [row.name for row in view.all(Registry)]
    for task in view.tasks_of_node(node_id):
        spec = revisions.spec_of(view, task.service_id, task.revision)
        if task.is_terminal or task.is_reported or spec is None:
            continue
        stack = revisions.stack_name(view, view.get(Service, task.service_id))
        for name in pulled_images(spec):
            is_match = (name.name, name.digest) == (repository, digest)
            if is_match and login in ("", select_credentials(logins, name.server, stack)):
                return True
    return False


def _nodes_using(view: View, digest: str, reader: str) -> list[Node]:
    """Return the nodes that run or have run this image, in the image's peer order."""
    node_ids = dict[str, None]()
    specs = {
        (row.service_id, row.task_revision or row.number)
        for row in view.all(Revision)
        if any(name.digest == digest for name in pulled_images(row.spec))
    }
    for service_id in {id_ for id_, _ in specs}:
        for task in view.tasks_of_service(service_id, include_extra=True):
            if task.node_id and not task.is_reported and (service_id, task.revision) in specs:
                node_ids[task.node_id] = None
    nodes = (view.get(Node, id_) for id_ in node_ids)
    reachable = [
        node for node in nodes if node is not None and (node.id == reader or address_of(node))
    ]
    return sorted(
        reachable, key=lambda node: hashlib.sha256(f"{digest}/{node.id}".encode()).digest()
    )
