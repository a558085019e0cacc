"""The leader's actor that expires and deletes retained copies, and checks that they still exist."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Hashable

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.messages.backups import BackupAction, BackupJob
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.objects import Volume
from skep.errors import CallError, Retryable
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import OutcomeUnknown
from skep.manager.operations.backups.jobs import run_job
from skep.manager.operations.restores.core import retention
from skep.runtime.actor import Mailbox

log = logging.getLogger(__name__)

POLL_S = 15.0
# For a volume with options, the node may have to start a process and mount a file system.
MOUNT_POLL_S = 300.0
# Each check takes one of the leader's streams to nodes.
CHECKS_LIMIT = 4


class RetainedCopyReaper(Reconciler):
    """Maintains `Ledger.retained` while no operation has locked the volume."""

    kinds = frozenset((Volume,))

    def __init__(self, execs: ExecProxy, mailbox: Mailbox[Hashable], term: int) -> None:
        super().__init__(execs.env, mailbox, execs.store, term)
        self._execs = execs
        self._slots = asyncio.Semaphore(CHECKS_LIMIT)
        self._checks: dict[str, asyncio.Task[None]] = {}
        self._outdated: set[str] = set()
        self._searched: set[tuple[str, NodeId]] = set()
        # For each volume, the monotonic time up to which the age of each copy has been stored.
        self._counted_at: dict[str, dict[str, float]] = {}

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the IDs of the volumes that have retained copies, or may have."""
        return tuple(row.id for row in self.store.tables.all(Volume) if self._has_work(row))

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return a volume if its copies, or an operation that may change them, came or went."""
        row, old = change.row, change.old
        assert isinstance(row, Volume), row
        is_same = isinstance(old, Volume) and _summarize(old) == _summarize(row)
        return () if is_same or not self._has_work(row) else (row.id,)

    async def reconcile(self, key: Hashable) -> None:
        """Age a volume's copies, and have their nodes checked."""
        volume = self.store.tables.get(Volume, str(key))
        if volume is None or not self._has_work(volume):
            self._counted_at.pop(str(key), None)
            return
        self.requeue_after(key, MOUNT_POLL_S if volume.driver_options else POLL_S)
        if volume.lock is not None:
            return
        await self._count_down(volume)
        self._outdated.add(volume.id)
        if volume.id not in self._checks:
            self._checks[volume.id] = self.env.spawn(f"retained/{key}", self._check(volume.id))

    async def stopped(self) -> None:
        """Cancel all checks."""
        await super().stopped()
        tasks = list(self._checks.values())
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def _has_work(self, volume: Volume) -> bool:
        return bool(volume.ledger.retained or self._list_unsearched(volume))

    def _list_unsearched(self, volume: Volume) -> list[retention.Store]:
        stores = retention.list_unrecorded_stores(self.store.tables, volume)
        return [store for store in stores if (volume.id, store.node_id) not in self._searched]

    async def _count_down(self, volume: Volume) -> None:
        now, elapsed_ns = self.env.now(), {}
        is_suspended = retention.is_at_risk(self.store.tables, volume)
        previous = {} if is_suspended else self._counted_at.get(volume.id, {})
        counted_at = self._counted_at[volume.id] = {}
        for copy in volume.ledger.retained:
            if copy.remaining_ns is not None and copy.is_available:
                counted_at[copy.id] = previous.get(copy.id, now)
                age_ns = int((now - counted_at[copy.id]) * SECOND_NS)
                if age_ns >= min(copy.remaining_ns, retention.COUNT_PERIOD_NS):
                    # If the write fails, this time is not counted, rather than counted twice.
                    elapsed_ns[copy.id], counted_at[copy.id] = age_ns, now
        await self._update(
            volume, lambda tx, row: retention.count_down(tx, row, elapsed_ns, tx.now_ns)
        )

    async def _check(self, volume_id: str) -> None:
        try:
            while volume_id in self._outdated:
                self._outdated.discard(volume_id)
                async with self._slots:
                    volume = self.store.tables.get(Volume, volume_id)
                    if volume is not None and volume.lock is None:
                        stores = retention.list_stores(self.store.tables, volume)
                        for store in (*stores, *self._list_unsearched(volume)):
                            await self._check_store(volume, store)
        finally:
            del self._checks[volume_id]

    async def _check_store(self, volume: Volume, store: retention.Store) -> None:
        job = BackupJob(
            action=BackupAction.LIST_RETAINED,
            operation_id="retention",
            volume=volume.name,
            driver=volume.driver,
            driver_options=volume.driver_options,
            engine=store.engine,
            measured_ids=retention.list_measured(store),
        )
        try:
            for copy in (copy for copy in store.copies if copy.is_deleting):
                log.info("volume=%s retained=%s deleting", volume.name, copy.id)
                deletion = replace(job, action=BackupAction.DELETE_RETAINED, retained_id=copy.id)
                await run_job(self._execs, store.node_id, deletion, CLUSTER_PRINCIPAL)
            listing = (await run_job(self._execs, store.node_id, job, CLUSTER_PRINCIPAL)).retained
            await self._update(
                volume, lambda tx, row: retention.apply_listing(row, store, listing, tx.now_ns)
            )
            self._searched.add((volume.id, store.node_id))
        except (CallError, Retryable, OutcomeUnknown) as error:
            log.info("volume=%s retained=unchecked why=%.500r", volume.name, str(error))

    async def _update(self, seen: Volume, change: Callable[[Transaction, Volume], Volume]) -> None:
        """Change a volume's row, unless that is based on copies that have changed since."""

        def write(tx: Transaction) -> None:
            volume = tx.get(Volume, seen.id)
            is_current = volume is not None and _summarize(volume) == _summarize(seen)
            if volume is not None and is_current and (changed := change(tx, volume)) != volume:
                tx.update(changed)

        await self.update_if_due(write)


def _summarize(volume: Volume) -> object:
    copies = {(copy.node_id, copy.id, copy.is_deleting) for copy in volume.ledger.retained}
    current = {(copy.node_id, copy.engine, copy.is_lost) for copy in volume.ledger.current}
    return volume.lock is None, current, copies
