"""Creates the backups that are due, and runs cleanups, on the leader."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Hashable
from functools import partial
from typing import ClassVar

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.backups import CLUSTER_SERIES, Backup, BackupSeries, BackupSettings
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Object, Service, Volume
from skep.domain.rows.operations import Operation
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.context import BackupContext
from skep.manager.operations.backups.core import catalog, queue, runs
from skep.manager.operations.backups.core.series import list_series, sync_cluster, sync_volume
from skep.manager.operations.backups.core.settings import get_settings
from skep.manager.operations.backups.maintenance import clean_up, why_cleanup_waits
from skep.runtime.actor import Mailbox

log = logging.getLogger(__name__)

# The other keys are volume names, and "" for the cluster.
RESYNC, CLEANUPS = ("resync",), ("cleanups",)
# Batches the changes of a deploy.
RESYNC_DELAY_S = 1.0
# Picks up changes of tasks and of the wall clock, which are not watched.
RESYNC_INTERVAL_S = 300.0
BLOCKED_RECHECK_S = 2.0
CLEANUP_RETRY_S = 600.0


class BackupScheduler(Reconciler):
    """Keeps the series in sync with the volumes, and acts on their due times and garbage."""

    kinds: ClassVar[frozenset[type[Object]]] = frozenset(
        (Backup, BackupSeries, BackupSettings, Node, Operation, Service, Volume)
    )

    def __init__(self, context: BackupContext, mailbox: Mailbox[Hashable]) -> None:
        super().__init__(context.env, mailbox, context.store, context.term)
        self._context = context
        self._active: dict[str, asyncio.Task[None]] = {}
        self._cleanup_retry_at: dict[str, float] = {}

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the keys that cover everything."""
        return RESYNC, CLEANUPS

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the volumes that a change affects."""
        row = change.row
        match row:
            case Volume():
                return (row.name,)
            case BackupSeries():
                return row.volume, CLEANUPS
            case Operation():
                return (row.backup.volume, CLEANUPS) if row.backup and row.is_finished else ()
            case Backup():
                return (RESYNC,) if row.series_id == CLUSTER_SERIES else ()
            case BackupSettings():
                return RESYNC, CLEANUPS
        is_removed = self.store.tables.get(type(row), row.id) is None
        if is_removed or (
            isinstance(row, Service) and getattr(change.old, "spec", None) != row.spec
        ):
            self.requeue_after(RESYNC, RESYNC_DELAY_S)
        return ()

    async def reconcile(self, key: Hashable) -> None:
        """Update the series of one volume, queue all volumes, or start cleanups."""
        view = self.store.tables
        if key == CLEANUPS:
            await self._start_cleanups()
        elif key == RESYNC:
            names = (*(row.name for row in view.all(Volume)), "")
            for name in (*names, *(row.volume for row in view.all(BackupSeries))):
                self.mailbox.send(name)
            self.requeue_after(RESYNC, RESYNC_INTERVAL_S)
        else:
            await self.update_if_due(partial(self._sync, volume_name=str(key)))
            for series in () if get_settings(view).is_paused else list_series(view, str(key)):
                self._wake_at(key, series.next_at_ns)
                if series.due_at_ns and not queue.list_runs(view, series.id):
                    self._wake_at(key, series.due_at_ns)

    async def stopped(self) -> None:
        """Cancel all cleanups. The next leader repeats them."""
        await super().stopped()
        tasks = list(self._active.values())
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def _sync(self, tx: Transaction, volume_name: str) -> None:
        new_id = self.env.ids.new_id
        if volume_name:
            for _, series_id in sync_volume(tx, volume_name, new_id):
                catalog.expire(tx, series_id)
        else:
            sync_cluster(tx)
        for series in list_series(tx, volume_name):
            runs.enqueue_due(tx, series, new_id)

    def _wake_at(self, key: Hashable, at_ns: int) -> None:
        if at_ns:
            self.requeue_after(key, max((at_ns - self.store.wall_ns) / SECOND_NS, 0.01))

    async def _start_cleanups(self) -> None:
        view = self.store.tables
        for series_id in [row.id for row in view.all(BackupSeries) if row.id not in self._active]:
            series = view.get(BackupSeries, series_id)
            if series is None or not (series.garbage or series.is_cleaning):
                continue
            await self.update_if_due(partial(self._decide_cleanup, series_id=series_id))
            if (series := view.get(BackupSeries, series_id)) is not None and series.is_cleaning:
                cleanup = self._clean_up(series_id)
                self._active[series_id] = self.env.spawn(f"backups/{series_id}", cleanup)
            elif not get_settings(view).is_paused:
                delay_s = self._cleanup_retry_at.get(series_id, 0.0) - self.env.now()
                self.requeue_after(CLEANUPS, max(delay_s, BLOCKED_RECHECK_S))

    def _decide_cleanup(self, tx: Transaction, series_id: str) -> None:
        """Reserve a series for a cleanup, or release it after a cleanup by this or any leader."""
        series = tx.get(BackupSeries, series_id)
        if series is None:
            return
        can_start = (
            not series.is_cleaning
            and bool(series.garbage)
            and not self._context.awaits_nodes()
            and self._cleanup_retry_at.get(series_id, 0.0) <= self.env.now()
            and not (queue.list_runs(tx, series_id) or why_cleanup_waits(tx, series_id))
            and queue.find_wait(tx, queue.build_run(series)) is None
        )
        if can_start != series.is_cleaning:
            tx.update(replace(series, is_cleaning=can_start))

    async def _clean_up(self, series_id: str) -> None:
        self._cleanup_retry_at[series_id] = self.env.now() + CLEANUP_RETRY_S
        try:
            if await clean_up(self._context, series_id):
                del self._cleanup_retry_at[series_id]
        except Exception:
            log.exception("series=%s cleanup failed: internal error", series_id)
        del self._active[series_id]
        self.mailbox.send(CLEANUPS)
