"""Starts imports, and takes the steps of an import of files. A dump takes those of a restore.

While an archive is uploaded, the node unpacks it next to the old files. It replaces them only at
the end of the input, which the leader forwards only after `start_replacing` is committed. An import
that fails earlier has therefore changed nothing, and one that fails later leaves the volume marked.
"""

from __future__ import annotations

from skep.domain.base import NodeId, replace
from skep.domain.messages.execution import VolumeAction, VolumeRequest
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import (
    Operation,
    OperationKind,
    OperationPhase,
    OperationPriority,
    OperationWait,
    WaitReason,
)
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.domain.spec.service import PROCESS
from skep.domain.spec.storage import SHARED
from skep.explain.operations import describe_wait
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.coverage import Coverage
from skep.manager.operations.backups.core.steps import list_volume_claims
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import NewId, Step, create, list_states
from skep.manager.operations.restores.core import outcomes
from skep.manager.operations.restores.core.placement import get_volume
from skep.manager.operations.restores.core.requests import launch
from skep.manager.operations.restores.core.steps import WAIT_LIMIT_NS, check_holds
from skep.manager.orchestration.volumes import restores
from skep.manager.workloads.resources.core import holds, volume_access
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.losses import resolve_loss
from skep.manager.workloads.resources.core.volumes import describe_usage

FILE_PHASES = (OperationPhase.QUEUED, OperationPhase.STOPPING, OperationPhase.COPYING)


def start_import(tx: Transaction, request: VolumeRequest, operation_id: str, new_id: NewId) -> None:
    """Create an import. Raises CallError if it cannot work, or the caller may not start it."""
    volume = find(tx, Volume, request.volume)
    for other, state in list_states(tx, Restore):
        if other.kind is OperationKind.IMPORT and state.parts[0].volume_id == volume.id:
            raise failed_precondition(
                f"volume {volume.name} is being imported (operation {other.id})"
            )
    restore = _plan_dump(tx, volume, request) if request.is_dump else _plan_files(volume)
    operation = Operation(
        id=operation_id,
        kind=OperationKind.IMPORT,
        subject=volume.name,
        stack=volume.stack,
        priority=OperationPriority.PROTECTIVE,
        restore=restore,
    )
    step: Step[Restore] = create(tx, operation, new_id)
    if request.is_dump:
        launch(step, request.node)
        return
    if request.node:
        step.update(requested_node_id=find(tx, Node, request.node).id)
    _place(step)
    if volume.lock is None:
        _check_users(step)
    _claim(step)


def _plan_files(volume: Volume) -> Restore:
    part = RestorePart(volume=volume.name, volume_id=volume.id)
    return Restore(target=RestoreTarget.EXISTING, parts=(part,))


def _plan_dump(view: View, volume: Volume, request: VolumeRequest) -> Restore:
    node = volume_access.choose_node(view, volume, request, lambda node_id: True)
    is_lost, coverage = volume_access.is_import_of_lost_copy(view, volume, request), Coverage(view)
    copy = (
        coverage.find_lost_copy(volume, node.name)
        if is_lost
        else coverage.find_copy(volume, node.id)
    )
    if copy is None or not copy.spec.restore:
        raise failed_precondition(
            f"the file is a dump, but no service that uses volume {volume.name} has a command that "
            "loads it; set x-backup.restore and deploy the stack"
        )
    service = copy.service
    part = RestorePart(
        volume=volume.name,
        volume_id=volume.id,
        is_dump=True,
        engine=service.spec.task.engine,
        service=service.name,
        slot=min((slot for name, slot in copy.slots if name == service.name), default=0),
        replaces=volume.name,
        lost_node=copy.node_name if is_lost else "",
    )
    target = RestoreTarget.LOST if is_lost else RestoreTarget.EXISTING
    return Restore(target=target, parts=(part,), node_id=copy.node_id, services=(service.name,))


def _place(step: Step[Restore]) -> None:
    """Select the node for the files. Raises CallError if there is none."""
    tx, part = step.tx, step.state.parts[0]
    volume, ref = get_volume(tx, part), step.state.requested_node_id or ""
    request = VolumeRequest(volume=volume.id, action=VolumeAction.IMPORT, node=ref)
    node = volume_access.choose_node(tx, volume, request, step.leader.is_connected)
    is_lost = volume_access.is_import_of_lost_copy(tx, volume, request)
    # With an engine, the node creates the volume if no task has used it yet.
    engine = volume_access.engine_of(tx, volume, node) if is_lost else ""
    step.update(
        target=RestoreTarget.LOST if is_lost else RestoreTarget.EXISTING,
        parts=(replace(part, engine=PROCESS if volume.driver == SHARED else engine),),
        node_id=node.id,
    )


