"""The driver of backups: prepare the repository, save a snapshot, read it back, and catalog it."""

from __future__ import annotations

import contextlib
from functools import partial

from skep.domain.base import SECOND_NS, replace
from skep.domain.principal import merge_restrictions
from skep.domain.rows.backups import (
    Backup,
    BackupKind,
    BackupRun,
    BackupSeries,
    RepositoryLocation,
    SavedDump,
)
from skep.domain.rows.operations import Operation, OperationPhase, WaitReason
from skep.domain.tasktext import TaskText, error_text, join_text
from skep.errors import CallError
from skep.manager.operations.backups.adapters.backend import create_context
from skep.manager.operations.backups.capture import VolumeCapture
from skep.manager.operations.backups.context import BackupContext, SavedSnapshot
from skep.manager.operations.backups.core import catalog, restrictions, runs, sources, steps
from skep.manager.operations.backups.core.coverage import VolumeCopy
from skep.manager.operations.backups.core.runs import BackupFailed, RepositoryDamaged
from skep.manager.operations.backups.core.series import find_copy
from skep.manager.operations.backups.core.settings import RECOVERY_KEY_BYTES, ensure_recovery_key
from skep.manager.operations.backups.core.sources import NotReady, PlannedDump, PlannedJob
from skep.manager.operations.backups.maintenance import clean_up, find_damage
from skep.manager.operations.core.step import Step
from skep.manager.operations.driver import Driver, Job
from skep.manager.orchestration.volumes.copies import diverged_reason

CHECK_INTERVAL_NS = 7 * 24 * 3600 * SECOND_NS
"""How often a run also reads the earlier backups."""
HAND_OVER_LIMIT_S = 120.0
READER_RECHECK_S = 1.0
_EARLIER_FILES = "only its dumps are new, because the volume has diverged"


class _Postponed(Exception):
    """The backup has changed nothing yet, and must return to the queue."""


