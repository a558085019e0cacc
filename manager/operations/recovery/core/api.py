"""Reports and retries a recovery, and ends the pause that follows it."""

from __future__ import annotations

import shlex

from skep.domain.base import replace
from skep.domain.rows.backups import SETTINGS_ID, BackupSettings
from skep.domain.rows.objects import Volume
from skep.domain.rows.recovery import (
    RECOVERY_ID,
    ContinueRecoveryRequest,
    Recovery,
    RecoveryPhase,
    RecoveryView,
    ResumeClusterRequest,
)
from skep.domain.rows.restores import Restore, RestorePhase
from skep.domain.spec.storage import SHARED
from skep.errors import invalid_field
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.recovery.core import progress
from skep.manager.operations.recovery.core.database import list_active_nodes
from skep.manager.orchestration.pause import is_cluster_paused
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.losses import is_lost_entirely

# The response to a write is stored in a row.
LINES_LIMIT = 200


def continue_recovery(tx: Transaction, request: ContinueRecoveryRequest) -> RecoveryView:
    """Retry the images and volumes that are still missing.

    Raises:
        CallError: The cluster was not restored from a destination.
        Rejected: The number of nodes is negative.
    """
    if request.node_count < 0:
        raise invalid_field("node_count", "must not be negative")
    recovery = tx.get(Recovery, RECOVERY_ID)
    if recovery is None:
        raise failed_precondition("this cluster was not restored from a backup destination")
    if recovery.phase is not RecoveryPhase.COMPLETE:
        count = request.node_count or recovery.node_count
        tx.update(replace(recovery, phase=RecoveryPhase.NODES, node_count=count, image_errors=()))
    return describe_recovery(tx)


def resume_cluster(tx: Transaction, request: ResumeClusterRequest) -> RecoveryView:
    """End the pause. Raises CallError while data is being restored."""
    settings = tx.get(BackupSettings, SETTINGS_ID)
    if settings is not None and settings.is_paused:
        if pending := describe_recovery(tx).pending:
            raise failed_precondition(
                f"the cluster is still being restored ({pending[0]}); wait for it with 'skep "
                "cluster continue-restore'"
            )
        tx.update(replace(settings, is_paused=False))
        # Labels attract tasks and their secrets, so a name must not grant them indefinitely.
        if (recovery := tx.get(Recovery, RECOVERY_ID)) is not None:
            tx.update(replace(recovery, node_labels=()))
    return describe_recovery(tx)


def describe_recovery(view: View) -> RecoveryView:
    """Return the steps that are in progress, and the data that could not be restored."""
    recovery = view.get(Recovery, RECOVERY_ID)
    status = RecoveryView(is_paused=is_cluster_paused(view))
    if recovery is None or recovery.phase is RecoveryPhase.COMPLETE:
        return status
    if recovery.phase is RecoveryPhase.NODES:
        count = len(list_active_nodes(view))
        step = f"waiting for nodes: {count} of {recovery.node_count} are ready"
        if 0 < count < recovery.node_count:
            step += f"; to use fewer, run 'skep cluster continue-restore --nodes {count}'"
        return replace(status, pending=(step,))
    if recovery.phase is RecoveryPhase.IMAGES:
        steps = [f"restoring image {row.id}" for row in progress.list_pending_images(view)[:1]]
        return replace(status, pending=tuple(steps) or ("preparing storage",))
    pending, problems = _describe_data(view, recovery)
    return replace(
        status, pending=tuple(pending[:LINES_LIMIT]), problems=tuple(problems[:LINES_LIMIT])
    )


def _describe_data(view: View, recovery: Recovery) -> tuple[list[str], list[str]]:
    active = {
        part.volume: _describe_restore(restore)
        for restore in progress.list_active_restores(view)
        for part in restore.parts
    }
    pending = [f"restoring volume {name}: {message}" for name, message in active.items()]
    errors = dict(recovery.image_errors)
    problems = [
        f"image {image.id} was not restored: {errors.get(image.id, 'no node has it')}; retry, or "
        "build and push it again"
        for image in progress.list_missing_images(view)
    ]
    problems += [
        _describe_loss(view, recovery, volume)
        for volume in progress.list_missing_volumes(view)
        if volume.name not in active
    ]
    held = {service.name for service in holds.held_services(view, RECOVERY_ID)}
    if held - progress.find_waiting_services(view):
        pending.append("starting services")
    if held and not pending:
        problems.append(f"also waiting for that data: {', '.join(sorted(held)[:LINES_LIMIT])}")
    return pending, problems


def _describe_restore(restore: Restore) -> str:
    if restore.phase is RestorePhase.PENDING and restore.message:
        return f"{restore.message}; to skip it, run 'skep backup cancel {restore.id}'"
    return restore.message or restore.phase.value


def _describe_loss(view: View, recovery: Recovery, volume: Volume) -> str:
    command = f"skep volume restore {shlex.quote(volume.name)}"
    nodes = ", ".join(sorted({lost.node_name for lost in volume.lost}))
    if volume.is_bind:
        return (
            f"bind mount {volume.name} of {nodes} is not part of the backup; copy its files to a "
            f"node and run '{command} --existing --node NODE'"
        )
    if is_lost_entirely(volume) and volume.driver != SHARED:
        return (
            f"volume {volume.name} is on external storage; once no old machine is writing to it, "
            f"run '{command} --existing'"
        )
    reason = recovery.storage_error if volume.driver == SHARED else ""
    for restore in sorted(view.all(Restore), key=lambda row: row.created_at_ns):
        if restore.error and any(part.volume == volume.name for part in restore.parts):
            reason = restore.error
    return (
        f"volume {volume.name}{f' of {nodes}' if nodes else ''} was not restored: "
        f"{reason or 'it has no usable backup outside the old cluster'}; its tasks wait until you "
        f"restore it, or start without its data by running '{command} --empty'"
    )