def _claim(step: Step[Restore]) -> bool:
    tx, node_id = step.tx, step.state.node_id
    volume = get_volume(tx, step.state.parts[0])
    users = holds.find_users(tx, volume, _get_held_node(volume, node_id))
    services = map(claims.on_service, sorted({task.service_name for task in users}))
    return step.claim([*list_volume_claims(tx, volume, (node_id,)), *services])


def _get_held_node(volume: Volume, node_id: NodeId | None) -> NodeId | None:
    """Return the node with the copy to replace, or None if no other copy can be in use."""
    return node_id if volume.locations else None


def _check_users(step: Step[Restore]) -> None:
    """Raise CallError if tasks use the files, unless `x-backup` allows stopping them now."""
    tx, restore = step.tx, step.state
    volume = get_volume(tx, restore.parts[0])
    copy = Coverage(tx).find_copy(volume, restore.node_id)
    # Replicas with separate copies keep running while a lost copy is replaced.
    can_be_used = restore.target is RestoreTarget.LOST or (copy is not None and copy.spec.stop)
    if not can_be_used and (usage := describe_usage(tx, volume)):
        raise failed_precondition(usage)
    node_id = _get_held_node(volume, restore.node_id)
    if blocker := holds.find_hold_blocker(tx, volume, tx.now_ns, node_id):
        raise failed_precondition(describe_wait(blocker))


def advance(step: Step[Restore]) -> None:
    """Take the next step of an import of files. Raises CallError if it has failed."""
    tx = step.tx
    volume = get_volume(tx, step.state.parts[0])
    if step.phase is OperationPhase.QUEUED:
        _place(step)
        if _claim(step):
            _check_users(step)
            node_id = _get_held_node(volume, step.state.node_id)
            holds.hold_volume(tx, volume.id, step.id, node_id=node_id)
            check_holds(step, holds.held_services(tx, step.id))
            step.enter(OperationPhase.STOPPING)
    elif tx.get(Node, step.state.node_id or "") is None or outcomes.is_node_down(tx, step.state):
        raise failed_precondition("its node is down or was removed")
    elif step.phase is OperationPhase.STOPPING:
        # A task on an unreachable node may still be writing.
        if not (tasks := holds.running_tasks(tx, step.id, include_lost=True)):
            step.enter(OperationPhase.COPYING)
        elif step.elapsed_ns > WAIT_LIMIT_NS:
            raise failed_precondition(f"{tasks[0].name} did not stop in time")
        else:
            step.wait(OperationWait(reason=WaitReason.TASK_EXIT, subject=tasks[0].name))


def start_replacing(step: Step[Restore]) -> None:
    """Record that the node is about to replace the files."""
    part, node_id = step.state.parts[0], step.state.node_id
    assert node_id is not None, step.id
    if not step.state.is_swapped:
        volume = get_volume(step.tx, part)
        was_partial = node_id in volume.partly_restored_on
        step.update(is_swapped=True, parts=(replace(part, was_partial=was_partial),))
        if not was_partial:
            partial = (*volume.partly_restored_on, node_id)
            step.tx.update(replace(volume, partly_restored_on=partial))


def complete(step: Step[Restore]) -> None:
    """Put the imported files to use. Those of a lost volume go to the slots that lost it."""
    tx, restore = step.tx, step.state
    assert restore.node_id is not None, step.id
    volume = restores.release(tx, get_volume(tx, restore.parts[0]), restore.node_id)
    if restore.target is RestoreTarget.LOST:
        resolve_loss(tx, volume, find(tx, Node, restore.node_id))
    step.finish()


def fail(step: Step[Restore], error: str, *, is_unchanged: bool = False) -> None:
    """End an import of files. `is_unchanged` is whether the node is known to have replaced none."""
    tx, restore, part = step.tx, step.state, step.state.parts[0]
    volume, node_id = tx.get(Volume, part.volume_id), restore.node_id
    if volume is None or node_id is None or not restore.is_swapped:
        step.finish(error)
    elif is_unchanged and not part.was_partial:
        others = tuple(other for other in volume.partly_restored_on if other != node_id)
        tx.update(replace(volume, partly_restored_on=others))
        step.finish(error)
    else:
        step.finish(error, restores.incomplete_reason(volume, node_id))


def cancel(step: Step[Restore], force: bool) -> None:
    """Cancel an import of files. Raises CallError if they are being replaced, unless forced."""
    if step.state.is_swapped and not force:
        raise failed_precondition(f"the {step.operation.title} is already replacing the files")
    fail(step, f"canceled by {step.operation.canceled_by}")
