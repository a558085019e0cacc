"""Advances a recovery: waits for nodes, starts the volume restores, and releases services.

`Volume.lost` keeps a task from starting without its own data. The recovery's holds also keep it
from starting before the nodes have joined, or before its dependencies have their data.
"""

from __future__ import annotations

from collections.abc import Callable

from skep.domain.base import SECOND_NS, NodeId, pairs, replace
from skep.domain.rows.backups import Backup, BackupSeries
from skep.domain.rows.images import Image, ImageCopy
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.pool import POOL_ID, EnableStorageRequest, StoragePool
from skep.domain.rows.recovery import RECOVERY_ID, Recovery, RecoveryPhase
from skep.domain.rows.restores import Restore
from skep.domain.rows.stacks import Stack
from skep.domain.spec.storage import SHARED
from skep.errors import CallError
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.recovery.core.database import list_active_nodes
from skep.manager.operations.restores.core.lost import restore_lost_volumes
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.losses import is_lost_entirely
from skep.manager.workloads.resources.core.storage import enable_storage
from skep.manager.workloads.resources.core.volume_users import VolumeUsers

# Shared storage normally starts within seconds. Local volumes do not wait longer than this for it.
STORAGE_START_NS = 120 * SECOND_NS
# Keeps a transaction within the size of a command. The next pass releases more.
RELEASES_LIMIT = 20
ERROR_LENGTH_LIMIT = 200


def advance(tx: Transaction, new_id: Callable[[], str]) -> None:
    """Take the next step of the recovery, if one is due."""
    before = tx.get(Recovery, RECOVERY_ID)
    if before is None:
        return
    recovery = _restore_labels(tx, before)
    match recovery.phase:
        case RecoveryPhase.NODES if len(list_active_nodes(tx)) >= recovery.node_count:
            error = _enable_storage(tx) if recovery.has_shared_storage else ""
            recovery = replace(recovery, phase=RecoveryPhase.IMAGES, storage_error=error)
        case RecoveryPhase.IMAGES if not (list_pending_images(tx) or _is_storage_starting(tx)):
            _start_restores(tx, recovery, new_id)
            recovery = replace(recovery, phase=RecoveryPhase.VOLUMES)
        case RecoveryPhase.VOLUMES:
            waiting = find_waiting_services(tx)
            held = holds.held_services(tx, RECOVERY_ID)
            ready = [service.id for service in held if service.name not in waiting]
            holds.release(tx, RECOVERY_ID, service_ids=ready[:RELEASES_LIMIT])
            if not (held or list_missing_volumes(tx) or list_missing_images(tx)):
                recovery = replace(recovery, phase=RecoveryPhase.COMPLETE)
    if recovery != before:
        tx.update(recovery)


def list_missing_images(view: View) -> list[Image]:
    """Return the images that no node has."""
    return [row for row in view.all(Image) if not any(copy.is_complete for copy in row.copies)]


def list_pending_images(view: View) -> list[Image]:
    """Return the images that should be restored now."""
    recovery = view.get(Recovery, RECOVERY_ID)
    if recovery is None or recovery.phase is not RecoveryPhase.IMAGES:
        return []
    failed = dict(recovery.image_errors)
    return [image for image in list_missing_images(view) if image.id not in failed]


def record_image(tx: Transaction, image_id: str, node_id: NodeId) -> None:
    """Record that a node has stored a restored image."""
    if (image := tx.get(Image, image_id)) is not None:
        others = (copy for copy in image.copies if copy.is_complete and copy.node_id != node_id)
        tx.update(replace(image, copies=(ImageCopy(node_id=node_id, is_complete=True), *others)))


def record_image_error(tx: Transaction, image_id: str, error: str) -> None:
    """Skip an image until the recovery is retried."""
    if (recovery := tx.get(Recovery, RECOVERY_ID)) is not None:
        errors = (*recovery.image_errors, (image_id, error[:ERROR_LENGTH_LIMIT]))
        tx.update(replace(recovery, image_errors=errors))


def list_active_restores(view: View) -> list[Restore]:
    """Return the volume restores that have not finished."""
    return [restore for restore in view.all(Restore) if not restore.is_finished]


def list_missing_volumes(view: View) -> list[Volume]:
    """Return the volumes that are lost or still being restored."""
    active = {part.volume for restore in list_active_restores(view) for part in restore.parts}
    return [volume for volume in view.all(Volume) if volume.lost or volume.name in active]


def find_waiting_services(view: View) -> set[str]:
    """Return the names of the services that must remain held because data is missing."""
    users, without_data = VolumeUsers(view), set[str]()
    for volume in list_missing_volumes(view):
        without_data.update(lost.service_name for lost in volume.lost)
        if is_lost_entirely(volume) or volume.lock is not None:
            without_data.update(users.find(volume.name))
    dependents: dict[str, list[str]] = {}
    for stack in view.all(Stack):
        for dependency in stack.spec.dependencies:
            if dependency.is_required:
                dependents.setdefault(dependency.on, []).append(dependency.service)
    waiting = [name for source in without_data for name in dependents.pop(source, ())]
    for name in waiting:
        waiting += dependents.pop(name, ())
    # The scheduler ignores the lost volumes of global services.
    on_all_nodes = {row.name for row in view.all(Service) if not row.spec.mode.is_counted}
    return {*waiting, *(on_all_nodes & without_data)}


def _restore_labels(tx: Transaction, recovery: Recovery) -> Recovery:
    remaining = []
    joined: dict[str, dict[str, str]] = {}
    for path, value in recovery.node_labels:
        name, _, key = path.partition("/")
        if tx.named(Node, name) is None:
            remaining.append((path, value))
        else:
            joined.setdefault(name, {})[key] = value
    for node in [node for node in tx.all(Node) if node.name in joined]:
        tx.update(replace(node, labels=pairs(joined[node.name] | dict(node.labels))))
    return replace(recovery, node_labels=tuple(remaining))


def _enable_storage(tx: Transaction) -> str:
    try:
        if tx.get(StoragePool, POOL_ID) is None:
            enable_storage(tx, EnableStorageRequest(request_id=""))
    except CallError as error:
        return error.message
    return ""


def _is_storage_starting(tx: Transaction) -> bool:
    pool = tx.get(StoragePool, POOL_ID)
    return bool(pool and not pool.applied and tx.now_ns < pool.created_at_ns + STORAGE_START_NS)


def _start_restores(tx: Transaction, recovery: Recovery, new_id: Callable[[], str]) -> None:
    # A retry must not restore a copy a second time.
    parts = (part for restore in list_active_restores(tx) for part in restore.parts)
    busy = {backup.series_id for part in parts if (backup := tx.get(Backup, part.backup_id))}
    restore_lost_volumes(
        tx, new_id, lambda backup: backup.series_id not in busy and _is_usable(tx, recovery, backup)
    )


def _is_usable(view: View, recovery: Recovery, backup: Backup) -> bool:
    """Return whether a backup may be restored without an operator's decision."""
    series = view.get(BackupSeries, backup.series_id)
    volume = None if series is None else view.named(Volume, series.volume)
    if volume is None or backup.repository.node_id is not None:
        return False
    if volume.driver == SHARED:
        return not recovery.storage_error
    # External storage, such as NFS, may have survived with data that is newer than the backup.
    return not is_lost_entirely(volume)
