"""Determines what a recovery is waiting for, and which data it could not restore."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.images import Image
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.operations import (
    Operation,
    OperationKind,
    OperationPhase,
    OperationWait,
    WaitReason,
)
from skep.domain.rows.recovery import Recovery
from skep.domain.rows.restores import Restore
from skep.domain.rows.stacks import Stack
from skep.domain.spec.storage import SHARED
from skep.domain.storage import storage_of
from skep.domain.tasktext import Text
from skep.explain.operations import describe_progress, display_id
from skep.explain.text import join_names
from skep.explain.volume_recovery import Case, advise, list_cases
from skep.manager.database.store.core.tables import View
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import Step, list_states
from skep.manager.operations.recovery.core import survivors
from skep.manager.operations.recovery.core.database import list_active_nodes
from skep.manager.operations.restores.core.admission import wait_for_reports
from skep.manager.orchestration import ledger
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.volume_users import VolumeUsers

# Problems are stored in the recovery's row.
LINES_LIMIT = 200
ERROR_LENGTH_LIMIT = 400

MISSING_DATA = OperationWait(
    reason=WaitReason.USER,
    subject="restore data",
    detail="data is missing; for the details, run 'skep cluster restore'",
)
"""The wait of a recovery that has only problems left."""


def find_pending_step(step: Step[Recovery]) -> OperationWait | None:
    """Return the step that is in progress, or None if the recovery has done all that it can."""
    tx, needed = step.tx, step.state.node_count
    if step.phase is OperationPhase.QUEUED:
        if (count := len(list_active_nodes(tx))) >= needed:
            return survivors.wait_for_survivors(step)
        detail = f"waiting for nodes: {count} of {needed} are ready"
        if 0 < count < needed:
            detail += f"; to use fewer, run 'skep cluster restore --nodes {count}'"
        return OperationWait(reason=WaitReason.USER, subject="join nodes", detail=detail)
    if step.phase is OperationPhase.COPYING:
        if image_id := find_next_image(step):
            return OperationWait(reason=WaitReason.RUN, subject=f"the restore of image {image_id}")
        return OperationWait(reason=WaitReason.STORAGE)
    if restores := [
        row for row, _ in list_states(tx, Restore) if row.kind is OperationKind.RESTORE
    ]:
        return _wait_for_restore(step.operation, restores)
    if services := list_startable(step):
        return OperationWait(reason=WaitReason.TASK_HEALTH, subject=services[0].name)
    return wait_for_reports(step) if any(row.ledger.losses for row in tx.all(Volume)) else None


def _wait_for_restore(recovery: Operation, restores: list[Operation]) -> OperationWait:
    def is_unplaced(row: Operation) -> bool:
        return row.waiting_for is not None and row.waiting_for.reason is WaitReason.PLACEMENT

    # A restore without a node comes first, because it needs a user.
    row = min(restores, key=lambda row: (not is_unplaced(row), not row.is_admitted, row.id))
    detail = describe_progress(row)
    if is_unplaced(row):
        detail += f"; to skip it, run 'skep operation cancel {display_id(row)}'"
    return replace(claims.wait_for(row, recovery), detail=detail)


def list_problems(step: Step[Recovery]) -> tuple[Text, ...]:
    """Return the data that is missing, and what a user can do about it."""
    view, errors = step.tx, dict(step.state.image_errors)
    problems: list[Text] = [
        f"image {image.id} was not restored: {errors.get(image.id, 'no node has it')}; retry, or "
        "build and push it again"
        for image in _list_missing_images(view)
    ]
    lost = (row for row in view.all(Volume) if _is_missed(view, row))
    problems += [_describe_loss(view, step.state, row) for row in lost]
    if held := sorted(service.name for service in holds.held_services(view, step.id)):
        problems.append(f"also waiting for that data: {', '.join(held[:LINES_LIMIT])}")
    return tuple(problems[:LINES_LIMIT])


def list_warnings(step: Step[Recovery]) -> list[str]:
    """Return the data that is not in use, but that no service is waiting for."""
    view = step.tx
    unused = sorted(
        row.display_name
        for row in view.all(Volume)
        if row.ledger.losses and not _is_missed(view, row)
    )
    warning = f"not restored, and not used by any service: {join_names(unused)}"
    return [*survivors.list_bypassed_copies(view), *([warning] if unused else [])]


def _is_missed(view: View, volume: Volume) -> bool:
    """Return whether a volume is lost, and a service uses it or its restore has failed."""
    if (
        not volume.ledger.losses
        or volume.ledger.is_lost_entirely
        or _find_restore_error(view, volume)
    ):
        return bool(volume.ledger.losses)
    return any(_list_users(view, volume))


def _list_users(view: View, volume: Volume) -> set[str]:
    """Return the names of the services that wait for a lost local volume or bind mount."""
    names = {at.service_name for at in volume.ledger.waiting}
    owners = filter(None, (view.named(Service, name) for name in names))
    return {
        service.name
        for service in (view.all(Service) if volume.anonymous is None else owners)
        if not service.is_removing
        if volume.anonymous or any(item.may_be(volume.name) for item in storage_of(service.spec))
        if not volume.is_bind or service.name in names
    }


def _find_restore_error(view: View, volume: Volume) -> Text:
    """Return the error of the latest restore of a volume that has failed, or ""."""
    failed = (
        row
        for row in view.all(Operation)
        if row.error and row.restore and any(p.volume_id == volume.id for p in row.restore.parts)
    )
    latest = max(failed, key=lambda row: row.created_at_ns, default=None)
    return "" if latest is None else latest.error[:ERROR_LENGTH_LIMIT]


def find_next_image(step: Step[Recovery]) -> str | None:
    """Return the ID of a missing image that the current attempt has not failed to restore."""
    failed = dict(step.state.image_errors)
    return min(
        (row.id for row in _list_missing_images(step.tx) if row.id not in failed), default=None
    )


def _list_missing_images(view: View) -> list[Image]:
    return [row for row in view.all(Image) if not any(copy.is_complete for copy in row.copies)]


def list_startable(step: Step[Recovery]) -> list[Service]:
    """Return the services that a recovery holds although their data is back."""
    held = holds.held_services(step.tx, step.id)
    waiting = find_waiting_services(step.tx) if held else set()
    return [service for service in held if service.name not in waiting]


def _list_missing_volumes(view: View) -> list[Volume]:
    """Return the volumes that are lost or still being restored."""
    active = {part.volume for _, restore in list_states(view, Restore) for part in restore.parts}
    return [volume for volume in view.all(Volume) if volume.ledger.losses or volume.name in active]


def find_waiting_services(view: View) -> set[str]:
    """Return the names of the services that must remain held because data is missing."""
    users, without_data = VolumeUsers(view), set[str]()
    for volume in _list_missing_volumes(view):
        owners = {at.service_name for at in volume.ledger.waiting}
        without_data.update(owners & _list_users(view, volume))
        if volume.ledger.is_lost_entirely or volume.lock is not None:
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


def _describe_loss(view: View, recovery: Recovery, volume: Volume) -> Text:
    nodes = ", ".join(sorted({lost.node_name for lost in volume.ledger.losses}))
    for lost in volume.ledger.losses:
        if not lost.policy.prefers_backup and (
            finding := ledger.find_survivor(view, volume, lost.node_name)
        ):
            advice = advise(Case(volume, lost, lost.node_name, has_files=True))
            return f"{ledger.describe_survivor(volume, finding)}; {advice}"
    advice = advise(list_cases(volume, {})[0])
    if volume.is_bind:
        return f"bind mount {volume.display_name} of {nodes} is not part of the backup; {advice}"
    if volume.ledger.is_lost_entirely and volume.driver != SHARED:
        return f"volume {volume.display_name} is on external storage; {advice}"
    reason = _find_restore_error(view, volume)
    reason = reason or (recovery.storage_error if volume.driver == SHARED else "")
    return (
        f"volume {volume.display_name}{f' of {nodes}' if nodes else ''} was not restored: "
        + (reason or "it has no usable backup outside the old cluster")
        + f"; its tasks wait for a decision: {advice}"
    )
