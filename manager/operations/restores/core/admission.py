"""Creates a restore, decides what it claims, and starts it once the claims are granted.

The restriction of a backup passes on to the volume that it is restored into, and that of the
previous files to their retained copy.
"""

from __future__ import annotations

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.principal import DataRestriction, merge_restrictions
from skep.domain.rows.backups import Backup
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import (
    Operation,
    OperationClaim,
    OperationKind,
    OperationPhase,
    OperationPriority,
    OperationWait,
    WaitReason,
)
from skep.domain.rows.pool import POOL_ID, StoragePool
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.domain.spec.preview import READ_ONLY
from skep.domain.spec.storage import SHARED
from skep.errors import CallError
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import NewId, Step, create
from skep.manager.operations.restores.core import runs
from skep.manager.operations.restores.core.mounts import check_replaceable, find_service
from skep.manager.operations.restores.core.placement import choose_node, get_volume
from skep.manager.operations.restores.core.survivors import has_survivor, wait_for_reports
from skep.manager.orchestration.services.previews import is_offered
from skep.manager.orchestration.services.principals import is_in_preview
from skep.manager.workloads.authorization.core import data
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.retained import find_retained

# Covers the time that nodes take to reconnect. Only lost data waits for a node indefinitely.
PLACEMENT_LIMIT_NS = 300 * SECOND_NS

CLEANUP_PHASES = (OperationPhase.COMMITTING, OperationPhase.REVERTING)


def enqueue(
    tx: Transaction, operation_id: str, restore: Restore, new_id: NewId, parent_id: str = ""
) -> Step[Restore]:
    """Store a restore, verification or import that has no claims yet."""
    is_verification, first = restore.target is RestoreTarget.SCRATCH, restore.parts[0]
    is_import = first.is_archive or (first.is_dump and not first.backup_id)
    kind = OperationKind.IMPORT if is_import else OperationKind.RESTORE
    is_recovery = restore.target is RestoreTarget.LOST and not is_import
    priority = OperationPriority.RECOVERY if is_recovery else OperationPriority.PROTECTIVE
    names = ", ".join(part.volume for part in restore.parts)
    operation = Operation(
        id=operation_id,
        kind=OperationKind.VERIFICATION if is_verification else kind,
        subject=first.replaces if is_verification else names,
        stack=get_volume(tx, first).stack,
        parent_id=parent_id,
        priority=OperationPriority.NORMAL if is_verification else priority,
        restore=restore,
    )
    return create(tx, operation, new_id)


def dequeue(step: Step[Restore]) -> None:
    """Start a queued restore if it can. Raises CallError if it no longer applies."""
    _revalidate(step)
    if step.state.target is RestoreTarget.LOST and step.operation.parent_id:
        # The node that the restore has been waiting for may bring the original copy. The recovery
        # then cancels the restore.
        wait = wait_for_reports(step)
        if wait or has_survivor(step.tx, step.state):
            step.claim(())
            step.wait(wait)
            return
    try:
        node_id, wait = choose_node(step)
    except CallError as error:
        previous = step.operation.waiting_for
        if previous is None or previous.reason is not WaitReason.PLACEMENT:
            step.enter(OperationPhase.QUEUED)
        if step.state.target is not RestoreTarget.LOST and step.elapsed_ns > PLACEMENT_LIMIT_NS:
            raise
        step.claim(())
        step.wait(OperationWait(reason=WaitReason.PLACEMENT, detail=error.message))
    else:
        start_on(step, node_id, wait)


def start_on(step: Step[Restore], node_id: NodeId, wait: OperationWait | None) -> None:
    """Request the claims for a node, and start if they are granted. With `wait`, claim nothing.

    Raises:
        CallError: A run that the restore needs could not be created now.
    """
    step.update(node_id=node_id)
    if wait is not None:
        step.claim(())
        step.wait(wait)
        return
    if not step.claim(_list_claims(step)):
        return
    restore = step.state
    for part in restore.parts:
        if restore.target is not RestoreTarget.EXISTING:
            # Other replicas keep running, but must not start on the files before they are complete.
            held_id = node_id if restore.target is RestoreTarget.LOST else None
            holds.hold_volume(step.tx, part.volume_id, step.id, node_id=held_id, is_restore=True)
    check_runs(step)
    _restrict_previous(step, node_id)
    for part in restore.parts:
        _restrict_target(step, part)
    step.enter(OperationPhase.STAGING)


def check_runs(step: Step[Restore]) -> None:
    """Raise CallError unless a placed restore could now create its runs and hand over its data."""
    for part in step.state.parts:
        check_replaceable(step.tx, step.state, part)
        _check_readers(step.tx, step.state, part)
        for index in range(len(part.dumps) or runs.needs_run(step.state, part)):
            runs.start_run(step.within(Transaction(step.tx, step.tx.now_ns)), part, index)


def drop_claims(step: Step[Restore]) -> None:
    """Give up the claims that the remaining phases do not need."""
    operation = step.operation
    if not operation.is_finished and operation.phase is not OperationPhase.QUEUED:
        current = {replace(claim, is_granted=False) for claim in operation.claims}
        needed = [claim for claim in _list_claims(step) if claim in current]
        claims.request(step.tx, operation, needed)


