"""The catalog of verified backups: expiry, removal, corruption, and the health of each series.

A backup's row is removed before its snapshot, so the catalog never offers deleted data. Until the
snapshot is deleted too, it is listed in `BackupSeries.garbage`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.rows.backups import (
    CLUSTER_SERIES,
    Backup,
    BackupGarbage,
    BackupHealth,
    BackupPart,
    BackupSeries,
    RepositoryLocation,
)
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import Operation
from skep.domain.rows.restores import Restore
from skep.domain.tasktext import join_text
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.destinations import why_unavailable
from skep.manager.operations.backups.core.queue import is_running
from skep.manager.operations.backups.core.retention import select_protected, select_retained
from skep.manager.operations.backups.core.settings import get_settings
from skep.manager.operations.core.step import list_states
from skep.manager.orchestration.volumes.copies import diverged_reason

ABANDONED_LIMIT = 32
REPLACEMENT_DELAY_NS = 300 * SECOND_NS
REMOVALS_LIMIT = 200
"""Maximum number of backups that expire in one transaction."""

BASELINES_LIMIT = 10
"""Maximum number of baselines in a series, which bounds a volume whose mounts keep changing."""


def get_series(view: View, series_id: str) -> BackupSeries:
    """Return a series that is known to exist, because it has a run, a backup or garbage."""
    series = view.get(BackupSeries, series_id)
    assert series is not None, series_id
    return series


def list_backups(view: View, series_id: str) -> list[Backup]:
    """Return the backups of a series, oldest first."""
    backups = (backup for backup in view.all(Backup) if backup.series_id == series_id)
    return sorted(backups, key=lambda backup: backup.taken_at_ns)


def find_latest_good(view: View, series_id: str) -> Backup | None:
    """Return the latest backup of a series that is not damaged."""
    return next(
        (row for row in reversed(list_backups(view, series_id)) if not row.is_corrupt), None
    )


def is_of_earlier_volume(view: View, backup: Backup) -> bool:
    """Return whether a backup's volume has been replaced by a new volume with the same name."""
    series = view.get(BackupSeries, backup.series_id)
    volume = series and view.get(Volume, series.volume_id)
    return volume is not None and backup.taken_at_ns < volume.created_at_ns


def is_representative(view: View, backup: Backup, later: Backup) -> bool:
    """Return whether a successful verification of a backup also vouches for a later backup."""
    methods = {(row.kind, row.repository.destination) for row in (backup, later)}
    return len(methods) == 1 and not is_of_earlier_volume(view, backup)


def record_verification(
    tx: Transaction, backup: Backup, requested_at_ns: int, *, has_passed: bool
) -> None:
    """Store a verification's result in the series, because finished operations are removed.

    A success counts only if the backup was the latest when the verification was requested.
    """
    latest = find_latest_good(tx, backup.series_id) or backup
    is_superseded = any(
        row.taken_at_ns > backup.taken_at_ns and row.created_at_ns < requested_at_ns
        for row in list_backups(tx, backup.series_id)
        if not row.is_corrupt
    )
    if not has_passed or (not is_superseded and is_representative(tx, backup, latest)):
        series = get_series(tx, backup.series_id)
        tx.update(replace(series, verified_at_ns=tx.now_ns if has_passed else 0))


def list_in_use(view: View) -> set[str]:
    """Return the IDs of the backups that are being restored or verified."""
    return {part.backup_id for _, restore in list_states(view, Restore) for part in restore.parts}


def expire(tx: Transaction, series_id: str) -> None:
    """Remove the backups that the retention of the series' latest run no longer selects."""
    _end_pins(tx, series_id)
    policy = get_series(tx, series_id).applied_policy
    if policy is None or policy.keep is None or get_settings(tx).is_paused:
        return
    backups = list_backups(tx, series_id)
    good = [backup for backup in backups if not backup.is_corrupt]
    if not good:
        return
    retained = select_retained(good, policy.keep, policy.timezone) | list_in_use(tx)
    retained.update(row.id for row in find_baselines(good).values())
    # Most files of a damaged backup may be readable, so it expires when a good one would.
    retained |= select_retained(backups, policy.keep, policy.timezone)
    # A recovered cluster knows only the backups in the catalog that was saved with its database.
    if get_settings(tx).policy and (cluster := find_latest_good(tx, CLUSTER_SERIES)):
        saved = [row.id for row in good if row.created_at_ns < cluster.taken_at_ns]
        retained.update(saved[-1:] if series_id != CLUSTER_SERIES else ())
    expired = [row for row in backups if row.id not in retained and not _is_pinned(row)]
    protected = select_protected(good, policy) if expired else set()
    for backup in [row for row in expired if row.id not in protected][:REMOVALS_LIMIT]:
        remove(tx, backup)


