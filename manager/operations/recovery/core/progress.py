"""Advances a recovery: waits for nodes, starts the volume restores, and releases services.

The ledger keeps a task from starting without its own data. The recovery's holds also keep it
from starting before the nodes have joined, or before its dependencies have their data.
"""

from __future__ import annotations

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.rows.backups import SETTINGS_ID, Backup, BackupSeries, BackupSettings
from skep.domain.rows.images import Image, ImageCopy
from skep.domain.rows.ledger import Copy
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.operations import (
    Operation,
    OperationKind,
    OperationPhase,
    OperationWait,
    WaitReason,
)
from skep.domain.rows.pool import POOL_ID, EnableStorageRequest, StoragePool
from skep.domain.rows.recovery import (
    ContinueRecoveryRequest,
    Recovery,
    ResumeClusterRequest,
    ResumeClusterResponse,
)
from skep.domain.rows.restores import Restore, RestoreTarget
from skep.domain.rows.stacks import Stack
from skep.domain.spec.storage import SHARED
from skep.domain.storage import storage_of
from skep.domain.tasktext import Text
from skep.errors import CallError, invalid_field
from skep.explain.operations import describe_progress, describe_wait, display_id
from skep.explain.recovery import describe_down
from skep.explain.text import join_names
from skep.explain.volume_recovery import Case, advise, list_cases
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import NewId, Step, create, list_children, list_states
from skep.manager.operations.recovery.core.database import build_operation, list_active_nodes
from skep.manager.operations.recovery.core.reverts import describe_bypassed, discard_newer_state
from skep.manager.operations.restores.core import steps
from skep.manager.operations.restores.core.admission import has_survivor, wait_for_reports
from skep.manager.operations.restores.core.lost import restore_lost_volumes
from skep.manager.orchestration import ledger
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.storage import enable_storage
from skep.manager.workloads.resources.core.volume_users import VolumeUsers

PHASES = (OperationPhase.QUEUED, OperationPhase.COPYING, OperationPhase.RECOVERING)
"""It waits for nodes, copies images, and then restores volumes and starts services. The last phase
lasts for as long as any data is missing.
"""

# Shared storage normally starts within seconds. Local volumes do not wait longer than this for it.
STORAGE_START_NS = 120 * SECOND_NS
# Keeps a transaction within the size of a command. The next pass releases more.
RELEASES_LIMIT = 20

# Problems are stored in the recovery's row.
LINES_LIMIT = 200
ERROR_LENGTH_LIMIT = 400

MISSING_DATA = OperationWait(
    reason=WaitReason.USER,
    subject="restore data",
    detail="data is missing; for the details, run 'skep cluster restore'",
)
"""The wait of a recovery that has only problems left."""

# If some machines have survived, the others are probably being rejoined one after the other.
LATE_NODES_NS = 60 * SECOND_NS


def advance(step: Step[Recovery]) -> None:
    """Take the next step of a recovery, if one is due."""
    tx, recovery = step.tx, step.state
    if step.phase is OperationPhase.QUEUED:
        if _find_pending_step(step) is None:
            step.update(storage_error=_enable_storage(tx) if recovery.has_shared_storage else "")
            step.enter(OperationPhase.COPYING)
    elif step.phase is OperationPhase.COPYING:
        if not (find_job(step) or _is_storage_starting(tx)):
            _use_survivors(step)
            _start_restores(step)
            step.enter(OperationPhase.RECOVERING)
    else:
        if wait_for_reports(step) is None:
            _use_survivors(step)
        ready = _list_startable(step)
        holds.release(tx, step.id, service_ids=[service.id for service in ready[:RELEASES_LIMIT]])
    wait = _find_pending_step(step)
    problems = () if wait else _list_problems(step)
    step.update(problems=problems)
    if wait or problems:
        step.wait(wait or MISSING_DATA)
    else:
        step.finish(warning="\n".join(_list_warnings(step)))


def find_job(step: Step[Recovery]) -> str | None:
    """Return the ID of the image that should be restored now, if any."""
    return _find_next_image(step) if step.phase is OperationPhase.COPYING else None


