"""Advances a recovery: waits for nodes, starts the volume restores, and releases services.

The ledger keeps a task from starting without its own data. The recovery's holds also keep it
from starting before the nodes have joined, or before its dependencies have their data.
"""

from __future__ import annotations

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.rows.backups import Backup, BackupSeries
from skep.domain.rows.images import Image, ImageCopy
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import (
    OperationPhase,
    OperationWait,
    WaitReason,
)
from skep.domain.rows.pool import POOL_ID, EnableStorageRequest, StoragePool
from skep.domain.rows.recovery import Recovery
from skep.domain.rows.restores import Restore, RestoreTarget
from skep.domain.spec.storage import SHARED
from skep.domain.tasktext import Text
from skep.errors import CallError
from skep.explain.text import join_names
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core.step import Step, list_children, list_states
from skep.manager.operations.recovery.core import status, survivors
from skep.manager.operations.restores.core import steps
from skep.manager.operations.restores.core.admission import wait_for_reports
from skep.manager.operations.restores.core.lost import restore_lost_volumes
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.storage import enable_storage

PHASES = (OperationPhase.QUEUED, OperationPhase.COPYING, OperationPhase.RECOVERING)
"""It waits for nodes, copies images, and then restores volumes and starts services. The last phase
lasts for as long as any data is missing.
"""

# Shared storage normally starts within seconds. Local volumes do not wait longer than this for it.
STORAGE_START_NS = 120 * SECOND_NS
# Keeps a transaction within the size of a command. The next pass releases more.
RELEASES_LIMIT = 20


def advance(step: Step[Recovery]) -> None:
    """Take the next step of a recovery, if one is due."""
    tx, recovery = step.tx, step.state
    if step.phase is OperationPhase.QUEUED:
        if status.find_pending_step(step) is None:
            step.update(storage_error=_enable_storage(tx) if recovery.has_shared_storage else "")
            step.enter(OperationPhase.COPYING)
    elif step.phase is OperationPhase.COPYING:
        if not (find_job(step) or _is_storage_starting(tx)):
            survivors.use_survivors(step)
            _start_restores(step)
            step.enter(OperationPhase.RECOVERING)
    else:
        if wait_for_reports(step) is None:
            survivors.use_survivors(step)
        ready = status.list_startable(step)
        holds.release(tx, step.id, service_ids=[service.id for service in ready[:RELEASES_LIMIT]])
    wait = status.find_pending_step(step)
    problems = () if wait else status.list_problems(step)
    step.update(problems=problems)
    if wait or problems:
        step.wait(wait or status.MISSING_DATA)
    else:
        step.finish(warning="\n".join(status.list_warnings(step)))


def find_job(step: Step[Recovery]) -> str | None:
    """Return the ID of the image that should be restored now, if any."""
    return status.find_next_image(step) if step.phase is OperationPhase.COPYING else None


def fail(step: Step[Recovery], error: Text) -> None:
    """Skip the current image until a retry, or else try the step again.

    A recovery never gives up, because its services would then start without their data.
    """
    if image_id := find_job(step):
        errors = (*step.state.image_errors, (image_id, str(error)[: status.ERROR_LENGTH_LIMIT]))
        step.update(image_errors=errors)
    else:
        step.wait(OperationWait(reason=WaitReason.RETRY, detail=error))


def cancel(step: Step[Recovery], force: bool) -> None:
    """End a recovery and its restores. Raises CallError while it keeps services from starting."""
    if held := sorted(service.name for service in holds.held_services(step.tx, step.id)):
        raise failed_precondition(
            f"the recovery cannot be canceled, because {join_names(held)} could then start without "
            "their data; see 'skep cluster restore' for how to continue without it"
        )
    author = step.operation.canceled_by
    for child in list_children(step.tx, step.id):
        if not (child.is_finished or child.phase is OperationPhase.COMMITTING):
            restore = step.for_other(child.id)
            restore.write(canceled_by=child.canceled_by or author)
            steps.cancel(restore, force)
    step.finish(f"canceled by {author}")


def record_image(step: Step[Recovery], image_id: str, node_id: NodeId) -> None:
    """Record that a node has stored a restored image."""
    tx = step.tx
    if (image := tx.get(Image, image_id)) is not None:
        others = (copy for copy in image.copies if copy.is_complete and copy.node_id != node_id)
        tx.update(replace(image, copies=(ImageCopy(node_id=node_id, is_complete=True), *others)))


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


def _start_restores(step: Step[Recovery]) -> None:
    tx = step.tx
    # A retry must not restore a copy a second time.
    restores = (row for _, row in list_states(tx, Restore) if row.target is RestoreTarget.LOST)
    parts = (part for restore in restores for part in restore.parts)
    busy = {backup.series_id for part in parts if (backup := tx.get(Backup, part.backup_id))}

    def is_usable(backup: Backup) -> bool:
        return backup.series_id not in busy and _is_usable(tx, step.state, backup)

    restore_lost_volumes(tx, step.new_id, is_usable, parent_id=step.id)


def _is_usable(view: View, recovery: Recovery, backup: Backup) -> bool:
    """Return whether a backup may be restored without an operator's decision."""
    series = view.get(BackupSeries, backup.series_id)
    volume = None if series is None else view.named(Volume, series.volume)
    if volume is None or backup.repository.node_id is not None:
        return False
    if volume.driver == SHARED:
        return not recovery.storage_error
    # External storage, such as NFS, may have survived with data that is newer than the backup.
    return not volume.ledger.is_lost_entirely
