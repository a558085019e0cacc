"""The image replicator, which applies the rules in `core.copies` one repository at a time."""

from __future__ import annotations

import logging
from collections.abc import Hashable, Iterator, Mapping
from functools import partial

from skep.domain.base import SECOND_NS, NodeId
from skep.domain.rows.images import Image
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Revision, Service
from skep.domain.rows.releases import Release
from skep.domain.rows.stacks import StackRevision
from skep.manager.database.reconciler.index import LiveIndex
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.workloads.images.core.copies import (
    UNUSED_GRACE_NS,
    place_replicas,
    rank_nodes,
    replacement_due_at_ns,
    unused_images,
)
from skep.manager.workloads.images.core.usage import UsedImages, images_of
from skep.runtime.actor import Mailbox
from skep.runtime.env import Env

log = logging.getLogger(__name__)


class ImageReplicator(Reconciler):
    """A reconciler that replicates images across nodes and removes unused images."""

    kinds = frozenset((Image, Node, Revision, StackRevision, Release))

    def __init__(self, env: Env, mailbox: Mailbox[Hashable], store: Store, term: int) -> None:
        super().__init__(env, mailbox, store, term)
        self._used = LiveIndex(store, UsedImages)
        self.indexes = (self._used,)

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the names of all images."""
        return tuple({image.name: None for image in self.store.tables.all(Image)})

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the names of the images that a change may affect."""
        match change.row:
            case Image(name=name):
                return (name,)
            case Node():
                return self.all_keys()
        return tuple(id_.partition("@")[0] for id_ in images_of(change.row))

    async def reconcile(self, key: Hashable) -> None:
        """Remove unused images with this name and assign enough nodes to store the rest."""
        before = self._images_named(key)
        await self.update_if_due(partial(self._replicate, name=str(key)))
        images = self._images_named(key)
        nodes = {node.id: node for node in self.store.tables.all(Node)}
        for id_ in before.keys() | images.keys():
            _log_change(before.get(id_), images.get(id_), nodes)
        now_ns, deadlines = self.store.wall_ns, list[int]()
        for image in images.values():
            deadlines += [image.pushed_at_ns + UNUSED_GRACE_NS] if len(images) > 1 else []
            deadlines += [at for at in (replacement_due_at_ns(image, nodes),) if at is not None]
        if upcoming := [at for at in deadlines if at > now_ns]:
            self.requeue_after(key, (min(upcoming) - now_ns) / SECOND_NS)

    def _replicate(self, tx: Transaction, name: str) -> None:
        used, all_images = self._used.at(tx), list(tx.all(Image))
        named = [image for image in all_images if image.name == name]
        latest = max(named, key=lambda image: (image.pushed_at_ns, image.id), default=None)
        for image in unused_images(named, used, tx.now_ns):
            if image is not latest:
                tx.remove(Image, image.id)
                named.remove(image)
        nodes: dict[NodeId, Node] = {node.id: node for node in tx.all(Node)}

        def list_candidates() -> Iterator[Node]:
            # Ranking reads all services, and most passes need no node.
            yield from rank_nodes(name, all_images, nodes.values(), tx.all(Service))

        # An image without copies is waiting to be restored, and there is nothing to replicate yet.
        for image in (image for image in named if image.copies):
            updated = place_replicas(image, list_candidates(), nodes, tx.now_ns)
            if updated is not image:
                tx.update(updated)

    def _images_named(self, name: Hashable) -> dict[str, Image]:
        return {image.id: image for image in self.store.tables.all(Image) if image.name == name}


def _log_change(before: Image | None, after: Image | None, nodes: Mapping[NodeId, Node]) -> None:
    if after is None:
        log.info("image=%s removed=yes why=no service uses it", before and before.id)
    elif before is None or before.copies != after.copies:
        holders = (nodes.get(copy.node_id) for copy in after.copies)
        log.info("image=%s nodes=%s", after.id, ",".join(node.name for node in holders if node))
