"""The ways in which a restore ends: its data is put to use, or the previous state returns."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.messages.backups import RetainedFiles
from skep.domain.rows.backups import Backup
from skep.domain.rows.ledger import Binding
from skep.domain.rows.nodes import Node, RemovedVolume
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.operations import OperationPhase, OperationWait
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.domain.rows.states import DesiredState
from skep.domain.tasktext import Text
from skep.explain.retained import advise_use
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import principal_of
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.catalog import (
    record_restore,
    record_succession,
    record_verification,
)
from skep.manager.operations.core.step import Step
from skep.manager.operations.restores.core import retained, runs
from skep.manager.operations.restores.core.admission import drop_claims
from skep.manager.operations.restores.core.placement import (
    describe_split,
    get_replaced,
    get_volume,
    is_node_down,
)
from skep.manager.orchestration import ledger
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.volume_users import VolumeUsers


def enter(step: Step[Restore], phase: OperationPhase, part_index: int = 0) -> None:
    """Start a phase, and give up the claims that are no longer needed."""
    step.enter(phase)
    step.update(part_index=part_index)
    drop_claims(step)


def find_hold_blocker(step: Step[Restore]) -> OperationWait | None:
    """Return why the users of an existing volume may not be stopped now, or None if they may."""
    tx, restore = step.tx, step.state
    volume, node_id = get_replaced(tx, restore)
    return holds.find_hold_blocker(
        tx,
        volume,
        tx.now_ns,
        node_id,
        with_dependents=True,
        ignore_budget=restore.ignore_budget,
        is_restore=True,
    )


def hold_users(step: Step[Restore], *, force: bool = False) -> None:
    """Stop the users of an existing volume and their dependents.

    Raises:
        CallError: They cannot be stopped now, and `force` is not set.
    """
    volume, node_id = get_replaced(step.tx, step.state)
    holds.hold_volume(
        step.tx,
        volume.id,
        step.id,
        node_id=node_id,
        with_dependents=True,
        ignore_budget=step.state.ignore_budget,
        is_restore=True,
        force=force,
    )


def activate(step: Step[Restore]) -> None:
    """Make the restored volumes available, and let their services start.

    Raises:
        CallError: A slot's other volumes have been recovered on another node.
    """
    tx, restore = step.tx, step.state
    assert restore.node_id is not None, step.id
    for part in restore.parts:
        node_id = restore.node_id
        volume = ledger.mark_complete(get_volume(tx, part), node_id)
        for old in volume.ledger.retained:
            if old.node_id == node_id and not old.id:
                # The swap has set this old copy aside.
                kept = replace(old, id=step.id, restriction=part.previous_restriction)
                volume = ledger.retain(ledger.delete(volume, old), kept)
        if restore.target is RestoreTarget.LOST:
            if not part.has_data:
                volume = ledger.abandon(volume, part.lost_node)
            has_files = part.has_data and not part.is_emptied
            volume = ledger.choose(
                volume, part.lost_node, node_id, part.engine, has_files=has_files
            )
        elif restore.target is RestoreTarget.NEW and not volume.driver:
            binding = Binding(service_name=part.service, slot=part.slot)
            volume = ledger.fill(volume, binding, node_id, part.engine)
        tx.update(volume)
        backup = tx.get(Backup, part.backup_id)
        if backup is not None and restore.target is not RestoreTarget.EXISTING:
            record_restore(tx, backup, volume, restore.node_id)
        elif backup is not None:
            record_succession(tx, backup, volume)
    for part in restore.parts if restore.target is RestoreTarget.LOST else ():
        if problem := describe_split(tx, part.volume_id, restore.node_id):
            raise failed_precondition(f"{problem}; recover it again")
    step.update(is_activated=True)
    holds.release(tx, step.id)


def revert(step: Step[Restore], error: Text) -> None:
    """Start undoing a restore. Services whose data is untouched start again immediately."""
    step.write(error=error)
    if step.phase is OperationPhase.QUEUED:
        finish(step)
        return
    if step.state.has_displaced_data:
        hold_users(step, force=True)
    elif step.state.target is RestoreTarget.EXISTING:
        holds.release(step.tx, step.id)
    enter(step, OperationPhase.REVERTING)


def cancel(step: Step[Restore], force: bool) -> None:
    """Revert a restore. `force` ends it at once if its node is down, or it was already reverting.

    Raises:
        CallError: The restore has succeeded, and its node is cleaning up.
    """
    phase, is_down = step.phase, is_node_down(step.tx, step.state)
    if phase is OperationPhase.COMMITTING:
        if not is_down:
            raise failed_precondition(f"the {step.operation.title} has already succeeded")
        abandon(step, "it went down after the restore had succeeded")
        return
    if phase is not OperationPhase.REVERTING:
        revert(step, f"canceled by {step.operation.canceled_by}")
    if force and not step.operation.is_finished:
        if is_down:
            abandon(step, "the node is down")
        elif phase is OperationPhase.REVERTING:
            abandon(step, "the restore was canceled with --force")


def abandon(step: Step[Restore], reason: Text) -> None:
    """Finish a restore that its node has not cleaned up. No task will use incomplete files."""
    restore = step.state
    if restore.is_swapped and restore.target is not RestoreTarget.SCRATCH:
        # The record is dropped if the node does not find the files.
        for part in restore.parts[restore.part_index :]:
            retained.record(step, part, RetainedFiles(id=step.id))
    if step.operation.error and step.state.has_displaced_data:
        _mark_partial(step.tx, step.state, step.state.parts[0])
        _stop_users(step.tx, step.state)
        step.warn("the previous data was not put back, so restore the volume again: " + reason)
        finish(step, is_reverted=False)
    else:
        step.warn("temporary files may remain on the node: " + reason)
        finish(step)


def finish(step: Step[Restore], *, is_reverted: bool = True) -> None:
    """Release everything that a restore holds, and record its result.

    `is_reverted` is whether a failed restore has left the previous data in place.
    """
    tx, restore, error = step.tx, step.state, step.operation.error
    part, has_started = restore.parts[0], step.phase is not OperationPhase.QUEUED
    runs.remove_run(tx, restore)
    if is_reverted or not error:
        step.warn(_describe_data(step))
    step.update(load_command="")
    step.finish(error, step.operation.warning)
    backup, is_canceled = tx.get(Backup, part.backup_id), error and step.operation.canceled_by
    if restore.target is RestoreTarget.SCRATCH and backup is not None and not is_canceled:
        record_verification(tx, backup, step.operation.created_at_ns, has_passed=not error)
    volume = tx.get(Volume, part.volume_id)
    if volume is None:
        return
    if restore.target in (RestoreTarget.NEW, RestoreTarget.SCRATCH) and not has_started:
        # The volume was not reserved, so it may have been put to use.
        if not (volume.lock or volume.ledger.bound or VolumeUsers(tx).find(volume.name)):
            tx.remove(Volume, volume.id)
    elif restore.target is RestoreTarget.SCRATCH or (error and restore.target is RestoreTarget.NEW):
        _discard_volume(step, volume)
    elif error and part.was_partial:
        _mark_partial(tx, restore, part)


def _describe_data(step: Step[Restore]) -> str:
    """Return what the outcome of a restore does not say about its data, or ""."""
    restore, part = step.state, step.state.parts[0]
    if not step.operation.error:
        if suspect := next((part for part in restore.parts if part.anomaly), None):
            return f"{suspect.source} of {suspect.replaces} is suspect: {suspect.anomaly}"
        if restore.target is RestoreTarget.SCRATCH and not restore.check:
            return "the content was not checked; use --check or set x-backup.verify"
        if any(part.is_possibly_inconsistent for part in restore.parts):
            return "the backup is possibly inconsistent, because a task was using the files"
        return ""
    volume = step.tx.get(Volume, part.volume_id)
    if volume and restore.target is RestoreTarget.LOST:
        is_lost = volume.ledger.lost_on(part.lost_node)
        return "the data is still marked as lost" if is_lost else ""
    is_in_place = volume and not volume.ledger.losses and restore.target is RestoreTarget.EXISTING
    if volume is None or not is_in_place:
        return ""
    if restore.is_swapped and restore.discards_previous:
        return f"--no-retain gave up the previous data of {part.volume}, so restore it again"
    text = f"{part.volume} has its previous data"
    if copy := next((copy for copy in volume.ledger.retained if copy.id == step.id), None):
        advice = advise_use(part.volume, copy, "")
        text += f"; the restored data is retained with what was written to it; {advice}"
    return text


def _mark_partial(tx: Transaction, restore: Restore, part: RestorePart) -> None:
    volume, node_id = get_volume(tx, part), restore.node_id
    is_gone = tx.get(Node, node_id or "") is None and bool(volume.ledger.current)
    if node_id is not None and not is_gone:
        tx.update(ledger.mark_partial(volume, node_id))


def _stop_users(tx: Transaction, restore: Restore) -> None:
    """Stop the tasks on incomplete files. The holds may end before the orchestrator sees them."""
    for task in holds.find_users(tx, *get_replaced(tx, restore)):
        if task.is_wanted and task.node_id is not None and not (task.run or task.origin):
            tx.update(replace(task, desired_state=DesiredState.SHUTDOWN))


def _discard_volume(step: Step[Restore], volume: Volume) -> None:
    """Remove a volume that the restore has created.

    A new volume keeps any files, because the node may have had a volume with this name.
    """
    tx, restore = step.tx, step.state
    is_new, node = restore.target is RestoreTarget.NEW, tx.get(Node, restore.node_id or "")
    services = (tx.named(Service, name) for name in sorted(VolumeUsers(tx).find(volume.name)))
    user = next((row for row in services if row is not None and row.one_off is None), None)
    if is_new and user is not None:
        # A service that was deployed in the meantime expects the data.
        name = node.name if node else str(restore.node_id)
        slot = Binding(service_name=user.name, slot=1)
        tx.update(
            ledger.await_data(volume) if volume.driver else ledger.await_data(volume, slot, name)
        )
        return
    tx.remove(Volume, volume.id)
    if node is not None and not volume.driver:
        removed = RemovedVolume(
            id=volume.id,
            name=volume.name,
            principal=principal_of(step.operation.author),
            engine=restore.parts[0].engine,
            owner=volume.owner,
            spares_retained=is_new,
            requires_empty=is_new,
        )
        tx.update(replace(node, removed_volumes=(*node.removed_volumes, removed)))
