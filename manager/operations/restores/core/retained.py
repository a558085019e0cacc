"""Records the copies that restores leave behind."""

from __future__ import annotations

from skep.domain.messages.backups import RetainedFiles
from skep.domain.principal import merge_restrictions
from skep.domain.rows.copies import RetainedCopy
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import OperationPhase
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.manager.operations.core.step import Step
from skep.manager.orchestration import ledger
from skep.manager.workloads.authorization.core.data import restriction_of_volume
from skep.manager.workloads.resources.core.retained import set_expiry


def is_renamed(volume: Volume, restore: Restore, part: RestorePart) -> bool:
    """Return whether a part's retained copy only has to be moved into place, and is used up."""
    if part.retained is None or not part.retained.id:
        return False
    is_adjacent = (part.retained.node_id, part.retained.engine) == (restore.node_id, part.engine)
    return is_adjacent or not volume.is_per_node


def record(step: Step[Restore], part: RestorePart, files: RetainedFiles | None) -> None:
    """Record what the node has retained of a part when it committed or reverted it."""
    tx, restore = step.tx, step.state
    if (volume := tx.get(Volume, part.volume_id)) is None or restore.node_id is None:
        return
    is_committed = step.phase is OperationPhase.COMMITTING
    if is_committed and part.retained is not None and is_renamed(volume, restore, part):
        volume = ledger.delete(volume, part.retained)
    earlier = next((copy for copy in volume.ledger.retained if copy.id == step.id), None)
    volume = ledger.delete(volume, earlier) if earlier else volume
    if files is not None:
        restriction = part.previous_restriction
        if restore.is_activated and not is_committed:
            # These are the restored files, unless the node has not confirmed the revert.
            restriction = merge_restrictions(
                restriction_of_volume(tx, volume),
                None if part.retained is None else part.retained.restriction,
                restriction if files.size_bytes is None else None,
            )
        copy = RetainedCopy(
            id=step.id,
            node_id=restore.node_id,
            engine=part.engine,
            retained_at_ns=tx.now_ns,
            size_bytes=files.size_bytes,
            is_partial=(is_committed and part.was_partial) or bool(earlier and earlier.is_partial),
            restriction=restriction,
        )
        # Otherwise, nothing has shown that the volume's new data is usable, or that these files
        # were an earlier version of it. Without a size, the node has not confirmed the outcome.
        is_confirmed = restore.target is RestoreTarget.EXISTING and not restore.unconfirmed
        expires = files.size_bytes is not None and (is_confirmed or not is_committed)
        volume = ledger.retain(volume, set_expiry(copy, tx.now_ns, expires=expires))
    if volume != tx.get(Volume, part.volume_id):
        tx.update(volume)