def _is_pinned(backup: Backup) -> bool:
    return backup.is_pinned or backup.pinned_until_ns > 0


def _end_pins(tx: Transaction, series_id: str) -> None:
    """End the pins that have expired, unless the volume's own data is in doubt."""
    series = get_series(tx, series_id)
    volume = tx.get(Volume, series.volume_id)
    is_diverged = volume and series.node_id and diverged_reason(tx, volume, series.node_id)
    if not (series.is_lost or is_diverged or get_settings(tx).is_paused):
        for backup in list_backups(tx, series_id):
            if 0 < backup.pinned_until_ns <= tx.now_ns:
                tx.update(replace(backup, pinned_until_ns=0))


def remove(tx: Transaction, backup: Backup) -> None:
    """Remove a backup from the catalog, and schedule the deletion of its data."""
    tx.remove(Backup, backup.id)
    add_garbage(tx, backup.series_id, backup.repository, backup.snapshot_ids)


def drop_stale(
    tx: Transaction, series_id: str, location: RepositoryLocation, snapshot_ids: Collection[str]
) -> None:
    """In a restored cluster, drop the backups that expired after the catalog was saved.

    `snapshot_ids` lists the repository. A missing snapshot still counts as damage if retention
    cannot explain it, or once this cluster has made a backup in the repository.
    """
    restored_at_ns = get_settings(tx).restored_at_ns
    if not snapshot_ids:
        return
    backups = [row for row in list_backups(tx, series_id) if row.repository == location]
    if all(row.created_at_ns < restored_at_ns for row in backups):
        in_use = list_in_use(tx)
        for row in backups:
            is_listed = row.snapshot_id in snapshot_ids and all(
                dump.snapshot_id in snapshot_ids for dump in row.dumps
            )
            if not (is_listed or row.is_pinned or row.id in in_use):
                tx.remove(Backup, row.id)


def add_garbage(
    tx: Transaction, series_id: str, location: RepositoryLocation, snapshot_ids: Iterable[str] = ()
) -> None:
    """Schedule a cleanup of a repository, which also deletes the data of failed runs."""
    series = get_series(tx, series_id)
    pending = {entry.repository: entry.snapshot_ids for entry in series.garbage}
    pending[location] = tuple(dict.fromkeys((*pending.get(location, ()), *snapshot_ids)))
    garbage = (BackupGarbage(repository=key, snapshot_ids=ids) for key, ids in pending.items())
    tx.update(replace(series, garbage=tuple(garbage)))


def pin_latest(tx: Transaction, series_id: str) -> None:
    """Exempt the latest good backup from retention, because the volume no longer has its data."""
    latest = find_latest_good(tx, series_id)
    for backup in () if latest is None else (latest, tx.get(Backup, latest.last_good_id)):
        if backup is not None and not backup.is_pinned:
            tx.update(replace(backup, is_pinned=True))


def describe_anomaly(view: View, backup: Backup) -> str:
    """Return why a backup may be missing data, and which backup has it, or "".

    A change is no longer an anomaly once the backup before it has been deleted or unpinned.
    """
    if not backup.last_good_id:
        return backup.anomaly
    good = view.get(Backup, backup.last_good_id)
    if good is None or not _is_pinned(good):
        return ""
    return f"{backup.anomaly}; the last good backup, {good.id}, is pinned"


def mark_damaged(tx: Transaction, backup_id: str) -> None:
    """Record that a backup has missing or corrupt data, and stop writing to its repository."""
    backup = tx.get(Backup, backup_id)
    if backup is not None and not backup.is_corrupt:
        tx.update(replace(backup, is_corrupt=True))
        abandon_repository(tx, backup.series_id, backup.repository)


def mark_intact(tx: Transaction, backup_id: str) -> None:
    """Record that a damaged backup is readable again, for example after a server was repaired."""
    if (backup := tx.get(Backup, backup_id)) is not None:
        tx.update(replace(backup, is_corrupt=False))


def abandon_repository(tx: Transaction, series_id: str, location: RepositoryLocation) -> None:
    """Report a corrupt repository. Later backups use a new one, since they would share its data."""
    series = get_series(tx, series_id)
    abandoned = tuple(dict.fromkeys((*series.abandoned, location)))
    repository = None if series.repository == location else series.repository
    series = replace(series, repository=repository, abandoned=abandoned[-ABANDONED_LIMIT:])
    tx.update(
        replace(schedule_replacement(series, tx.now_ns), corrupt_at_ns=tx.now_ns, checked_at_ns=0)
    )


