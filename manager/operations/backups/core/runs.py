"""What a backup records in its series and in the catalog."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Collection, Iterator
from functools import partial

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.principal import DataRestriction
from skep.domain.rows.backups import (
    CLUSTER_REPOSITORY,
    CLUSTER_SERIES,
    Backup,
    BackupKind,
    BackupPart,
    BackupRun,
    BackupSeries,
    BackupTrigger,
    RepositoryLocation,
)
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import Operation, OperationKind, OperationPriority
from skep.domain.spec.backups import NODES_DESTINATION
from skep.domain.tasktext import Text
from skep.explain.text import data_size
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import principal_of
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.core.volume_names import display_volumes
from skep.manager.operations.backups.core import catalog, dumps, queue, retention
from skep.manager.operations.backups.core.coverage import list_users
from skep.manager.operations.backups.core.destinations import choose_store, get_destination
from skep.manager.operations.backups.core.series import find_copy
from skep.manager.operations.backups.core.settings import get_settings
from skep.manager.operations.core.step import NewId, Step, create, list_states
from skep.manager.orchestration.volumes.copies import locked_reason

RETRY_DELAYS_S = (60, 300, 1800)
"""The delay after each failure of a scheduled run. It then waits for its next scheduled time."""
BACKUPS_PER_STACK = 5000
ERROR_LIMIT = 1000

PIN_NS = 30 * 24 * 3600 * SECOND_NS
# Lock files and counters change their size all the time.
MIN_COMPARED_BYTES = 1024
PINS_LIMIT = 10
"""Maximum number of pins in a series, which bounds the backups of a volume that often shrinks."""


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
        retention.apply_policy(tx, series, catalog.list_backups(tx, series_id))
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


def find_trigger(step: Step[BackupRun]) -> BackupTrigger:
    """Return what started a run. A deployer's request may take the place of a scheduled run."""
    if not step.state.requested_at_ns:
        return BackupTrigger.SCHEDULE
    if principal_of(step.operation.author).is_admin:
        return BackupTrigger.ADMIN
    is_pending = catalog.get_series(step.tx, step.state.series_id).due_at_ns
    return BackupTrigger.SCHEDULE if is_pending else BackupTrigger.DEPLOYER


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
    tx.create(assess(tx, backup))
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


def assess(tx: Transaction, backup: Backup) -> Backup:
    """Return a new backup with its anomaly, if it has one, and pin the backups that have the data.

    A suspect one is complete and readable, so it joins the catalog. Without the pin, a few more
    like it would make retention delete the only backup that has the data.

    A pin is never moved or renewed. Until it ends, later backups are also compared with the pinned
    backup, so that repeating a bad backup does not make it good.
    """
    series = catalog.get_series(tx, backup.series_id)
    history = [row for row in catalog.list_backups(tx, series.id) if not row.is_corrupt]
    if not history or not series.volume:
        return backup
    previous, volume, findings = history[-1], tx.get(Volume, series.volume_id), []
    users = [] if volume is None else list_users(tx, volume, series.node_id, {})
    backup = _inherit_mounts(users, previous, backup)
    pins = {previous.id} if backup.anomaly and backup.anomaly != previous.anomaly else set()
    for old, compare in _list_comparisons(series, users, history, backup):
        if anomaly := compare(old):
            pins.add(old.id)
            findings.append((anomaly, old))
        good = tx.get(Backup, old.last_good_id)
        if good and good.pinned_until_ns > tx.now_ns and (anomaly := compare(good)):
            findings.append((anomaly, good))
    if pins:
        _pin(tx, series.id, pins)
    if not findings:
        return backup
    anomaly, good = min(findings, key=lambda finding: finding[1].taken_at_ns)
    anomaly = "; ".join(filter(None, (anomaly, backup.anomaly)))
    return replace(backup, anomaly=anomaly, last_good_id=good.id)


def _inherit_mounts(users: list[dumps.VolumeUser], previous: Backup, new: Backup) -> Backup:
    """Keep track of the files of former mounts for as long as they are saved in place of a dump."""
    has_dump = any(user.spec.backup and user.spec.backup.dump for user in users)
    if new.kind is BackupKind.DUMP or not has_dump:
        return new
    dumped = [dump.path for dump in new.dumps]
    saved = (mount for mount in previous.mounts if not dumps.is_abandoned(mount, users, dumped))
    names = {user.spec.name for user in users if user.mounts}
    mounts = (*new.mounts, *(mount for mount in saved if mount.service not in names))
    return replace(new, mounts=tuple(dict.fromkeys(mounts))[: dumps.MOUNTS_LIMIT])


def _pin(tx: Transaction, series_id: str, backup_ids: Collection[str]) -> None:
    backups = catalog.list_backups(tx, series_id)
    others = [row for row in backups if row.pinned_until_ns and row.id not in backup_ids]
    for row in others[max(PINS_LIMIT - len(backup_ids), 0) :]:
        tx.update(replace(row, pinned_until_ns=0))
    for row in backups:
        if row.id in backup_ids and not row.pinned_until_ns:
            tx.update(replace(row, pinned_until_ns=tx.now_ns + PIN_NS))


def _list_comparisons(
    series: BackupSeries, users: list[dumps.VolumeUser], history: list[Backup], new: Backup
) -> Iterator[tuple[Backup, Callable[[Backup], str]]]:
    """Yield earlier backups, each with a function that says why `new` may lack a backup's data.

    Parts are compared separately, so that large files cannot hide the loss of a database.
    """
    baselines, previous = catalog.find_baselines(history), history[-1]
    for part in new.part_sizes:
        if part in baselines:
            yield baselines[part], partial(_compare_sizes, new, part)
        yield previous, partial(_compare_sizes, new, part)
    yield previous, partial(_compare_copies, series, previous, new)
    yield previous, partial(_compare_mounts, users, new)


def _compare_sizes(new: Backup, part: BackupPart, old: Backup) -> str:
    after = new.part_sizes[part]
    for old_part, before in old.part_sizes.items():
        if isinstance(part, str):
            name, is_comparable = f"the dump of {part}" if part else "the dump", part == old_part
        else:
            # Files that omit fewer paths cannot be smaller for that reason.
            name, is_comparable = "the files", isinstance(old_part, frozenset) and part <= old_part
        if is_comparable and before >= MIN_COMPARED_BYTES and 2 * after <= before:
            return f"{name} shrank from {data_size(before)} to {data_size(after)}"
    return ""


def _compare_copies(series: BackupSeries, previous: Backup, new: Backup, old: Backup) -> str:
    is_other_copy = old.copy_id and new.copy_id and old.copy_id != new.copy_id
    # A pinned backup of the previous backup's copy adds nothing to the comparison with that one.
    is_judged = old.id != previous.id and old.copy_id == previous.copy_id
    if is_other_copy and not (series.is_copy_succeeded or is_judged):
        return "it comes from another copy of the volume, which no move or restore explains"
    return ""


def _compare_mounts(users: list[dumps.VolumeUser], new: Backup, old: Backup) -> str:
    dumped = [part for part in new.part_sizes if isinstance(part, str)]
    for mount in old.mounts:
        if dumps.is_abandoned(mount, users, dumped):
            return (
                f"it omits any files that {mount.service} has left in {mount.path or '.'!r}, "
                "because a dump now stands for that directory, so a restore would remove them"
            )
    return ""
