"""What a backup records in its series and in the catalog."""

from __future__ import annotations

import itertools
import re

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.principal import DataRestriction
from skep.domain.rows.backups import (
    CLUSTER_REPOSITORY,
    CLUSTER_SERIES,
    Backup,
    BackupKind,
    BackupRun,
    BackupSeries,
    RepositoryLocation,
)
from skep.domain.rows.operations import Operation, OperationKind, OperationPriority
from skep.domain.spec.backups import NODES_DESTINATION
from skep.domain.tasktext import Text
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.core.volume_names import display_volumes
from skep.manager.operations.backups.core import anomalies, catalog, queue
from skep.manager.operations.backups.core.destinations import choose_store, get_destination
from skep.manager.operations.backups.core.series import find_copy
from skep.manager.operations.backups.core.settings import get_settings
from skep.manager.operations.core.step import NewId, Step, create, list_states
from skep.manager.orchestration.volumes.copies import locked_reason

RETRY_DELAYS_S = (60, 300, 1800)
"""The delay after each failure of a scheduled run. It then waits for its next scheduled time."""
BACKUPS_PER_STACK = 5000
ERROR_LIMIT = 1000


class BackupFailed(Exception):
    """A step of a backup failed.

    `detail` is the output of a command, or a server's response. `restriction` limits its readers.
    """

    def __init__(
        self, message: Text, detail: Text = "", restriction: DataRestriction | None = None
    ) -> None:
        super().__init__(message)
        self.message = message
        self.detail = detail
        self.restriction = restriction


class RepositoryDamaged(BackupFailed):
    """A reachable repository has missing or corrupt data."""


def enqueue(tx: Transaction, series: BackupSeries, new_id: NewId) -> Step[BackupRun]:
    """Create a backup operation. It claims nothing until it can start."""
    operation = Operation(
        id=new_id(),
        kind=OperationKind.BACKUP,
        subject=series.title,
        stack=series.stack,
        priority=OperationPriority.PROTECTIVE,
        backup=queue.build_run(series),
    )
    return create(tx, operation, new_id)


def enqueue_due(tx: Transaction, series: BackupSeries, new_id: NewId) -> None:
    """Create a backup operation if the series is due, and has none."""
    is_due = queue.is_due(series, tx.now_ns) and not get_settings(tx).is_paused
    if is_due and not queue.list_runs(tx, series.id):
        enqueue(tx, series, new_id)


def find_successor(view: View, run: BackupRun) -> Operation | None:
    """Return a queued backup that needs the same tasks stopped. Each is saved once per stop."""
    series = catalog.get_series(view, run.series_id)
    for operation, other in list_states(view, BackupRun):
        row = view.get(BackupSeries, other.series_id)
        if row is None or row.service != series.service or queue.has_running(view, row.id):
            continue
        is_same_node = row.node_id == series.node_id or None in (row.node_id, series.node_id)
        if is_same_node and operation.is_admitted and row.attempted_at_ns < run.batch_started_at_ns:
            copy = find_copy(view, row)
            if copy is not None and copy.spec.stop and not locked_reason(copy.volume):
                return operation
    return None


def apply_retention(tx: Transaction, series_id: str) -> None:
    """Put a series' policy into effect, so that a shorter retention frees a full destination."""
    series = catalog.get_series(tx, series_id)
    if series.policy is not None:
        tx.update(replace(series, applied_policy=series.policy))
        catalog.expire(tx, series_id)


def select_store(view: View, series: BackupSeries, source_id: NodeId | None) -> NodeId | None:
    """Return the node that stores a series' next backup, or None if the destination is external.

    Raises:
        CallError: The destination cannot be used.
    """
    assert series.policy is not None, series.id
    name, current = series.policy.destination, series.repository
    get_destination(view, name, series.service_stack if series.volume else None)
    if name != NODES_DESTINATION:
        return None
    return choose_store(view, source_id, None if current is None else current.node_id)


