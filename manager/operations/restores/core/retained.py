"""Plans the restore of a retained copy, and records the copies that restores leave behind."""

from __future__ import annotations

from skep.domain.base import NodeId, replace
from skep.domain.messages.backups import RetainedFiles
from skep.domain.messages.restores import RestoreBackupRequest
from skep.domain.principal import merge_restrictions
from skep.domain.rows.copies import RetainedCopy
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import OperationPhase
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.explain.retained import advise_use
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.operations.core.step import Step
from skep.manager.orchestration import ledger
from skep.manager.orchestration.dispatcher.core.nodes import node_name
from skep.manager.workloads.authorization.core.data import restriction_of_volume
from skep.manager.workloads.resources.core import retained
from skep.manager.workloads.resources.core.find import find


def plan_restore(view: View, request: RestoreBackupRequest) -> Restore:
    """Return the restore of a retained copy. Raises CallError if it cannot be restored now."""
    volume = find(view, Volume, request.volume)
    copy = retained.find_retained(view, volume, request.retained)
    holder = retained.require_holder(view, volume, copy)
    if copy.is_partial:
        advice = advise_use(volume.name, copy, node_name(view, copy.node_id))
        raise failed_precondition(f"that copy of {volume.name} is incomplete; {advice}")
    part = RestorePart(
        volume=volume.name,
        volume_id=volume.id,
        project_path=volume.project_path,
        retained=copy,
        size_bytes=copy.size_bytes or 0,
        engine=copy.engine,
        replaces=volume.name,
    )
    node_id = find(view, Node, request.node).id if request.node else None
    if volume.ledger.losses and not volume.ledger.is_usable_on(node_id or holder.id):
        lost = min(volume.ledger.losses, key=lambda lost: lost.node_name != holder.name)
        part = replace(
            part, service=lost.owner.service_name, slot=lost.owner.slot, lost_node=lost.node_name
        )
        return Restore(target=RestoreTarget.LOST, parts=(part,))
    if volume.is_per_node:
        node_id = _choose_copy(view, volume, node_id, holder.id)
        place = next(at for at in volume.ledger.usable if at.node_id == node_id)
        engine = place.copy.engine or copy.engine
        part = replace(part, service=place.service_name, slot=place.slot, engine=engine)
    return Restore(target=RestoreTarget.EXISTING, parts=(part,), node_id=node_id)


def _choose_copy(
    view: View, volume: Volume, requested_id: NodeId | None, holder_id: NodeId
) -> NodeId:
    """Return the node with the current data to replace."""
    if volume.ledger.is_usable_on(node_id := requested_id or holder_id):
        return node_id
    places = [at for at in volume.ledger.usable if not at.is_read_only] or volume.ledger.usable
    if not places:
        raise failed_precondition(
            f"volume {volume.name} is not on any node; deploy its service first"
        )
    if requested_id is not None or len({at.node_id for at in places}) > 1:
        raise failed_precondition(
            f"use --node to select a node that has a copy of volume {volume.name}; see 'skep "
            "volume ls'",
            "node",
        )
    return places[0].node_id


def check_source(view: View, volume: Volume, part: RestorePart) -> None:
    """Raise CallError if the retained copy that a part restores is no longer available."""
    if (source := part.retained) is not None:
        copy = retained.find_retained(view, volume, source.id or source.node_id)
        if copy.retained_at_ns != source.retained_at_ns:
            raise failed_precondition(f"the retained copy of {volume.name} has been replaced")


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
        volume = ledger.retain(volume, retained.set_expiry(copy, tx.now_ns, expires=expires))
    if volume != tx.get(Volume, part.volume_id):
        tx.update(volume)
