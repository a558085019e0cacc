"""The health of each backup series, for the API, notifications and metrics."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.backups import Backup, BackupHealth, BackupSeries
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import Operation
from skep.domain.tasktext import join_text
from skep.manager.database.store.core.tables import View
from skep.manager.operations.backups.core import catalog
from skep.manager.operations.backups.core.queue import is_running
from skep.manager.operations.backups.core.settings import get_settings
from skep.manager.operations.backups.core.stores import why_unavailable
from skep.manager.orchestration.volumes.copies import diverged_reason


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
    anomaly = catalog.describe_anomaly(view, latest) if latest and is_active else ""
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
