"""Builds the first database of a cluster that is restored from a backup."""

from __future__ import annotations

from typing import NamedTuple

from skep.domain.base import ClusterId, replace
from skep.domain.messages.backups import Repository
from skep.domain.rows.backups import (
    SETTINGS_ID,
    Backup,
    BackupCredentials,
    BackupDestination,
    BackupSeries,
    BackupSettings,
    RepositoryLocation,
)
from skep.domain.rows.holds import ServiceHold
from skep.domain.rows.images import Image
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.operations import (
    Operation,
    OperationKind,
    OperationPriority,
)
from skep.domain.rows.pool import StoragePool
from skep.domain.rows.recovery import Recovery
from skep.domain.rows.restores import Restore, RestoreTarget
from skep.domain.rows.stacks import Stack
from skep.domain.spec.jobs import RunState
from skep.domain.spec.service import ServiceMode
from skep.errors import Rejected
from skep.manager.database.store.core.authors import LOCAL
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.tables import Tables, View
from skep.manager.operations.core.step import list_states
from skep.manager.orchestration import ledger
from skep.manager.orchestration.orchestrator.core.slots import is_done
from skep.manager.orchestration.orchestrator.core.snapshot import read_snapshot
from skep.manager.orchestration.scheduler.core.filters import accepts_tasks
from skep.manager.workloads.resources.core.losses import restore_database

OPERATION_ID = "recovery"
"""The ID of the recovery with which a restored cluster starts."""
HOLD_REASON = "the cluster is being restored; see 'skep cluster restore'"
_INTERRUPTED = "it was in progress when the cluster was backed up, so its outcome is unknown"


class ClusterBackup(NamedTuple):
    """A saved database. If it was read from a destination, restoring it also restores the data."""

    database: Database
    destination: BackupDestination | None = None
    """The destination, with its current address and credentials."""
    path: str = ""
    """The repository that the database was read from."""
    node_count: int = 1
    is_time_chosen: bool = False
    """Whether the user has asked for the data of that time, even if newer data has survived."""


def list_active_nodes(view: View) -> list[Node]:
    """Return the nodes that accept tasks."""
    return [node for node in view.all(Node) if node.runs_tasks and accepts_tasks(node)]


def resolve_destination(
    old: View, repository: Repository, worker_credentials: BackupCredentials | None
) -> BackupDestination:
    """Return the destination of a saved database, updated to match how it was just reached.

    The bucket may have been copied, and its credentials may have been rotated since the backup.

    Raises:
        Rejected: The database does not name an external destination for its own backups.
    """
    locations = (series.repository for series in old.all(BackupSeries) if not series.volume)
    name = next((location.destination for location in locations if location), "")
    saved = old.get(BackupDestination, name)
    if saved is None or saved.endpoint is None:
        raise Rejected("the backup was not saved to an S3 or SFTP destination")
    is_shared = saved.worker_credentials == saved.manager_credentials
    default = repository.credentials if is_shared else saved.worker_credentials
    return replace(
        saved,
        endpoint=repository.endpoint,
        manager_credentials=repository.credentials,
        worker_credentials=worker_credentials or default,
    )


def build_database(
    backup: ClusterBackup, cluster_id: ClusterId, block: int, now_ns: int
) -> Database:
    """Return the new cluster's database. `now_ns` is the wall time."""
    saved = _list_saved_series(backup.database.tables) if backup.destination else []
    names = {series.volume for series in saved}
    database = restore_database(backup.database, cluster_id, block, now_ns, names)
    old, new = backup.database.tables, database.tables
    _drop_unfinished_volumes(old, new)
    if backup.destination is None:
        return database
    new.put(backup.destination)
    labels = ((f"{node.name}/{key}", value) for node in old.all(Node) for key, value in node.labels)
    if (settings := new.get(BackupSettings, SETTINGS_ID)) is not None:
        # Reading the backup from a destination required the recovery key, so it was saved.
        new.put(replace(settings, node_labels=tuple(labels), is_key_saved=True))
    recovery = Recovery(
        repository=RepositoryLocation(destination=backup.destination.id, path=backup.path),
        node_count=backup.node_count,
        has_shared_storage=any(pool.bricks for pool in old.all(StoragePool)),
        is_time_chosen=backup.is_time_chosen,
    )
    operation = build_operation(OPERATION_ID, recovery)
    new.put(replace(operation, author=LOCAL, created_at_ns=now_ns, phase_started_at_ns=now_ns))
    for image in old.all(Image):
        new.put(replace(image, copies=()))
    hold = ServiceHold(operation_id=OPERATION_ID, reason=HOLD_REASON, ignores_budget=True)
    for service in tuple(new.all(Service)):
        if service.one_off is None:
            new.put(replace(_fail_active_runs(service, now_ns), holds=(hold,)))
            for task in _list_completed_tasks(old, service):
                new.put(task)
    for stack in tuple(new.all(Stack)):
        # These paths were found on nodes that no longer exist.
        paths = (
            replace(path, nodes=(), may_create=False) if path.nodes else path
            for path in stack.host_paths
        )
        new.put(replace(stack, host_paths=tuple(paths)))
    if backup.is_time_chosen:
        for volume in filter(None, [new.get(Volume, series.volume_id) for series in saved]):
            new.put(ledger.prefer_backup(volume))
    return database


def _list_saved_series(view: View) -> list[BackupSeries]:
    """Return the series that have backups outside the old cluster."""
    ids = {row.series_id for row in view.all(Backup) if row.repository.node_id is None}
    return [series for series in view.all(BackupSeries) if series.id in ids]


def build_operation(operation_id: str, recovery: Recovery) -> Operation:
    """Return the row of a new recovery. It claims nothing, because its restores do."""
    return Operation(
        id=operation_id,
        kind=OperationKind.RECOVERY,
        subject="the cluster",
        priority=OperationPriority.RECOVERY,
        recovery=recovery,
    )


def _drop_unfinished_volumes(old: View, new: Tables) -> None:
    """Remove the volumes that restores had created, but had not filled yet."""
    for _, restore in list_states(old, Restore):
        is_new = restore.target in (RestoreTarget.NEW, RestoreTarget.SCRATCH)
        for part in restore.parts if is_new else ():
            if (volume := new.get(Volume, part.volume_id)) is not None:
                new.remove(Volume, volume.id)


def _fail_active_runs(service: Service, now_ns: int) -> Service:
    """End a job's runs, which may have completed in the old cluster and must not be repeated."""
    if service.job is None:
        return service
    runs = (
        replace(run, state=RunState.FAILED, finished_at_ns=now_ns, message=_INTERRUPTED)
        if run.is_active
        else run
        for run in service.job.runs
    )
    return replace(service, job=replace(service.job, runs=tuple(runs)))


def _list_completed_tasks(old: View, service: Service) -> list[Task]:
    """Return the tasks that are the only record that a one-shot service has already run."""
    if service.spec.mode is not ServiceMode.REPLICATED:
        return []
    snapshot = read_snapshot(old, service, now_ns=0)
    latest = {task.slot: task for task in sorted(snapshot.tasks, key=lambda t: t.created_at_ns)}
    return [
        replace(task, node_id=None, address="", attachments=())
        for task in latest.values()
        if is_done(snapshot, task)
    ]
