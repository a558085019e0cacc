"""The state transitions of a backup run, and the order in which pending runs start."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Sequence

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.rows.backups import (
    CLUSTER_REPOSITORY,
    CLUSTER_SERIES,
    Backup,
    BackupKind,
    BackupRun,
    BackupSeries,
    RepositoryLocation,
)
from skep.domain.rows.objects import Service
from skep.domain.spec.backups import NODES_DESTINATION
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core import catalog
from skep.manager.operations.backups.core.coverage import VolumeCopy
from skep.manager.operations.backups.core.destinations import get_destination
from skep.manager.operations.backups.core.series import find_copy
from skep.manager.operations.backups.core.settings import ensure_recovery_key, get_settings
from skep.manager.operations.backups.core.stores import choose_store
from skep.manager.orchestration.volumes.restores import locked_reason
from skep.manager.workloads.resources.core import holds

# Each run has a restic process on the leader, which takes about 100 MB.
RUNS_LIMIT = 3
# One user's slow dumps must not occupy every slot.
RUNS_PER_OWNER = 2
RETRY_DELAYS_S = (60, 300, 1800)
"""The delay after each failure of a scheduled run. It then waits for its next scheduled time."""
INTERRUPTIONS_LIMIT = 3
CLUSTER_WAIT_NS = 600 * SECOND_NS
"""How long a scheduled backup of the cluster waits for the backups of volumes."""
BACKUPS_PER_STACK = 5000
ERROR_LIMIT = 1000


class BackupFailed(Exception):
    """A step of a backup failed. Only `detail` may contain task output or a server's response."""

    def __init__(self, message: str, detail: str = "") -> None:
        super().__init__(message)
        self.detail = detail


class RepositoryDamaged(BackupFailed):
    """A reachable repository has missing or corrupt data."""


def pending_since_ns(series: BackupSeries, now_ns: int) -> int:
    """Return since when a run of the series has been pending, or 0 if none is."""
    times = (series.requested_at_ns, series.due_at_ns)
    return min((at_ns for at_ns in times if 0 < at_ns <= now_ns), default=0)


def has_capacity(view: View, series: BackupSeries, active: Sequence[BackupSeries]) -> bool:
    """Return whether a series may start work next to the active ones.

    A service's volumes take turns, so that its hooks do not overlap.
    """

    def owner_of(row: BackupSeries) -> str:
        service = view.named(Service, row.service)
        return "" if service is None else service.owner

    if _find_predecessor(view, series.id, active) is not None:
        return True
    others = [row for row in active if row.volume]
    return not series.volume or (
        len(others) < RUNS_LIMIT
        and sum(owner_of(row) == owner_of(series) for row in others) < RUNS_PER_OWNER
        and all(row.service != series.service and row.volume != series.volume for row in others)
    )


def _find_predecessor(
    view: View, series_id: str, candidates: Iterable[BackupSeries]
) -> BackupRun | None:
    rows = filter(None, (view.get(BackupSeries, row.id) for row in candidates))
    return next((row.run for row in rows if row.run and row.run.next_series_id == series_id), None)


def find_successor(view: View, series: BackupSeries, now_ns: int) -> BackupSeries | None:
    """Return a pending series that needs the same tasks stopped. Each is saved once per stop."""
    assert series.run is not None, series.id
    for row in view.all(BackupSeries):
        is_same_node = row.node_id == series.node_id or None in (row.node_id, series.node_id)
        if row.service != series.service or not is_same_node or row.run is not None:
            continue
        if pending_since_ns(row, now_ns) and row.attempted_at_ns < series.run.batch_started_at_ns:
            copy = find_copy(view, row)
            if copy is not None and copy.spec.stop and not locked_reason(copy.volume):
                return row
    return None


def set_successor(tx: Transaction, series_id: str, next_series_id: str) -> None:
    """Let another series start before this run releases its service. "" withdraws that."""
    series = catalog.get_series(tx, series_id)
    assert series.run is not None, series_id
    tx.update(replace(series, run=replace(series.run, next_series_id=next_series_id)))


def must_wait_for_volumes(view: View, cluster: BackupSeries, now_ns: int) -> bool:
    """Return whether the cluster's backup should wait, so that its catalog includes new backups."""
    volumes = [row for row in view.all(BackupSeries) if row.volume]
    if cluster.requested_at_ns:
        return any(0 < row.requested_at_ns <= cluster.requested_at_ns for row in volumes)
    return now_ns < cluster.due_at_ns + CLUSTER_WAIT_NS and any(
        pending_since_ns(row, now_ns) or 0 < row.next_at_ns <= now_ns for row in volumes
    )


def start(tx: Transaction, series_id: str, run_id: str, entropy: bytes) -> bool:
    """Start the pending run of a series. Return False if there is none."""
    series = tx.get(BackupSeries, series_id)
    if series is None or series.run is not None:
        return series is not None and series.run is not None and series.run.id == run_id
    if get_settings(tx).is_paused or not pending_since_ns(series, tx.now_ns):
        return False
    ensure_recovery_key(tx, entropy)
    previous = _find_predecessor(tx, series_id, tx.all(BackupSeries))
    batch_at_ns = tx.now_ns if previous is None else previous.batch_started_at_ns
    run = BackupRun(id=run_id, started_at_ns=tx.now_ns, batch_started_at_ns=batch_at_ns)
    tx.update(replace(series, run=run, applied_policy=series.policy))
    # A shorter retention must be able to free space on a full destination.
    catalog.expire(tx, series_id)
    return True


