"""Starts imports, which are restores of a tar archive or a dump that the client uploads."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.messages.execution import VolumeRequest
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import (
    Operation,
    OperationKind,
    OperationPriority,
)
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.domain.spec.service import PROCESS
from skep.domain.spec.storage import SHARED
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.coverage import Coverage
from skep.manager.operations.core.step import NewId, create, list_states
from skep.manager.operations.restores.core.requests import launch
from skep.manager.workloads.resources.core import volume_access
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.volumes import describe_usage

_SIZE_LIMIT = 1 << 60


def start_import(tx: Transaction, request: VolumeRequest, operation_id: str, new_id: NewId) -> None:
    """Create an import. Raises CallError if it cannot work, or the caller may not start it."""
    volume = find(tx, Volume, request.volume)
    for other, state in list_states(tx, Restore):
        if other.kind is OperationKind.IMPORT and state.parts[0].volume_id == volume.id:
            raise failed_precondition(
                f"volume {volume.display_name} is being imported (operation {other.id})"
            )
    restore = (
        _plan_dump(tx, volume, request) if request.is_dump else _plan_files(tx, volume, request)
    )
    part = replace(restore.parts[0], size_bytes=min(max(request.size_bytes, 0), _SIZE_LIMIT))
    operation = Operation(
        id=operation_id,
        kind=OperationKind.IMPORT,
        subject=volume.name,
        stack=volume.stack,
        priority=OperationPriority.PROTECTIVE,
        restore=replace(restore, parts=(part,), no_retain=request.no_retain),
    )
    launch(create(tx, operation, new_id), request.node)


def _plan_files(view: View, volume: Volume, request: VolumeRequest) -> Restore:
    node = volume_access.choose_node(view, volume, request, lambda node_id: True)
    part = RestorePart(
        volume=volume.name, volume_id=volume.id, project_path=volume.project_path, is_archive=True
    )
    if volume_access.is_import_of_lost_copy(view, volume, request):
        lost = min(volume.ledger.losses, key=lambda lost: lost.node_name != node.name)
        part = replace(
            part, service=lost.owner.service_name, slot=lost.owner.slot, lost_node=lost.node_name
        )
        part = replace(part, engine=volume_access.engine_of(view, volume, node))
        return Restore(target=RestoreTarget.LOST, parts=(part,))
    copy = Coverage(view).find_copy(volume, node.id)
    can_stop = volume.lock is not None or (copy is not None and copy.spec.stop)
    if not can_stop and (usage := describe_usage(view, volume)):
        raise failed_precondition(usage)
    if place := next((at for at in volume.ledger.usable if at.node_id == node.id), None):
        part = replace(part, service=place.service_name, slot=place.slot, engine=place.copy.engine)
    if volume.driver == SHARED:
        part = replace(part, engine=PROCESS)
    return Restore(target=RestoreTarget.EXISTING, parts=(part,), node_id=node.id)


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
            f"the file is a dump, but no service that uses volume {volume.display_name} has a "
            "command that loads it; set x-backup.restore and deploy the stack"
        )
    service = copy.service
    part = RestorePart(
        volume=volume.name,
        volume_id=volume.id,
        project_path=volume.project_path,
        is_dump=True,
        engine=service.spec.task.engine,
        service=service.name,
        slot=min((slot for name, slot in copy.slots if name == service.name), default=0),
        replaces=volume.name,
        lost_node=copy.node_name if is_lost else "",
    )
    target = RestoreTarget.LOST if is_lost else RestoreTarget.EXISTING
    return Restore(target=target, parts=(part,), node_id=copy.node_id, services=(service.name,))
