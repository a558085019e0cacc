"""The Backups page, and the rows that a volume's page shares with it."""

from __future__ import annotations

from collections.abc import Sequence
from urllib.parse import quote

from skep.client import Cluster
from skep.domain.messages.catalog import ListBackupsResponse
from skep.domain.messages.files import VolumeView
from skep.domain.rows.backups import CLUSTER_SERIES, Backup, BackupHealth, BackupSeries
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import Operation, OperationKind, OperationPhase
from skep.domain.rows.restores import RestoreTarget
from skep.domain.rows.users import UserRole
from skep.explain.backup_status import describe_backup, describe_series, list_warnings
from skep.explain.copies import list_retained
from skep.explain.operations import describe_status, display_id
from skep.explain.releases import format_author
from skep.explain.restores import describe_source, describe_verified
from skep.explain.text import data_size, join_names, printable, short_id, to_seconds
from skep.ui.backup_setup import describe_setup
from skep.ui.calls import Params, Read
from skep.ui.offers import Offer
from skep.ui.operations import rate_operation

# `skep backup ls` and the Operations page list more.
MAX_BACKUPS = 200
MAX_FINISHED = 5


async def backups(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return the setup, the recent operations, the health of each series, and the backups."""
    is_admin = params["role"] is UserRole.ADMIN
    catalog, views = await cluster.backups.list(), await cluster.volumes.list()
    operations = await cluster.operations.list(include_finished=True)
    can_run = not catalog.is_paused and await _has_own_volume(cluster, views)
    return {
        "offers": [Offer("Back up everything", "back-up")] if can_run else [],
        "warnings": list_concerns(catalog),
        "setup": await describe_setup(cluster) if is_admin else None,
        "activity": list_activity([row for row in operations if not row.move], catalog, views),
        "series": [
            build_series(series, health, is_admin=is_admin)
            for series, health in zip(catalog.series, catalog.health, strict=True)
        ],
        **list_backups(catalog),
    }


async def _has_own_volume(cluster: Cluster, views: Sequence[VolumeView]) -> bool:
    """Return whether the user may back up any of the volumes that are in use."""
    for stack in sorted({view.volume.stack for view in views if view.services}):
        if not (await cluster.users.permissions(stack=stack)).denial_reason:
            return True
    return False


def list_concerns(catalog: ListBackupsResponse) -> list[str]:
    """Return the catalog's warnings, and explain the status "possibly inconsistent"."""
    warnings = list_warnings(catalog)
    ids = {row.series_id for row in catalog.health if row.is_possibly_inconsistent}
    names = sorted(row.display_name for row in catalog.series if row.id in ids)
    if names := list(dict.fromkeys(names)):
        warnings.append(
            f"the latest backup of {join_names(names)} is possibly inconsistent, because a task "
            "was using the files; for a database, set x-backup.dump or x-backup.stop"
        )
    return warnings


def rate_series(series: BackupSeries, health: BackupHealth) -> tuple[str, str]:
    """Return the severity and the text of a series' status."""
    text = describe_series(series, health)
    severities = {"ok": "good", "running": "busy", "inactive": ""}
    return "bad" if health.reason else severities.get(text, "warning"), text


def _rate_backup(backup: Backup) -> tuple[str, str]:
    is_doubtful = backup.is_possibly_inconsistent or backup.anomaly
    severity = "bad" if _is_unusable(backup) else "warning" if is_doubtful else "good"
    return severity, describe_backup(backup)


def _is_unusable(backup: Backup) -> bool:
    return backup.is_corrupt or bool(backup.unavailable_reason)


def offer_backup(volume: str, stack: str) -> Offer:
    """Return the button that backs up a volume."""
    return Offer("Back up", "back-up", {"ref": volume}, title=f"Back up {volume}", stack=stack)


def build_series(
    series: BackupSeries, health: BackupHealth, *, is_admin: bool = False
) -> dict[str, object]:
    """Return the row of a series."""
    offers = []
    if health.is_lost:
        path = get_volume_path(series.display_name)
        offers.append(Offer("Recover", "recover-service", stack=series.stack, href=path))
    elif series.policy is not None and (series.volume or is_admin):
        offers.append(offer_backup(series.display_name or CLUSTER_SERIES, series.stack))
    return {
        "volume": series.display_name,
        "stack": series.stack,
        "node": series.node_name,
        "schedule": series.policy.schedule if series.policy else "",
        "next": to_seconds(series.next_at_ns or None),
        "destination": series.policy.destination if series.policy else "",
        "latest": to_seconds(health.last_good_at_ns),
        "status": rate_series(series, health),
        "offers": offers,
    }


def list_backups(catalog: ListBackupsResponse) -> dict[str, object]:
    """Return the rows of the latest backups, and the number of all backups."""
    series = {row.id: row for row in catalog.series}
    rows = [_build_backup(row, series[row.series_id]) for row in catalog.backups[:MAX_BACKUPS]]
    return {"backups": rows, "total": len(catalog.backups)}


def _build_backup(backup: Backup, series: BackupSeries) -> dict[str, object]:
    offers = [
        Offer(
            label,
            change,
            {"ref": series.display_name, "backup": backup.id},
            title=f"{label} backup {short_id(backup.id)} of {series.display_name}",
            stack=series.stack,
            restriction=backup.restriction,
        )
        for label, change in (("Restore", "restore-backup"), ("Verify", "verify-backup"))
        if series.volume and not _is_unusable(backup)
    ]
    return {
        "id": short_id(backup.id),
        "volume": series.display_name,
        "slot": series.slot,
        "taken": to_seconds(backup.taken_at_ns),
        "kind": backup.kind.value,
        "size": backup.size_bytes,
        "destination": backup.repository.destination,
        "status": _rate_backup(backup),
        "offers": offers,
    }


def list_volume_names(operation: Operation) -> set[str]:
    """Return the names of the volumes that an operation reads or writes."""
    if operation.restore is not None:
        return {name for part in operation.restore.parts for name in (part.volume, part.replaces)}
    if operation.move is not None:
        return set(operation.move.names)
    return {operation.backup.volume} if operation.backup else set()


def list_activity(
    operations: Sequence[Operation], catalog: ListBackupsResponse, views: Sequence[VolumeView]
) -> list[dict[str, object]]:
    """Return the unfinished operations on data, followed by the latest finished operations."""
    rows = [row for row in operations if list_volume_names(row)]
    finished = sorted((r for r in rows if r.is_finished), key=lambda r: -r.phase_started_at_ns)
    saved = {backup.id: backup for backup in catalog.backups}
    volumes = {view.volume.name: view.volume for view in views}
    return [
        {
            "title": row.title,
            "author": format_author(row.author),
            "started": to_seconds(row.created_at_ns),
            "is_finished": row.is_finished,
            **_describe_outcome(row, saved.get(row.backup.backup_id) if row.backup else None),
            "offers": _offer_reversal(row, volumes),
        }
        for row in (*(row for row in rows if not row.is_finished), *finished[:MAX_FINISHED])
    ]


def _describe_outcome(operation: Operation, backup: Backup | None) -> dict[str, object]:
    severity, details = rate_operation(operation), [describe_status(operation)]
    restore = operation.restore
    if operation.phase is OperationPhase.COMPLETED:
        if backup is not None:
            severity, marks = _rate_backup(backup)
            details.insert(0, f"{short_id(backup.id)} ({data_size(backup.size_bytes)}, {marks})")
        elif restore is not None and restore.target is RestoreTarget.SCRATCH:
            details.insert(0, describe_verified(restore))
        elif restore is not None and operation.kind is OperationKind.RESTORE:
            details[:0] = (
                f"restored {part.display_name} from {describe_source(part)}"
                if part.backup_id or part.retained
                else f"{part.display_name} starts empty"
                for part in restore.parts
            )
    return {
        "status": (severity, operation.phase.value),
        "details": "; ".join(filter(None, details)),
        "output": "\n".join(map(printable, str(restore.output).splitlines())) if restore else "",
    }


def _offer_reversal(operation: Operation, volumes: dict[str, Volume]) -> list[Offer]:
    """Offer to cancel an operation, or to undo the restore that last replaced a volume's data."""
    if not operation.is_finished:
        params, title = {"ref": display_id(operation)}, f"Cancel the {operation.title}"
        offer = Offer("Cancel", "cancel-operation", params, title=title, stack=operation.stack)
        return [offer]
    restore = operation.restore
    if restore is None or operation.error or restore.target is not RestoreTarget.EXISTING:
        return []
    volume = volumes.get(restore.parts[0].volume)
    return [
        Offer(
            "Undo",
            "restore-retained",
            {"ref": restore.parts[0].display_name, "retained": short_id(copy.id)},
            title=f"Undo the {operation.title}",
            stack=operation.stack,
            restriction=copy.restriction,
        )
        for copy in (list_retained(volume)[-1:] if volume else ())
        if copy.id == operation.id and not copy.is_partial
    ]


READS = (Read("backups", "Control/ListBackups", backups),)


def get_volume_path(name: str) -> str:
    """Return the path of a volume's page."""
    return f"/volume/{quote(name, safe='')}"
