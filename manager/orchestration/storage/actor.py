"""The storage reconciler, which applies the rules in `core.pool` on node and pool changes."""

from __future__ import annotations

import logging
from collections.abc import Hashable

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.pool import POOL_ID, StoragePool
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.storage.core.pool import next_due_ns, plan_pool, role_of

log = logging.getLogger(__name__)


class StorageReconciler(Reconciler):
    """Reconciler that grows the shared storage pool and replaces its lost nodes."""

    kinds = frozenset((Node, StoragePool))

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the pool's key."""
        return (POOL_ID,)

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the pool's key for any change."""
        return (POOL_ID,)

    async def reconcile(self, key: Hashable) -> None:
        """Advance the storage pool by one step.

        Requeue the key for when a lost node is due for replacement.
        """
        before = self.store.tables.get(StoragePool, POOL_ID)
        if before is None:
            return
        await self.update_if_due(reconcile_pool)
        pool = self.store.tables.get(StoragePool, POOL_ID)
        if pool is not None and pool.serial != before.serial:
            log.info("storage bricks=%s", ",".join(brick.node_id for brick in pool.bricks))
        due_ns = None if pool is None else next_due_ns(pool)
        if due_ns is not None and due_ns > self.store.wall_ns:
            self.requeue_after(key, (due_ns - self.store.wall_ns) / SECOND_NS)


def reconcile_pool(tx: Transaction) -> None:
    """Write the pool's next state and each node's storage role."""
    pool = tx.get(StoragePool, POOL_ID)
    if pool is None:
        return
    nodes = {node.id: node for node in tx.all(Node)}
    after = plan_pool(pool, nodes, tx.now_ns)
    if after != pool:
        tx.update(after)
    for node in nodes.values():
        role = role_of(after, node.id)
        if role != node.storage_role:
            tx.update(replace(node, storage_role=role))
