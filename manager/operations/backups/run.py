"""One backup run: prepare the repository, save a snapshot, read it back, and catalog it."""

from __future__ import annotations

import logging
from functools import partial

from skep.domain.base import SECOND_NS, NodeId
from skep.domain.rows.backups import Backup, BackupKind, BackupSeries, RepositoryLocation
from skep.errors import CallError
from skep.manager.operations.backups.capture import READY_LIMIT_S, Captured, VolumeCapture
from skep.manager.operations.backups.context import BackupContext
from skep.manager.operations.backups.core import catalog, runs
from skep.manager.operations.backups.core.runs import BackupFailed, RepositoryDamaged
from skep.manager.operations.backups.core.settings import RECOVERY_KEY_BYTES
from skep.manager.operations.backups.core.sources import NotReady
from skep.manager.operations.backups.maintenance import clean_up, find_damage

log = logging.getLogger(__name__)

CHECK_INTERVAL_NS = 7 * 24 * 3600 * SECOND_NS
"""How often a run also reads the earlier backups."""


async def undo_interrupted(context: BackupContext, series: BackupSeries) -> None:
    """Restart the services and run the `after` commands of a run that this actor does not own."""
    assert series.run is not None, series.id
    log.info("backup=%s volume=%s interrupted", series.run.id, series.volume)
    if failure := await VolumeCapture(context, series.id, series.run.id).release():
        await context.commit(lambda tx: runs.finish(tx, series.id, failure))
    else:
        await context.commit(lambda tx: runs.interrupt(tx, series.id))


class BackupAttempt:
    """One attempt at the pending run of a series."""

    def __init__(self, context: BackupContext, series_id: str) -> None:
        self._context = context
        self._series_id = series_id
        self._backup_id = context.env.ids.new_id()
        self._run_id = f"{context.cluster_id}-{self._backup_id}"
        self._written_to: RepositoryLocation | None = None
        self._failures: list[BackupFailed] = []
        self._damaged = 0

    @property
    def _series(self) -> BackupSeries:
        return catalog.get_series(self._context.view, self._series_id)

    async def run(self) -> None:
        """Make the backup, and record the outcome in the series."""
        context, series_id = self._context, self._series_id
        entropy = context.env.rng.randbytes(RECOVERY_KEY_BYTES)
        if not await context.commit(lambda tx: runs.start(tx, series_id, self._run_id, entropy)):
            return
        if self._series.garbage:
            await clean_up(context, series_id)
        captured = await self._capture()
        if captured is not None:
            await self._verify(captured)
        if self._written_to is not None and context.view.get(Backup, self._backup_id) is None:
            await context.commit(
                partial(catalog.add_garbage, series_id=series_id, location=self._written_to)
            )
        await self._check_earlier()
        messages = dict.fromkeys(map(str, self._failures))
        details = dict.fromkeys(failure.detail for failure in self._failures if failure.detail)
        failure = BackupFailed("; ".join(messages), "; ".join(details)) if messages else None
        log.info("backup=%s volume=%s error=%s", self._run_id, self._series.volume, failure)
        await context.commit(lambda tx: runs.finish(tx, series_id, failure))

    async def _capture(self) -> Captured | None:
        context, captured = self._context, None
        volume = VolumeCapture(context, self._series_id, self._run_id)
        try:
            if self._series.volume:
                captured = await volume.save(await self._prepare(await volume.lock()))
            else:
                captured = await self._save_cluster(await self._prepare(context.node_id))
        except BackupFailed as failure:
            await self._record_failure(failure)
        except CallError as error:
            self._failures.append(BackupFailed(error.message))
        self._failures += filter(None, [await volume.release()])
        return captured

    async def _prepare(self, source_id: NodeId | None) -> RepositoryLocation:
        context, series_id = self._context, self._series_id
        unique = context.env.ids.new_id()
        location = await context.commit(
            lambda tx: runs.choose_repository(tx, series_id, source_id, unique)
        )

        def check_connected() -> None:
            if location.node_id is not None and not context.backend.is_connected(location.node_id):
                raise NotReady("the node that stores the backups is not connected")

        await context.wait_for(check_connected, READY_LIMIT_S)
        self._damaged += await find_damage(context, series_id, location, read_data=False)
        # Recovery finds `cluster-2` only if `cluster` exists, so a lost repository is recreated.
        await context.backend.prepare(location)
        if self._series.repository != location:
            return await self._prepare(source_id)
        self._written_to = location
        return location

    async def _save_cluster(self, location: RepositoryLocation) -> Captured:
        context = self._context
        latest = catalog.find_latest_good(context.view, self._series_id)
        previous = latest if latest is not None and latest.repository == location else None
        taken_at_ns = context.store.wall_ns
        snapshot = await context.backend.save_cluster(location, self._run_id, previous)
        if snapshot.problem:
            self._failures.append(BackupFailed(snapshot.problem))
        return Captured(snapshot, BackupKind.CLUSTER, taken_at_ns)

    async def _verify(self, captured: Captured) -> None:
        context, location = self._context, self._written_to
        assert location is not None
        try:
            size_bytes = await context.backend.read_back(location, captured.snapshot.snapshot_id)
            backup = Backup(
                id=self._backup_id,
                series_id=self._series_id,
                kind=captured.kind,
                repository=location,
                snapshot_id=captured.snapshot.snapshot_id,
                image_snapshot_ids=captured.snapshot.image_snapshot_ids,
                taken_at_ns=captured.taken_at_ns,
                size_bytes=size_bytes,
                is_possibly_inconsistent=captured.is_possibly_inconsistent,
            )
            await context.commit(lambda tx: runs.record_backup(tx, backup))
        except BackupFailed as failure:
            await self._record_failure(failure)

    async def _record_failure(self, failure: BackupFailed) -> None:
        self._failures.append(failure)
        if isinstance(failure, RepositoryDamaged) and (location := self._series.repository):
            await self._context.commit(
                partial(catalog.abandon_repository, series_id=self._series_id, location=location)
            )

    async def _check_earlier(self) -> None:
        context, series = self._context, self._series
        if context.store.wall_ns >= series.checked_at_ns + CHECK_INTERVAL_NS:
            backups = catalog.list_backups(context.view, series.id)
            earlier = (row.repository for row in backups if row.id != self._backup_id)
            for location in dict.fromkeys(earlier):
                try:
                    self._damaged += await find_damage(context, series.id, location, read_data=True)
                except BackupFailed as error:
                    message = f"earlier backups could not be checked: {error}"
                    self._failures.append(BackupFailed(message, error.detail))
            await context.commit(lambda tx: runs.record_check(tx, series.id))
        if self._damaged:
            message = f"{self._damaged} of the earlier backups can no longer be read"
            self._failures.append(BackupFailed(f"{message}; see 'skep backup ls'"))
