"""Catalog entries for tests of restores that do not run restic."""

from __future__ import annotations

from skep.domain.messages.backups import RESTIC_ATTRIBUTE, RESTIC_INSTALLED
from skep.domain.messages.paths import HostPathState
from skep.domain.messages.restores import RecoverVolumeRequest, RecoveryAction, RecoveryResult
from skep.domain.rows.backups import (
    Backup,
    BackupDestination,
    BackupEndpoint,
    BackupKind,
    BackupSeries,
    RepositoryLocation,
)
from skep.domain.rows.objects import Volume
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.settings import RECOVERY_KEY_BYTES, ensure_recovery_key
from skep.manager.operations.restores.core.recovery import list_probes, recover_volume
from skep.manager.workloads.resources.core.find import find

NODE_ATTRIBUTES = ((RESTIC_ATTRIBUTE, RESTIC_INSTALLED),)


def add_backup(
    tx: Transaction, name: str, backup_id: str, kind: BackupKind = BackupKind.FILES, copy: int = 0
) -> None:
    """Add a backup, taken now, of the volume's location with the index `copy`."""
    ensure_recovery_key(tx, bytes(RECOVERY_KEY_BYTES))
    volume = find(tx, Volume, name)
    place = volume.ledger.usable[copy]
    series = BackupSeries(
        id=f"{name}.{copy}",
        volume=name,
        volume_id=volume.id,
        stack=volume.stack,
        service=place.service_name,
        service_stack=volume.stack,
        slot=place.slot,
        node_id=place.node_id,
        node_name=place.node_id,
    )
    backup = Backup(
        id=backup_id,
        series_id=series.id,
        kind=kind,
        repository=RepositoryLocation(destination="s3", path=f"volumes/{series.id}"),
        snapshot_id="0" * 64,
        taken_at_ns=tx.now_ns,
    )
    endpoint = BackupEndpoint(url="s3:https://s3.example.com/backups")
    for row in (BackupDestination(id="s3", endpoint=endpoint), series, backup):
        if tx.get(type(row), row.id) is None:
            tx.create(row)


def recover(
    tx: Transaction,
    ref: str,
    action: str,
    node: str = "",
    found: HostPathState = HostPathState.CONTENT,
) -> RecoveryResult:
    """Run `skep volume recover REF --ACTION`. Each probe of a node has the result `found`."""
    request = RecoverVolumeRequest(
        request_id="r", ref=ref, action=RecoveryAction(action), node=node
    )
    findings = {
        (id_, name): found for id_, names in list_probes(tx, request).items() for name in names
    }
    return recover_volume(tx, request, lambda: f"recovery-{tx.now_ns}", findings=findings)
