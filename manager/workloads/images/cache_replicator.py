"""The reconciler that applies the rules in `core.cached`."""

from __future__ import annotations

from collections.abc import Hashable
from functools import partial

from skep.domain.rows.images import CachedImage
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Registry, Service
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.workloads.images.core.cached import (
    ImageUse,
    add_uses,
    list_cacheable,
    sync_cached_images,
)

CHANGED, PASS = "changed", "pass"
# A pass reads all services, so changes share one. By then, a new service's tasks have their nodes,
# which are the cheapest places for its copies.
DELAY_S = 1.0
# The number of services or images between pauses, which keep the leader responsive.
BATCH = 100


class CacheReplicator(Reconciler):
    """A reconciler that keeps each registry image in use on two nodes."""

    kinds = frozenset((CachedImage, Node, Registry, Service))

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the key that schedules a pass."""
        return (CHANGED,)

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the key that schedules a pass, unless the change cannot affect an image."""
        if isinstance(change.row, Service):
            rows = (row for row in (change.row, change.old) if isinstance(row, Service))
            is_relevant = any(list_cacheable(row.spec) for row in rows)
            return (CHANGED,) if is_relevant or self.store.tables.count(CachedImage) else ()
        return (CHANGED,)

    async def reconcile(self, key: Hashable) -> None:
        """Schedule or run a pass."""
        if key == CHANGED:
            self.requeue_after(PASS, DELAY_S)
            return
        view, uses = self.store.tables, dict[str, ImageUse]()
        for number, service in enumerate(tuple(view.all(Service)), start=1):
            add_uses(view, service, uses)
            if number % BATCH == 0:
                await self.env.clock.sleep(0.0)
        ids = list({**dict.fromkeys(row.id for row in view.all(CachedImage)), **uses})
        for start in range(0, len(ids), BATCH):
            batch = {id_: uses.get(id_) for id_ in ids[start : start + BATCH]}
            await self.update_if_due(partial(sync_cached_images, uses=batch))
            await self.env.clock.sleep(0.0)