class _BackupAttempt:
    """The job of a backup operation."""

    def __init__(self, context: BackupContext, job: Job[BackupRun]) -> None:
        self._context = context
        self._job = job
        self._series_id = job.state.series_id
        self._volume = VolumeCapture(context, job, lambda: find_copy(context.view, self._series))
        self._backup_id = context.env.ids.new_id()
        self._run_id = context.run_prefix + self._backup_id
        self._written_to: RepositoryLocation | None = None
        self._failures: list[BackupFailed] = []
        self._damaged = 0
        self._restrictions = restrictions.UNRESTRICTED

    @property
    def _series(self) -> BackupSeries:
        return catalog.get_series(self._context.view, self._series_id)

    async def undo(self) -> None:
        """Restart the services and run the `after` commands of an earlier job."""
        self._failures += filter(None, [await self._volume.release()])
        failure = self._merge_failures()
        await self._job.commit(lambda step: steps.finish_undo(step, failure))

    async def run(self) -> None:
        """Make the backup, and record the outcome."""
        context, job, series_id = self._context, self._job, self._series_id
        entropy = context.env.rng.randbytes(RECOVERY_KEY_BYTES)

        def begin(step: Step[BackupRun]) -> bool:
            ensure_recovery_key(step.tx, entropy)
            return steps.begin_attempt(step, self._backup_id)

        if not await job.commit(begin):
            return
        if self._series.garbage:
            await clean_up(context, series_id)
        try:
            captured = await self._capture()
        except _Postponed as reason:
            await job.commit(partial(steps.requeue, reason=str(reason)))
            return
        while not await job.commit(steps.start_check):
            await context.env.clock.sleep(READER_RECHECK_S)
        if captured is not None:
            await self._verify(captured)
        if self._written_to is not None and context.view.get(Backup, self._backup_id) is None:
            await context.commit(
                partial(catalog.add_garbage, series_id=series_id, location=self._written_to)
            )
        await self._check_earlier()
        failure = self._merge_failures()
        await job.commit(lambda step: steps.finish(step, failure))

    def _merge_failures(self) -> BackupFailed | None:
        """Return one error for all failed steps. If it is restricted, only its detail quotes."""
        view, failures = self._context.view, self._failures
        if not failures:
            return None
        series = view.get(BackupSeries, self._series_id)
        copy = find_copy(view, series) if series and series.volume else None
        restriction = merge_restrictions(
            self._restrictions.combined,
            None if copy is None else restrictions.of_copy(view, copy).combined,
            *(failure.restriction for failure in failures),
        )
        message = join_text("; ", dict.fromkeys(failure.message for failure in failures))
        details = list(dict.fromkeys(failure.detail for failure in failures if failure.detail))
        if restriction is not None and isinstance(message, TaskText):
            message, details = str(message), [message, *details]
        return BackupFailed(message, join_text("; ", details), restriction)

    async def _capture(self) -> Backup | None:
        captured = None
        try:
            location = await self._prepare()
            save = self._save_volume if self._series.volume else self._save_cluster
            captured = await save(location)
        except BackupFailed as failure:
            await self._record_failure(failure)
        except CallError as error:
            self._failures.append(BackupFailed(error_text(error)))
        if self._series.volume:
            self._failures += filter(None, [await self._volume.release()])
        return captured

    async def _prepare(self) -> RepositoryLocation:
        context, unique = self._context, self._context.env.ids.new_id()
        location = await self._job.commit(
            lambda step: runs.choose_repository(step.tx, step.state, unique)
        )
        self._damaged += await find_damage(context, self._series_id, location, read_data=False)
        # Recovery finds `cluster-2` only if `cluster` exists, so a lost repository is recreated.
        await context.backend.prepare(location)
        if self._series.repository != location:
            return await self._prepare()
        self._written_to = location
        return location

    def _plan(self) -> tuple[VolumeCopy, PlannedJob, list[PlannedDump]]:
        """Select the task and commands again, because preparing a repository can take long."""
        context, copy = self._context, self._volume.find_copy()
        if copy is None:
            raise BackupFailed("no service uses the volume anymore")
        copy = copy._replace(absent_services=self._job.state.absent_services)
        try:
            node_id, job, principal = sources.plan_job(
                context.view, copy, context.store.wall_ns, context.backend.is_connected
            )
        except NotReady as problem:
            raise _Postponed(str(problem)) from None
        if node_id != self._job.state.node_id:
            raise _Postponed("the volume's tasks keep moving to other nodes")
        job = replace(job, operation_id=self._run_id)
        dumps = [] if job.command else sources.plan_dumps(context.view, copy, job)
        return copy, PlannedJob(node_id, job, principal), dumps

    async def _save_volume(self, location: RepositoryLocation) -> Backup:
        context = self._context
        copy, (node_id, job, principal), planned = self._plan()
        layout = sources.find_layout(context.view, copy)
        self._restrictions = restrictions.of_copy(context.view, copy)
        await self._volume.quiesce(copy, node_id)
        if (latest := catalog.find_latest_good(context.view, self._series_id)) is not None:
            parent = latest.snapshot_id if latest.repository == location else ""
            job = replace(job, snapshot_id=parent, expects_files=latest.size_bytes > 0)
        taken_at_ns = context.store.wall_ns
        # The dumps come first, so that the files which a database refers to are saved too.
        dumps = tuple([await self._save_dump(location, copy, dump) for dump in planned])
        if dumps and (reason := diverged_reason(context.view, copy.volume, node_id)):
            snapshot = self._reuse_files(location, dumps, reason)
            anomaly, had_writer = _EARLIER_FILES, True
        else:
            had_writer = sources.has_writer(context.view, copy, taken_at_ns, planned)
            snapshot = await self._save(location, copy, PlannedJob(node_id, job, principal))
            if job.command:
                return self._build_backup(snapshot, BackupKind.DUMP, taken_at_ns)
            had_writer = had_writer or sources.has_writer(context.view, copy, taken_at_ns, planned)
            anomaly = layout.problem[: runs.ERROR_LIMIT]
            if copy.spec.stop:
                await self._hand_over()
        kind = BackupKind.MIXED if dumps else BackupKind.FILES
        backup = replace(self._build_backup(snapshot, kind, taken_at_ns), mounts=layout.mounts)
        return replace(backup, dumps=dumps, anomaly=anomaly, is_possibly_inconsistent=had_writer)

    def _build_backup(self, snapshot: SavedSnapshot, kind: BackupKind, taken_at_ns: int) -> Backup:
        """Return the row of a new snapshot, without the sizes that `_verify` measures."""
        assert self._written_to is not None
        return Backup(
            id=self._backup_id,
            series_id=self._series_id,
            kind=kind,
            repository=self._written_to,
            snapshot_id=snapshot.snapshot_id,
            image_snapshot_ids=snapshot.image_snapshot_ids,
            taken_at_ns=taken_at_ns,
            copy_id=snapshot.copy_id,
        )

    async def _save(
        self, location: RepositoryLocation, copy: VolumeCopy, planned: PlannedJob
    ) -> SavedSnapshot:
        context = self._context
        save = context.backend.save_volume(location, *planned)
        snapshot = await self._volume.read(copy, planned.node_id, save)
        # The service may have gained a restriction while its data was being read.
        current = restrictions.of_copy(context.view, self._volume.find_copy() or copy)
        self._restrictions = self._restrictions.merge(current).merge(snapshot.restrictions)
        return snapshot

    async def _save_dump(
        self, location: RepositoryLocation, copy: VolumeCopy, dump: PlannedDump
    ) -> SavedDump:
        snapshot = await self._save(location, copy, dump.save)
        return SavedDump(service=dump.service, path=dump.path, snapshot_id=snapshot.snapshot_id)

    def _reuse_files(
        self, location: RepositoryLocation, dumps: tuple[SavedDump, ...], reason: str
    ) -> SavedSnapshot:
        """Return the latest backup's files, so that the dumps of a diverged copy can continue."""
        latest = catalog.find_latest_good(self._context.view, self._series_id)
        paths = {dump.path for dump in dumps}
        if not latest or latest.repository != location or {d.path for d in latest.dumps} != paths:
            raise BackupFailed(reason)
        reused = restrictions.of_backup(latest, self._restrictions.volume_id)
        self._restrictions = self._restrictions.merge(reused)
        return SavedSnapshot(latest.snapshot_id, copy_id=latest.copy_id)

    async def _hand_over(self) -> None:
        """Keep the service stopped until the backup of its next volume holds it too.

        Otherwise, the volumes of one database would be saved in different states.
        """
        view = self._context.view
        if (successor := runs.find_successor(view, self._job.state)) is None:
            return

        def check_taken_over() -> None:
            row = view.get(Operation, successor.id)
            if row and row.backup and not (row.is_finished or row.backup.has_stopped):
                message = "waiting for the backup of the service's next volume to start"
                raise NotReady(message, WaitReason.RUN)

        await self._job.commit(lambda step: step.update(successor_id=successor.id))
        with contextlib.suppress(NotReady):
            await self._volume.wait_for(check_taken_over, HAND_OVER_LIMIT_S)
        await self._job.commit(lambda step: step.update(successor_id=""))

    async def _save_cluster(self, location: RepositoryLocation) -> Backup:
        context = self._context
        await self._job.commit(lambda step: step.enter(OperationPhase.COPYING))
        latest = catalog.find_latest_good(context.view, self._series_id)
        previous = latest if latest is not None and latest.repository == location else None
        taken_at_ns = context.store.wall_ns
        snapshot = await context.backend.save_cluster(location, self._run_id, previous)
        if snapshot.problem:
            self._failures.append(BackupFailed(snapshot.problem))
        return self._build_backup(snapshot, BackupKind.CLUSTER, taken_at_ns)

    async def _verify(self, captured: Backup) -> None:
        context, location = self._context, captured.repository
        try:
            size_bytes = await context.backend.read_back(location, captured.snapshot_id)
            dumps = []
            for dump in captured.dumps:
                dump_bytes = await context.backend.read_back(location, dump.snapshot_id)
                dumps.append(replace(dump, size_bytes=dump_bytes))
                size_bytes += dump_bytes
            backup = replace(captured, size_bytes=size_bytes, dumps=tuple(dumps))

            def record(step: Step[BackupRun]) -> None:
                row = replace(backup, trigger=runs.find_trigger(step))
                runs.record_backup(step.tx, restrictions.apply(step.tx, row, self._restrictions))
                step.update(backup_id=backup.id)

            await self._job.commit(record)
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
        is_due = context.store.wall_ns >= series.checked_at_ns + CHECK_INTERVAL_NS
        if is_due or self._job.state.check:
            backups = catalog.list_backups(context.view, series.id)
            earlier = (row.repository for row in backups if row.id != self._backup_id)
            for location in dict.fromkeys(earlier):
                try:
                    self._damaged += await find_damage(context, series.id, location, read_data=True)
                except BackupFailed as error:
                    message = "earlier backups could not be checked: " + error.message
                    self._failures.append(BackupFailed(message, error.detail, error.restriction))
            await context.commit(lambda tx: runs.record_check(tx, series.id))
        if self._damaged:
            message = f"{self._damaged} of the earlier backups can no longer be read"
            self._failures.append(BackupFailed(f"{message}; see 'skep backup ls'"))


async def _run_job(job: Job[BackupRun]) -> None:
    attempt = _BackupAttempt(create_context(job.execs, job.term), job)
    await (attempt.undo() if job.operation.phase is OperationPhase.REVERTING else attempt.run())


BACKUP = Driver(
    phases=steps.PHASES,
    advance=steps.advance,
    fail=steps.fail,
    cancel=steps.cancel,
    find_job=steps.find_job,
    run_job=_run_job,
    recheck_s=2.0,
)