def choose_repository(tx: Transaction, run: BackupRun, unique: str) -> RepositoryLocation:
    """Select the repository for a run. A new repository's name ends with `unique`.

    Raises:
        CallError: The destination cannot be used, or the stack has too many backups.
    """
    series, store_id = catalog.get_series(tx, run.series_id), run.store_id
    assert series.applied_policy is not None, series.id
    name, current = series.applied_policy.destination, series.repository
    get_destination(tx, name, series.service_stack if series.volume else None)
    _check_catalog_size(tx, series)
    if current is not None and (current.destination, current.node_id) == (name, store_id):
        return current
    if series.volume:
        stack = series.stack or "none"
        # restic's REST protocol reserves these names.
        if re.fullmatch("data|keys|locks|index|snapshots|config", stack):
            stack += ".stack"
        paths = iter((f"volumes/{_to_segment(stack)}/{_to_segment(series.volume)}-{unique}",))
    else:
        successors = (f"{CLUSTER_REPOSITORY}-{number}" for number in itertools.count(2))
        paths = itertools.chain((CLUSTER_REPOSITORY,), successors)
    locations = (RepositoryLocation(destination=name, path=p, node_id=store_id) for p in paths)
    location = next(location for location in locations if location not in series.abandoned)
    tx.update(replace(series, repository=location))
    return location


def _to_segment(name: str) -> str:
    return re.sub("^[^A-Za-z0-9]|[^A-Za-z0-9_.-]", "0", name)[:128]


def _check_catalog_size(view: View, series: BackupSeries) -> None:
    in_stack = {
        row.id for row in view.all(BackupSeries) if row.volume and row.stack == series.stack
    }
    count = sum(backup.series_id in in_stack for backup in view.all(Backup))
    if series.volume and count >= BACKUPS_PER_STACK:
        raise failed_precondition(
            f"the stack has reached the limit of {BACKUPS_PER_STACK} backups; reduce 'keep', or "
            "delete backups with 'skep backup rm'"
        )


def record_backup(tx: Transaction, backup: Backup) -> None:
    """Add a verified backup to the catalog. Raises BackupFailed if it is unexpectedly empty."""
    if tx.get(Backup, backup.id) is not None:
        return
    latest = catalog.find_latest_good(tx, backup.series_id)
    is_empty_dump = not backup.size_bytes and backup.kind is BackupKind.DUMP
    if is_empty_dump or not all(dump.size_bytes for dump in backup.dumps):
        raise BackupFailed("the dump is empty")
    if not backup.size_bytes and latest is not None and latest.size_bytes:
        raise BackupFailed(
            "the volume has no data, but its previous backup does; restore it, or write a "
            "non-empty file to the volume if this is intended"
        )
    tx.create(anomalies.assess(tx, backup))
    series = catalog.get_series(tx, backup.series_id)
    if latest is None or not catalog.is_representative(tx, latest, backup):
        series = replace(series, verified_at_ns=0)
    tx.update(replace(series, overdue_at_ns=0, is_copy_succeeded=False))
    catalog.expire(tx, backup.series_id)
    cluster = tx.get(BackupSeries, CLUSTER_SERIES)
    if backup.series_id != CLUSTER_SERIES and cluster and cluster.policy:
        is_waiting = queue.is_due(cluster, tx.now_ns) and not queue.has_running(tx, cluster.id)
        if not is_waiting:
            tx.update(replace(cluster, due_at_ns=tx.now_ns))


def record_check(tx: Transaction, series_id: str) -> None:
    """Record that all backups of a series were read."""
    tx.update(replace(catalog.get_series(tx, series_id), checked_at_ns=tx.now_ns))


def record_outcome(tx: Transaction, run: BackupRun, failure: BackupFailed | None) -> None:
    """Record the outcome of a run, and schedule a retry if a scheduled run failed."""
    series = catalog.get_series(tx, run.series_id)
    due_at_ns = series.due_at_ns
    if queue.is_due(series, run.started_at_ns):
        delays_s = RETRY_DELAYS_S[series.failures :] if failure else ()
        due_at_ns = tx.now_ns + delays_s[0] * SECOND_NS if delays_s else 0
    elif failure is None and due_at_ns > tx.now_ns:
        due_at_ns = 0  # A requested run has made the retry unnecessary.
    finished = replace(
        series,
        attempted_at_ns=run.started_at_ns,
        due_at_ns=due_at_ns,
        failures=series.failures + 1 if failure and due_at_ns else 0,
        error=display_volumes(tx, failure.message[:ERROR_LIMIT]) if failure else "",
        error_detail=failure.detail[-ERROR_LIMIT:] if failure else "",
        error_restriction=failure.restriction if failure else None,
    )
    tx.update(finished)


def skip_due(tx: Transaction, series_id: str) -> None:
    """Drop the run that is due. The series becomes overdue unless a later backup succeeds."""
    series = catalog.get_series(tx, series_id)
    if queue.is_due(series, tx.now_ns):
        tx.update(replace(series, due_at_ns=0, failures=0))