def choose_repository(
    tx: Transaction, series_id: str, source_id: NodeId | None, unique: str
) -> RepositoryLocation:
    """Select the repository for a run. A new repository's name ends with `unique`.

    Raises:
        CallError: The destination cannot be used, or the stack has too many backups.
    """
    series = catalog.get_series(tx, series_id)
    assert series.applied_policy is not None, series_id
    name, current = series.applied_policy.destination, series.repository
    get_destination(tx, name, series.service_stack if series.volume else None)
    _check_catalog_size(tx, series)
    store_id = None
    if name == NODES_DESTINATION:
        store_id = choose_store(tx, source_id, None if current is None else current.node_id)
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


def stop_tasks(tx: Transaction, series_id: str, copy: VolumeCopy) -> None:
    """Stop the tasks that use a copy. Raises CallError if they must not be stopped now."""
    series = catalog.get_series(tx, series_id)
    assert series.run is not None, series_id
    holds.hold_volume(tx, copy.volume.id, series.run.id, node_id=copy.node_id)
    tx.update(replace(series, run=replace(series.run, has_stopped=True)))


def set_pending_hooks(tx: Transaction, series_id: str, services: tuple[str, ...]) -> None:
    """Record the services in which the `after` command has to run."""
    series = catalog.get_series(tx, series_id)
    assert series.run is not None, series_id
    tx.update(replace(series, run=replace(series.run, hook_services=services)))


def keep_awake(tx: Transaction, series_id: str, service_name: str) -> None:
    """Wake a service that scales to zero, and keep it awake until the run ends."""
    series = catalog.get_series(tx, series_id)
    assert series.run is not None, series_id
    tx.update(replace(series, run=replace(series.run, awake_service=service_name)))


def record_backup(tx: Transaction, backup: Backup) -> None:
    """Add a verified backup to the catalog. Raises BackupFailed if it is unexpectedly empty."""
    if tx.get(Backup, backup.id) is not None:
        return
    latest = catalog.find_latest_good(tx, backup.series_id)
    if not backup.size_bytes and backup.kind is BackupKind.DUMP:
        raise BackupFailed("the dump is empty")
    if not backup.size_bytes and latest is not None and latest.size_bytes:
        raise BackupFailed(
            "the volume has no data, but its previous backup does; restore it, or write a "
            "non-empty file to the volume if this is intended"
        )
    tx.create(backup)
    tx.update(replace(catalog.get_series(tx, backup.series_id), overdue_at_ns=0))
    catalog.expire(tx, backup.series_id)
    cluster = tx.get(BackupSeries, CLUSTER_SERIES)
    if backup.series_id != CLUSTER_SERIES and cluster and cluster.policy:
        is_waiting = cluster.run is None and 0 < cluster.due_at_ns <= tx.now_ns
        if not is_waiting:
            tx.update(replace(cluster, due_at_ns=tx.now_ns))


def record_check(tx: Transaction, series_id: str) -> None:
    """Record that all backups were read, unless a later request may have asked for a new check."""
    series = catalog.get_series(tx, series_id)
    if series.run is not None and series.requested_at_ns <= series.run.started_at_ns:
        tx.update(replace(series, checked_at_ns=tx.now_ns))


def finish(tx: Transaction, series_id: str, failure: BackupFailed | None) -> None:
    """End a run, and schedule a retry if a scheduled run failed."""
    series = tx.get(BackupSeries, series_id)
    if series is None or series.run is None:
        return
    holds.finish(tx, series.run.id)
    started_at_ns, due_at_ns = series.run.started_at_ns, series.due_at_ns
    if 0 < due_at_ns <= started_at_ns:
        delays_s = RETRY_DELAYS_S[series.failures :] if failure else ()
        due_at_ns = tx.now_ns + delays_s[0] * SECOND_NS if delays_s else 0
    elif failure is None and due_at_ns > tx.now_ns:
        due_at_ns = 0  # A requested run has made the retry unnecessary.
    finished = replace(
        series,
        run=None,
        attempted_at_ns=started_at_ns,
        requested_at_ns=series.requested_at_ns if series.requested_at_ns > started_at_ns else 0,
        due_at_ns=due_at_ns,
        failures=series.failures + 1 if failure and due_at_ns else 0,
        error=str(failure)[:ERROR_LIMIT] if failure else "",
        error_detail=failure.detail[-ERROR_LIMIT:] if failure else "",
    )
    tx.update(finished)


def interrupt(tx: Transaction, series_id: str) -> None:
    """End the run of an earlier leader. It remains pending, unless it keeps being interrupted."""
    series = tx.get(BackupSeries, series_id)
    if series is None or series.run is None:
        return
    if series.failures >= INTERRUPTIONS_LIMIT:
        finish(tx, series_id, BackupFailed("the backup was interrupted by a leader change"))
    else:
        tx.update(replace(series, run=None, failures=series.failures + 1))
    if series.repository is not None:
        catalog.add_garbage(tx, series_id, series.repository)