def _list_claims(step: Step[Restore]) -> list[OperationClaim]:
    view, restore, phase = step.tx, step.state, step.phase
    node_ids: list[NodeId | None] = [restore.node_id]
    is_loaded = phase is OperationPhase.STARTING or phase in CLEANUP_PHASES
    # Files are staged again if another operation has borrowed the volume while services stopped.
    is_staged = is_loaded or (restore.is_swapped and not restore.discards_previous)
    for part in restore.parts:
        backup, volume = view.get(Backup, part.backup_id), view.get(Volume, part.volume_id)
        if backup is not None and not (is_loaded if part.is_dump else is_staged):
            node_ids.append(backup.repository.node_id)
        if part.retained is not None and not is_staged:
            node_ids.append(part.retained.node_id if volume and volume.is_per_node else None)
        if volume and volume.driver == SHARED and (pool := view.get(StoragePool, POOL_ID)):
            node_ids += (brick.node_id for brick in pool.bricks)
    is_stopping = phase is OperationPhase.REVERTING and restore.has_displaced_data
    services = restore.services if is_stopping or phase not in CLEANUP_PHASES else ()
    return [
        *(claims.on_volume(part.volume) for part in restore.parts),
        *map(claims.on_node, filter(None, node_ids)),
        *map(claims.on_service, services),
    ]


def _revalidate(step: Step[Restore]) -> None:
    restore = step.state
    for part in restore.parts:
        volume = get_volume(step.tx, part)
        _check_source(step.tx, volume, part)
        if restore.target is RestoreTarget.LOST:
            if not volume.ledger.lost_on(part.lost_node):
                raise failed_precondition(f"volume {part.volume} has been recovered in another way")
        elif restore.target is RestoreTarget.EXISTING:
            step.update(node_id=locate_copy(step.tx, restore))
        elif volume.ledger.bound or holds.find_users(step.tx, volume):
            raise failed_precondition(f"a service has started to use volume {part.volume}")


def locate_copy(view: View, restore: Restore) -> NodeId | None:
    """Return the node for an in-place restore. It changes if the copy to replace was moved.

    Raises:
        CallError: The copy is gone, or has left the node that the user selected.
    """
    part = restore.parts[0]
    volume = get_volume(view, part)
    if not volume.is_per_node:
        return restore.node_id
    own = [
        at for at in volume.ledger.usable if (at.service_name, at.slot) == (part.service, part.slot)
    ]
    if restore.node_id in {at.node_id for at in own or volume.ledger.usable}:
        return restore.node_id
    if len(own) != 1 or restore.requested_node_id is not None:
        raise failed_precondition(f"the selected copy of volume {part.volume} was moved or lost")
    return own[0].node_id


def _find_inherited(view: View, part: RestorePart) -> DataRestriction | None:
    """Return a backup's restriction, unless the target's users may mount its source anyway."""
    backup = view.get(Backup, part.backup_id)
    if backup is None or backup.home_volume_id == part.volume_id:
        return None
    source = view.get(Volume, backup.home_volume_id)
    if source is not None and data.restriction_of_volume(view, source) is None:
        offer = f"volume:{source.name}{READ_ONLY}"
        if is_offered(view, get_volume(view, part).stack, source.stack, offer):
            return None
    return backup.restriction


def _check_readers(view: View, restore: Restore, part: RestorePart) -> None:
    """Raise CallError if a part would hand restricted data to a service that may not have it.

    This applies to admins too: such a service could print the data as soon as it starts.
    """
    if (restriction := _find_inherited(view, part)) is None:
        return
    indexes = range(len(part.dumps) or runs.needs_run(restore, part))
    loaders = [find_service(view, part, index) for index in indexes]
    for service in (*loaders, *data.list_readers(view, get_volume(view, part))):
        if data.may_receive(view, service, restriction):
            continue
        if is_in_preview(view, service):
            problem = "belongs to a preview; to share the data anyway, export and import it"
        elif service in loaders:
            problem = "has a deployer's spec; roll it back to an admin's revision first"
        else:
            problem = "has a deployer's spec; restore into a new volume with --to"
        raise failed_precondition(
            f"only {restriction.audience} may read {part.source}, but service {service.name} would "
            f"receive its data, and {problem}"
        )


def _restrict_previous(step: Step[Restore], node_id: NodeId) -> None:
    """Record the restriction of the files that a restore will set aside on a node."""

    def restrict(part: RestorePart) -> RestorePart:
        restriction = data.restriction_of_files(step.tx, get_volume(step.tx, part), node_id)
        return replace(part, previous_restriction=restriction)

    step.update(parts=tuple(map(restrict, step.state.parts)))


def _restrict_target(step: Step[Restore], part: RestorePart) -> None:
    """Restrict a part's volume, and the restore's output, before they receive any data."""
    volume = get_volume(step.tx, part)
    source = step.tx.get(Backup, part.backup_id) or part.retained
    step.restrict(
        data.restriction_of_volume(step.tx, volume), source.restriction if source else None
    )
    restriction = merge_restrictions(volume.restriction, _find_inherited(step.tx, part))
    if restriction is None or restriction == volume.restriction:
        return
    step.tx.update(replace(volume, restriction=restriction))
    if step.state.target is not RestoreTarget.SCRATCH:
        step.warn(
            f"like {part.source}, volume {volume.display_name} is only for {restriction.audience}"
        )


def _check_source(view: View, volume: Volume, part: RestorePart) -> None:
    """Raise CallError if the retained copy that a part restores is no longer available."""
    if (source := part.retained) is not None:
        copy = find_retained(view, volume, source.id or source.node_id)
        if copy.retained_at_ns != source.retained_at_ns:
            raise failed_precondition(f"the retained copy of {volume.name} has been replaced")