def schedule_replacement(series: BackupSeries, now_ns: int) -> BackupSeries:
    """Make a run of a scheduled series due soon, because backups have been lost."""
    if series.due_at_ns or not series.next_at_ns:
        return series
    return replace(series, due_at_ns=now_ns + REPLACEMENT_DELAY_NS)


def record_restore(tx: Transaction, backup: Backup, volume: Volume, node_id: NodeId | None) -> None:
    """Continue a series with the copy into which one of its backups was restored."""
    series = tx.get(BackupSeries, backup.series_id)
    if series is not None and series.volume == volume.name:
        node_id = node_id if series.node_name else None
        tx.update(replace(series, volume_id=volume.id, node_id=node_id, is_lost=False))
    record_succession(tx, backup, volume)


def record_succession(tx: Transaction, backup: Backup, volume: Volume) -> None:
    """Record that a series' next backup continues a restored one, whichever copy it comes from."""
    series = tx.get(BackupSeries, backup.series_id)
    if series is not None and series.volume_id == volume.id:
        tx.update(replace(series, is_copy_succeeded=True))


def find_baselines(backups: Iterable[Backup]) -> dict[BackupPart, Backup]:
    """Return the latest backup that has each part, with which the next such backup is compared."""
    baselines: dict[BackupPart, Backup] = {}
    for backup in sorted(backups, key=lambda backup: backup.taken_at_ns, reverse=True):
        if len({row.id for row in baselines.values()}) < BASELINES_LIMIT:
            baselines = dict.fromkeys(backup.part_sizes, backup) | baselines
    return baselines


def list_health(view: View, now_ns: int) -> list[BackupHealth]:
    """Return the health of every series, sorted by volume. It contains no task output."""
    backups: dict[str, list[Backup]] = {}
    # Copy the rows, because metrics are collected in another thread.
    for backup in tuple(view.all(Backup)):
        backups.setdefault(backup.series_id, []).append(backup)
    is_paused = get_settings(view).is_paused
    rows = sorted(view.all(BackupSeries), key=lambda row: (row.volume, row.slot, row.id))
    operations = tuple(view.all(Operation))
    running = {row.backup.series_id for row in operations if row.backup and is_running(row)}
    health = (_assess(view, row, backups.get(row.id, []), now_ns, is_paused) for row in rows)
    return [replace(row, is_running=row.series_id in running) for row in health]


def _assess(
    view: View, series: BackupSeries, backups: list[Backup], now_ns: int, is_paused: bool
) -> BackupHealth:
    good = {
        row.taken_at_ns: why_unavailable(view, row.repository)
        for row in backups
        if not row.is_corrupt
    }
    good_at_ns = max(good, default=0)
    unavailable = good.get(good_at_ns, "")
    failure = (series.error or series.cleanup_error) if series.policy is not None else ""
    is_overdue = not is_paused and 0 < series.overdue_at_ns <= now_ns
    is_corrupt = series.corrupt_at_ns > good_at_ns
    is_corrupt &= series.policy is not None or any(row.is_corrupt for row in backups)
    is_active, volume = series.policy is not None, view.get(Volume, series.volume_id)
    is_lost = is_active and series.is_lost
    node_id = series.node_id if is_active else None
    divergence = diverged_reason(view, volume, node_id) if volume and node_id else ""
    latest = next((row for row in backups if row.taken_at_ns == good_at_ns), None)
    anomaly = describe_anomaly(view, latest) if latest and is_active else ""
    problems = (
        f"the volume was lost; see 'skep volume recover {series.service}'" if is_lost else "",
        divergence,
        anomaly and f"the latest backup is suspect: {anomaly}",
        "the repository has missing or corrupt data" if is_corrupt else "",
        failure,
        unavailable and f"the latest backup is {unavailable}",
        "the scheduled backup is overdue" if is_overdue else "",
    )
    return BackupHealth(
        series_id=series.id,
        volume=series.volume,
        stack=series.stack,
        service=series.service,
        slot=series.slot,
        node_id=series.node_id,
        is_scheduled=bool(series.next_at_ns),
        last_good_at_ns=max((at_ns for at_ns, why in good.items() if not why), default=None),
        is_unavailable=bool(unavailable),
        is_failed=bool(failure),
        is_overdue=is_overdue,
        is_corrupt=is_corrupt,
        is_lost=is_lost,
        is_diverged=bool(divergence),
        anomaly=anomaly,
        is_possibly_inconsistent=latest is not None and latest.is_possibly_inconsistent,
        reason=join_text("; ", dict.fromkeys(filter(None, problems))),
    )
