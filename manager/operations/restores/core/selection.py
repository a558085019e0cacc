"""Finds the backups of a volume, and selects one by ID or time."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from skep.domain.base import matches_id, replace
from skep.domain.messages.restores import RestoreBackupRequest
from skep.domain.rows.backups import Backup, BackupKind, BackupSeries
from skep.domain.rows.objects import Cluster, Service, Volume
from skep.domain.rows.restores import RestorePart
from skep.domain.spec.service import DOCKER
from skep.errors import CallError, Code
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.operations.backups.core.catalog import describe_anomaly
from skep.manager.operations.backups.core.destinations import why_unavailable
from skep.manager.workloads.resources.core.find import find

Slot = tuple[str, int]
"""A service name and a slot number."""


def list_backups(view: View, series: Collection[BackupSeries]) -> list[Backup]:
    """Return the backups of these series, latest first."""
    ids = {row.id for row in series}
    backups = (backup for backup in view.all(Backup) if backup.series_id in ids)
    return sorted(backups, key=lambda backup: (backup.taken_at_ns, backup.id), reverse=True)


def list_copy_backups(view: View, volume: Volume, slots: Collection[Slot]) -> list[Backup]:
    """Return the backups of the copy of a volume that these slots use, latest first.

    Backups of an earlier volume with the same name are not included.
    """
    series = [row for row in view.all(BackupSeries) if row.volume_id == volume.id]
    if count_copies(volume) > 1:
        series = [row for row in series if (row.service, row.slot) in slots]
    return list_backups(view, series)


def count_copies(volume: Volume) -> int:
    """Return the number of nodes that have, or have lost, separate data in a volume."""
    nodes = {place.node_id for place in volume.ledger.usable if not place.is_read_only}
    return len(nodes) + len({place.node_name for place in volume.ledger.losses})


def why_unusable(view: View, backup: Backup) -> str:
    """Return why a backup cannot be restored now, or "" if it can."""
    return "it is corrupt" if backup.is_corrupt else why_unavailable(view, backup.repository)


def select_backup(
    view: View, series: Sequence[BackupSeries], request: RestoreBackupRequest
) -> Backup:
    """Return the requested backup. Raises CallError unless exactly one usable backup matches."""
    series = [row for row in series if request.slot in (None, row.slot)]
    backups = [
        backup
        for backup in list_backups(view, series)
        if (not request.backup or matches_id(request.backup, backup.id))
        and (request.at_ns is None or backup.taken_at_ns <= request.at_ns)
    ]
    if not backups:
        raise CallError(
            Code.NOT_FOUND,
            f"volume {request.volume[:80]!r} has no matching backup; see 'skep backup ls'",
        )
    if request.backup and len(backups) > 1:
        raise failed_precondition(f"backup {request.backup!r} is ambiguous; use a longer ID")
    volume = view.named(Volume, request.volume)
    copies = {(row.service, row.slot) for row in series}
    if not request.backup and len(copies) > 1 and (volume is None or count_copies(volume) > 1):
        raise failed_precondition(
            f"several replicas have separate copies of volume {request.volume}; select one with "
            "--index or --backup"
        )
    # Falling back to an older backup would lose more data than the user expects.
    check_usable(view, backups[0])
    return backups[0]


def check_usable(view: View, backup: Backup) -> None:
    """Raise CallError if a backup cannot be restored now."""
    if reason := why_unusable(view, backup):
        raise failed_precondition(
            f"backup {backup.id} cannot be restored: {reason}; select another backup with --backup"
        )


def build_part(view: View, backup: Backup, volume: Volume, slots: Sequence[Slot]) -> RestorePart:
    """Return the part that restores a backup for one of the slots that use a volume."""
    series = find(view, BackupSeries, backup.series_id)
    original = (series.service, series.slot)

    def rank(slot: Slot) -> tuple[bool, bool, bool]:
        service = view.named(Service, slot[0])
        can_load = service and service.spec.backup and service.spec.backup.restore
        return service is None, slot != original, not can_load

    name, slot = min((slot for slot in slots if slot[0]), key=rank, default=original)
    return replace(
        new_part(volume),
        backup_id=backup.id,
        taken_at_ns=backup.taken_at_ns,
        is_dump=backup.kind in (BackupKind.DUMP, BackupKind.MIXED),
        dumps=backup.dumps,
        size_bytes=backup.size_bytes,
        anomaly=describe_anomaly(view, backup),
        is_possibly_inconsistent=backup.is_possibly_inconsistent,
        engine=choose_engine(view, volume, name),
        service=name,
        slot=slot,
        replaces=volume.name,
    )


def new_part(volume: Volume) -> RestorePart:
    """Return a part for a volume that has no source yet."""
    return RestorePart(volume=volume.name, volume_id=volume.id, project_path=volume.project_path)


def choose_engine(view: View, volume: Volume, service_name: str) -> str:
    """Return the engine in which a service, which may have been removed, needs a volume."""
    if service := view.named(Service, service_name):
        return service.spec.task.engine
    default = next((row.default_engine for row in view.all(Cluster)), DOCKER)
    return next((copy.engine for copy in volume.ledger.current if copy.engine), default)