def fail(step: Step[Recovery], error: Text) -> None:
    """Skip the current image until a retry, or else try the step again.

    A recovery never gives up, because its services would then start without their data.
    """
    if image_id := find_job(step):
        errors = (*step.state.image_errors, (image_id, str(error)[:ERROR_LENGTH_LIMIT]))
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


def continue_recovery(
    tx: Transaction, request: ContinueRecoveryRequest, new_id: NewId
) -> Operation:
    """Retry the images and volumes that are still missing, and return the recovery.

    Raises:
        CallError: The cluster was not restored from a destination.
        Rejected: The number of nodes is negative.
    """
    if request.node_count < 0:
        raise invalid_field("node_count", "must not be negative")
    step = _find_latest(tx, new_id)
    if step is None:
        raise failed_precondition("this cluster was not restored from a backup destination")
    if step.phase is OperationPhase.CANCELED:
        step = create(tx, build_operation(new_id(), step.state), new_id)
    if not step.operation.is_finished:
        count = request.node_count or step.state.node_count
        step.update(node_count=count, image_errors=(), problems=())
        step.enter(OperationPhase.QUEUED)
    return step.operation


def resume_cluster(
    tx: Transaction, request: ResumeClusterRequest, new_id: NewId
) -> ResumeClusterResponse:
    """Take control of the nodes that are ahead or, if there are none, end the pause.

    Raises:
        CallError: That would stop or change a service, or data is being restored.
    """
    down = [
        row.name for row in tx.all(Node) if row.state is not NodeState.READY and not row.is_ahead
    ]
    warnings = [describe_down(down)] if down else []
    if ahead := [node for node in tx.all(Node) if node.is_ahead]:
        effects = discard_newer_state(tx, ahead, new_id, force=request.force)
        names = tuple(node.name for node in ahead)
        return ResumeClusterResponse(problems=(*effects, *warnings), nodes=names)
    settings, step = tx.get(BackupSettings, SETTINGS_ID), _find_latest(tx, new_id)
    active = None if step is None or step.operation.is_finished else step
    wait = None if active is None else _find_pending_step(active)
    if settings is not None and settings.is_paused:
        if wait is not None:
            raise failed_precondition(
                f"the cluster is still being restored ({describe_wait(wait)}); wait for it with "
                "'skep cluster restore'"
            )
        # Labels attract tasks and their secrets, so a name must not grant them indefinitely.
        tx.update(replace(settings, is_paused=False, node_labels=()))
    problems = () if active is None else _list_problems(active)
    bypassed = list_bypassed_copies(tx)[:LINES_LIMIT]
    return ResumeClusterResponse(problems=(*problems, *bypassed, *warnings))


def _find_latest(tx: Transaction, new_id: NewId) -> Step[Recovery] | None:
    rows = (row for row in tx.all(Operation) if row.kind is OperationKind.RECOVERY)
    latest = max(rows, key=lambda row: (not row.is_finished, row.created_at_ns), default=None)
    return None if latest is None else Step(tx, latest.id, new_id)


def _find_pending_step(step: Step[Recovery]) -> OperationWait | None:
    """Return the step that is in progress, or None if the recovery has done all that it can."""
    tx, needed = step.tx, step.state.node_count
    if step.phase is OperationPhase.QUEUED:
        if (count := len(list_active_nodes(tx))) >= needed:
            return _wait_for_survivors(step)
        detail = f"waiting for nodes: {count} of {needed} are ready"
        if 0 < count < needed:
            detail += f"; to use fewer, run 'skep cluster restore --nodes {count}'"
        return OperationWait(reason=WaitReason.USER, subject="join nodes", detail=detail)
    if step.phase is OperationPhase.COPYING:
        if image_id := _find_next_image(step):
            return OperationWait(reason=WaitReason.RUN, subject=f"the restore of image {image_id}")
        return OperationWait(reason=WaitReason.STORAGE)
    if restores := [
        row for row, _ in list_states(tx, Restore) if row.kind is OperationKind.RESTORE
    ]:
        return _wait_for_restore(step.operation, restores)
    if services := _list_startable(step):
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


