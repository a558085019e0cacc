"""Schedules backups and cleanups. Runs on the leader once backups are configured."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Hashable
from functools import partial
from typing import ClassVar

from skep.domain.base import SECOND_NS
from skep.domain.rows.backups import CLUSTER_SERIES, Backup, BackupSeries, BackupSettings
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Object, Service, Volume
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.context import BackupContext
from skep.manager.operations.backups.core import catalog, runs
from skep.manager.operations.backups.core.series import list_series, sync_cluster, sync_volume
from skep.manager.operations.backups.core.settings import get_settings
from skep.manager.operations.backups.maintenance import clean_up, why_cleanup_waits
from skep.manager.operations.backups.run import BackupAttempt, undo_interrupted
from skep.manager.orchestration.volumes.restores import locked_reason
from skep.runtime.actor import Mailbox

log = logging.getLogger(__name__)

# The other keys are volume names, and "" for the cluster.
RESYNC, DISPATCH = ("resync",), ("dispatch",)
# Batches the changes of a deploy.
RESYNC_DELAY_S = 1.0
# Picks up changes of tasks and of the wall clock, which are not watched.
RESYNC_INTERVAL_S = 300.0
BLOCKED_RECHECK_S = 2.0
CLEANUP_RETRY_S = 600.0


class BackupScheduler(Reconciler):
    """Keeps the series in sync with the volumes, and runs at most one operation for each."""

    kinds: ClassVar[frozenset[type[Object]]] = frozenset(
        (Backup, BackupSeries, BackupSettings, Node, Service, Volume)
    )

    def __init__(self, context: BackupContext, mailbox: Mailbox[Hashable]) -> None:
        super().__init__(context.env, mailbox, context.store, context.term)
        self._context = context
        self._active: dict[str, tuple[BackupSeries, asyncio.Task[None]]] = {}
        self._cleanup_retry_at: dict[str, float] = {}

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the keys that cover everything."""
        return RESYNC, DISPATCH

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the volumes that a change affects."""
        row = change.row
        match row:
            case Volume():
                return (row.name,)
            case BackupSeries():
                return row.volume, DISPATCH
            case Backup():
                return (RESYNC,) if row.series_id == CLUSTER_SERIES else ()
            case BackupSettings():
                return RESYNC, DISPATCH
        is_removed = self.store.tables.get(type(row), row.id) is None
        if is_removed or (
            isinstance(row, Service) and getattr(change.old, "spec", None) != row.spec
        ):
            self.requeue_after(RESYNC, RESYNC_DELAY_S)
        return ()

    async def reconcile(self, key: Hashable) -> None:
        """Update the series of one volume, queue all volumes, or start pending work."""
        view = self.store.tables
        if key == DISPATCH:
            self._dispatch()
        elif key == RESYNC:
            names = (*(row.name for row in view.all(Volume)), "")
            for name in (*names, *(row.volume for row in view.all(BackupSeries))):
                self.mailbox.send(name)
            self.requeue_after(RESYNC, RESYNC_INTERVAL_S)
        else:
            await self.update_if_due(partial(self._sync, volume_name=str(key)))
            for series in () if get_settings(view).is_paused else list_series(view, str(key)):
                self._wake_at(key, series.next_at_ns)

    async def stopped(self) -> None:
        """Cancel all operations. The next leader undoes them."""
        await super().stopped()
        tasks = [task for _, task in self._active.values()]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def _sync(self, tx: Transaction, volume_name: str) -> None:
        if not volume_name:
            sync_cluster(tx)
            return
        for _, series_id in sync_volume(tx, volume_name, self.env.ids.new_id):
            catalog.expire(tx, series_id)

    def _wake_at(self, key: Hashable, at_ns: int) -> None:
        if at_ns:
            self.requeue_after(key, max((at_ns - self.store.wall_ns) / SECOND_NS, 0.01))

    def _dispatch(self) -> None:
        view, now_ns = self.store.tables, self.store.wall_ns
        idle = (row for row in view.all(BackupSeries) if row.id not in self._active)
        for series in sorted(idle, key=lambda row: runs.pending_since_ns(row, now_ns) or now_ns):
            if series.due_at_ns > now_ns:
                self._wake_at(DISPATCH, series.due_at_ns)
            if series.run is not None:
                self._start(series, partial(undo_interrupted, self._context, series))
            elif not get_settings(view).is_paused:
                self._start_pending(series, now_ns)

    def _start_pending(self, series: BackupSeries, now_ns: int) -> None:
        view = self.store.tables
        if not runs.has_capacity(view, series, [row for row, _ in self._active.values()]):
            return
        if runs.pending_since_ns(series, now_ns):
            if self._is_blocked(series, now_ns):
                self.requeue_after(DISPATCH, BLOCKED_RECHECK_S)
            else:
                self._start(series, BackupAttempt(self._context, series.id).run)
        elif series.garbage:
            delay_s = self._cleanup_retry_at.get(series.id, 0.0) - self.env.now()
            if delay_s > 0 or why_cleanup_waits(view, series.id):
                self.requeue_after(DISPATCH, max(delay_s, BLOCKED_RECHECK_S))
            else:
                self._start(series, partial(self._clean_up, series.id))

    def _is_blocked(self, series: BackupSeries, now_ns: int) -> bool:
        if not series.volume:
            return runs.must_wait_for_volumes(self.store.tables, series, now_ns)
        volume = self.store.tables.named(Volume, series.volume)
        return volume is not None and bool(locked_reason(volume))

    async def _clean_up(self, series_id: str) -> None:
        self._cleanup_retry_at[series_id] = self.env.now() + CLEANUP_RETRY_S
        if await clean_up(self._context, series_id):
            del self._cleanup_retry_at[series_id]

    def _start(self, series: BackupSeries, operation: Callable[[], Awaitable[None]]) -> None:
        async def run() -> None:
            try:
                await operation()
            except Exception:
                # The next dispatch treats the run as interrupted, which restarts its services.
                log.exception("backup volume=%s internal error", series.volume)
                await self.env.clock.sleep(BLOCKED_RECHECK_S)
            del self._active[series.id]
            self.mailbox.send(DISPATCH)

        self._active[series.id] = series, self.env.spawn(f"backups/{series.id}", run())
