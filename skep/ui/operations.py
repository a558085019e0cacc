"""The data for the backup and notification pages. Managers limit it to what the user may see."""

from __future__ import annotations

from skep.client import Cluster
from skep.domain.rows.backups import Backup, BackupHealth, BackupSeries
from skep.explain.backup_status import describe_backup, describe_series, list_warnings
from skep.explain.notifications import PAUSED, describe_channel, describe_delivery
from skep.explain.text import to_seconds
from skep.ui.calls import Params

# `skep backup ls` lists all of them.
MAX_BACKUPS = 200


async def backups(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return the health of each series, and the latest backups."""
    catalog = await cluster.backups.list()
    series = {row.id: row for row in catalog.series}
    return {
        "warnings": list_warnings(catalog),
        "series": list(map(_build_series, catalog.series, catalog.health)),
        "backups": [
            _build_backup(row, series[row.series_id]) for row in catalog.backups[:MAX_BACKUPS]
        ],
        "total": len(catalog.backups),
    }


def _build_series(series: BackupSeries, health: BackupHealth) -> dict[str, object]:
    return {
        "volume": series.volume,
        "stack": series.stack,
        "node": series.node_name,
        "schedule": series.policy.schedule if series.policy else "",
        "destination": series.policy.destination if series.policy else "",
        "latest": to_seconds(health.last_good_at_ns),
        "status": ("bad" if health.reason else "", describe_series(series, health)),
    }


def _build_backup(backup: Backup, series: BackupSeries) -> dict[str, object]:
    is_unusable = backup.is_corrupt or backup.unavailable_reason
    severity = "bad" if is_unusable else "busy" if backup.is_possibly_inconsistent else ""
    return {
        "id": backup.id,
        "volume": series.volume,
        "slot": series.slot,
        "taken": to_seconds(backup.taken_at_ns),
        "kind": backup.kind.value,
        "size": backup.size_bytes,
        "status": (severity, describe_backup(backup)),
    }


async def notifications(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return the channels, the open incidents and the recent notifications."""
    status = await cluster.notifications.status()
    return {
        "warnings": [PAUSED] if status.is_paused else [],
        "channels": [
            {
                "name": channel.id,
                "kind": channel.kind,
                "delivered": to_seconds(channel.delivered_at_ns),
                "pending": status.count_pending(channel.id),
                "status": describe_channel(status, channel),
            }
            for channel in status.channels
        ],
        "incidents": [
            {"title": row.title, "created": to_seconds(row.created_at_ns)}
            for row in status.incidents
        ],
        "notifications": [
            {
                "title": row.title,
                "body": row.body,
                "created": to_seconds(row.created_at_ns),
                "status": ("bad" if row.pending or row.abandoned else "", describe_delivery(row)),
            }
            for row in status.notifications
        ],
    }
