"""The ways in which a restore ends: its data is put to use, or the previous state returns."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.backups import Backup
from skep.domain.rows.nodes import Node, RemovedVolume
from skep.domain.rows.objects import LostVolume, Service, Volume, VolumeLocation
from skep.domain.rows.restores import Restore, RestorePart, RestorePhase, RestoreTarget
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.catalog import record_restore
from skep.manager.operations.restores.core import runs
from skep.manager.operations.restores.core.placement import get_volume
from skep.manager.operations.restores.core.startup import get_held_node
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.volume_users import VolumeUsers

# Errors and output come from nodes and tasks, and are stored in the row.
TEXT_LIMIT = 4000
# Finished restores are retained so that clients can read their results.
HISTORY_LIMIT = 200


def enter(tx: Transaction, restore: Restore, phase: RestorePhase, part_index: int = 0) -> None:
    """Store a restore at the start of a phase."""
    tx.update(
        replace(restore, phase=phase, phase_at_ns=tx.now_ns, part_index=part_index, message="")
    )


def has_displaced_data(restore: Restore) -> bool:
    """Return whether the node must revert a restore before the previous data is usable again."""
    return restore.is_swapped and restore.target is RestoreTarget.EXISTING


def hold_users(tx: Transaction, restore: Restore, *, force: bool = False) -> Restore:
    """Stop the users of an existing volume and their dependents, and return the updated restore.

    Raises:
        CallError: They cannot be stopped now, and `force` is not set.
    """
    volume = get_volume(tx, restore.parts[0])
    holds.hold_volume(
        tx,
        volume.id,
        restore.id,
        node_id=get_held_node(volume, restore),
        with_dependents=True,
        ignore_budget=restore.ignore_budget,
        force=force,
    )
    names = sorted(service.name for service in holds.held_services(tx, restore.id))
    return replace(restore, services=tuple(names))


def activate(tx: Transaction, restore: Restore) -> None:
    """Make the restored volumes available, and let their services start."""
    assert restore.node_id is not None, restore.id
    for part in restore.parts:
        volume = get_volume(tx, part)
        slots = []
        if restore.target is RestoreTarget.LOST:
            resolved = [at for at in volume.lost if at.node_name == part.lost_node]
            slots = [(at.service_name, at.slot) for at in resolved if at.service_name]
            volume = replace(volume, lost=tuple(at for at in volume.lost if at not in resolved))
        elif restore.target is RestoreTarget.NEW and not volume.driver:
            slots = [(part.service, part.slot)]
        places = (
            VolumeLocation(
                service_name=name, slot=slot, node_id=restore.node_id, engine=part.engine
            )
            for name, slot in slots
        )
        others = {place.node_id for place in volume.locations} - {restore.node_id}
        partial = tuple(node_id for node_id in volume.partly_restored_on if node_id in others)
        volume = replace(
            volume,
            locations=(*volume.locations, *places),
            partly_restored_on=partial,
            old_copies=tuple(copy for copy in volume.old_copies if copy.node_id != restore.node_id),
        )
        tx.update(volume)
        backup = tx.get(Backup, part.backup_id)
        if backup is not None and restore.target is not RestoreTarget.EXISTING:
            record_restore(tx, backup, volume, restore.node_id)
    holds.release(tx, restore.id)


def fail(tx: Transaction, restore: Restore, error: str) -> None:
    """Start reverting a restore. Services whose data is untouched start again immediately."""
    restore = replace(restore, error=error[:TEXT_LIMIT])
    if restore.phase is RestorePhase.PENDING:
        finish(tx, restore)
        return
    if has_displaced_data(restore):
        hold_users(tx, restore, force=True)
    elif restore.target is RestoreTarget.EXISTING:
        holds.release(tx, restore.id)
    enter(tx, restore, RestorePhase.REVERTING)


def abandon(tx: Transaction, restore: Restore, reason: str) -> None:
    """Finish a restore that its node has not cleaned up. No task will use incomplete files."""
    warning = f"temporary files may remain on the node: {reason}"
    if restore.error and has_displaced_data(restore):
        _mark_partial(tx, restore, restore.parts[0])
        warning = f"the previous data was not put back, so restore the volume again: {reason}"
    finish(tx, restore, warning[:TEXT_LIMIT])


def finish(tx: Transaction, restore: Restore, warning: str = "") -> None:
    """Release everything that a restore holds, and record its result."""
    runs.remove_run(tx, restore)
    holds.finish(tx, restore.id)
    part = restore.parts[0]
    if restore.target is RestoreTarget.SCRATCH:
        _remove_scratch_volume(tx, restore, part)
    elif restore.error and restore.target is RestoreTarget.NEW:
        _discard_new_volume(tx, restore, part)
    elif restore.error and part.was_partial:
        _mark_partial(tx, restore, part)
    # A user's request must not remove the rows of other stacks.
    finished = [row for row in tx.all(Restore) if row.is_finished and tx.caller is None]
    for row in sorted(finished, key=lambda row: row.phase_at_ns)[: 1 - HISTORY_LIMIT]:
        tx.remove(Restore, row.id)
    phase = RestorePhase.FAILED if restore.error else RestorePhase.COMPLETED
    tx.update(
        replace(restore, phase=phase, phase_at_ns=tx.now_ns, message=warning, load_command="")
    )


def _mark_partial(tx: Transaction, restore: Restore, part: RestorePart) -> None:
    volume, node_id = get_volume(tx, part), restore.node_id
    is_gone = tx.get(Node, node_id or "") is None and bool(volume.lost or volume.locations)
    if node_id is not None and node_id not in volume.partly_restored_on and not is_gone:
        tx.update(replace(volume, partly_restored_on=(*volume.partly_restored_on, node_id)))


def _remove_scratch_volume(tx: Transaction, restore: Restore, part: RestorePart) -> None:
    volume = get_volume(tx, part)
    tx.remove(Volume, volume.id)
    if (node := tx.get(Node, restore.node_id or "")) is not None:
        removed = RemovedVolume(
            id=volume.id, name=volume.name, engine=part.engine, owner=volume.owner
        )
        tx.update(replace(node, removed_volumes=(*node.removed_volumes, removed)))


def _discard_new_volume(tx: Transaction, restore: Restore, part: RestorePart) -> None:
    """Remove only the row, because the node may have had a volume with this name before."""
    volume = get_volume(tx, part)
    services = (tx.named(Service, name) for name in sorted(VolumeUsers(tx).find(volume.name)))
    user = next((row for row in services if row is not None and row.one_off is None), None)
    if user is None:
        tx.remove(Volume, volume.id)
        return
    # A service that was deployed in the meantime expects the data.
    lost = LostVolume(service_name="", slot=0, node_name="")
    if not volume.driver:
        node = tx.get(Node, restore.node_id or "")
        name = node.name if node else str(restore.node_id)
        lost = LostVolume(service_name=user.name, slot=1, node_name=name)
    tx.update(replace(volume, lost=(lost,)))