def _list_problems(step: Step[Recovery]) -> tuple[Text, ...]:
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


def _list_warnings(step: Step[Recovery]) -> list[str]:
    """Return the data that is not in use, but that no service is waiting for."""
    view = step.tx
    unused = sorted(
        row.display_name
        for row in view.all(Volume)
        if row.ledger.losses and not _is_missed(view, row)
    )
    warning = f"not restored, and not used by any service: {join_names(unused)}"
    return [*list_bypassed_copies(view), *([warning] if unused else [])]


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


def _find_next_image(step: Step[Recovery]) -> str | None:
    """Return the ID of a missing image that the current attempt has not failed to restore."""
    failed = dict(step.state.image_errors)
    return min(
        (row.id for row in _list_missing_images(step.tx) if row.id not in failed), default=None
    )


def _list_missing_images(view: View) -> list[Image]:
    return [row for row in view.all(Image) if not any(copy.is_complete for copy in row.copies)]


def _list_startable(step: Step[Recovery]) -> list[Service]:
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


def _wait_for_survivors(step: Step[Recovery]) -> OperationWait | None:
    """Return what to wait for before it is known which copies have survived."""
    view = step.tx
    if wait := wait_for_reports(step):
        return wait
    volumes = [volume for volume in view.all(Volume) if volume.ledger.losses]
    present = {node.name for node in view.all(Node) if node.is_responsive}
    missing = {
        lost.node_name
        for volume in volumes
        for lost in volume.ledger.losses
        if lost.policy.is_automatic and lost.node_name not in present
        if ledger.find_survivor(view, volume, lost.node_name) is None
    }
    joined_at_ns = max((node.created_at_ns for node in view.all(Node)), default=0)
    is_early = view.now_ns < joined_at_ns + LATE_NODES_NS
    if missing and is_early and any(volume.ledger.survivors for volume in volumes):
        detail = (
            f"waiting up to a minute for {join_names(sorted(missing))} to rejoin with their data"
        )
        return OperationWait(reason=WaitReason.USER, subject="join nodes", detail=detail)
    return None


def _use_survivors(step: Step[Recovery]) -> None:
    """Assign slots to their surviving copies, and cancel the restores that would bypass one."""
    tx, busy = step.tx, set[str]()
    for child in list_children(tx, step.id):
        if child.restore is None or child.is_finished:
            continue
        is_reversible = child.phase is not OperationPhase.COMMITTING and not child.canceled_by
        if is_reversible and has_survivor(tx, child.restore):
            restore = step.for_other(child.id)
            restore.write(canceled_by="the recovery, because a copy has survived")
            steps.cancel(restore, False)
        if not step.for_other(child.id).operation.is_finished:
            busy.update(part.volume_id for part in child.restore.parts)
    for volume in tx.all(Volume):
        is_free = volume.ledger.survivors and volume.id not in busy and volume.lock is None
        if is_free and (changed := ledger.use_survivors(tx, volume)) != volume:
            tx.update(changed)


def list_bypassed_copies(view: View) -> list[str]:
    """Describe the copies that have turned up after a backup or an older copy was put to use."""
    saved = {
        (series.volume_id, backup.copy_id)
        for backup in view.all(Backup)
        if backup.copy_id and (series := view.get(BackupSeries, backup.series_id))
    }
    return [
        describe_bypassed(volume, node, is_original=(volume.id, copy.id) in saved)
        for volume in view.all(Volume)
        for copy in volume.ledger.unknown
        if not volume.ledger.losses
        if not volume.ledger.is_usable_on(copy.node_id)
        if _may_be_newer(view, volume, copy, is_original=(volume.id, copy.id) in saved)
        if (node := view.get(Node, copy.node_id))
    ]


def _may_be_newer(view: View, volume: Volume, copy: Copy, *, is_original: bool) -> bool:
    if copy.handover is not None:
        target = view.named(Node, copy.handover.node_name)
        return is_original and not (target and volume.ledger.is_usable_on(target.id))
    is_needed = any(ledger.needs_data(view, volume, place) for place in volume.ledger.usable)
    return is_original or (bool(copy.id) and is_needed)
