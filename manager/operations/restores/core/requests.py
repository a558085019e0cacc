"""Validates and authorizes requests to restore, verify or import data."""

from __future__ import annotations

from collections.abc import Sequence

from skep.domain.base import NodeId, VolumeId, matches_id, replace
from skep.domain.messages.execution import VolumeRequest
from skep.domain.messages.restores import RestoreBackupRequest
from skep.domain.project import parse_volume
from skep.domain.rows.backups import Backup, BackupSeries
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.operations import (
    Operation,
    OperationKind,
    OperationPhase,
    WaitReason,
)
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User
from skep.domain.spec.preview import READ_ONLY, is_allowed
from skep.domain.spec.service import PROCESS
from skep.domain.spec.storage import SHARED
from skep.domain.volumes import volume_name_problem
from skep.errors import CallError, Code, invalid_field
from skep.explain.copies import advise_use
from skep.explain.volume_recovery import explain
from skep.manager.database.rpc.errors import already_exists, failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.coverage import Coverage, VolumeCopy
from skep.manager.operations.core.step import NewId, Step, list_states
from skep.manager.operations.restores.core import admission, lost, steps
from skep.manager.operations.restores.core.admission import (
    choose_node,
    get_replaced,
    get_volume,
    is_node_down,
)
from skep.manager.operations.restores.core.lost import (
    build_part,
    check_usable,
    choose_engine,
    count_copies,
    list_backups,
    new_part,
)
from skep.manager.operations.restores.core.steps import check_holds
from skep.manager.orchestration.services.previews import find_offers
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.authorization.core import permissions
from skep.manager.workloads.authorization.core.naming import check_name
from skep.manager.workloads.authorization.core.ownership import Owners, denied, stack_deployer
from skep.manager.workloads.resources.core import holds, volumes
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.volume_users import VolumeUsers
from skep.manager.workloads.resources.core.volumes import (
    check_retained_quota,
    describe_usage,
    find_retained,
    require_holder,
    why_cannot_retain,
)

# Active restores per deployer. Each takes a stream, and disk space that no quota covers.
ACTIVE_LIMIT = 4
CHECK_LIMIT = 8192
_SIZE_LIMIT = 1 << 60


def restore_backup(tx: Transaction, request: RestoreBackupRequest, new_id: NewId) -> Operation:
    """Start a restore or a verification.

    Raises:
        Rejected: The request is invalid.
        CallError: There is no usable backup, the caller may not access it or its target, or the
            restore cannot work.
    """
    _check_request(request)
    request = replace(request, volume=parse_volume(request.volume))
    user = permissions.limited_user(tx, tx.caller)
    attempt = Transaction(tx, tx.now_ns)
    attempt.caller = tx.caller
    if request.retained:
        step = admission.enqueue(attempt, new_id(), _plan_retained(tx, request), new_id)
    else:
        backup = _select_backup(tx, _find_series(tx, request, user), request)
        step = _create(attempt, request, backup, new_id)
    step.update(no_retain=request.no_retain, ignore_budget=request.ignore_budget)
    operation = launch(step, request.node)
    if not request.dry_run:
        tx.merge(attempt)
    return operation


def launch(step: Step[Restore], node: str) -> Operation:
    """Authorize and place a new restore, and try its later steps so that it is rejected early."""
    tx, author = step.tx, step.operation.author
    user = permissions.limited_user(tx, tx.caller)
    active = [(row, state) for row, state in list_states(tx, Restore) if row.id != step.id]
    if user is not None:
        for part in step.state.parts:
            _check_data(tx, user, part)
            _check_service(tx, user, part)
        _check_limits(step, user, sum(row.author == author for row, _ in active))
    for part in () if step.state.no_retain else step.state.parts:
        if reason := why_cannot_retain(get_volume(tx, part)):
            raise failed_precondition(reason)
    for row, other in active:
        if names := _find_duplicates(tx, step.state, row, other):
            raise failed_precondition(
                f"volume {min(names)} is already being restored; wait, or run 'skep operation "
                f"cancel {row.id}'"
            )
    if node:
        step.update(requested_node_id=find(tx, Node, node).id)
    node_id, wait = choose_node(step)
    step.update(node_id=node_id)
    if step.state.target is RestoreTarget.EXISTING:
        if blocker := steps.find_hold_blocker(step):
            raise failed_precondition(blocker.detail)
        services = holds.list_affected(tx, *get_replaced(tx, step.state))
        step.update(services=tuple(sorted(service.name for service in services)))
        check_holds(step, services)
    admission.start_on(step, node_id, wait)
    if step.phase is OperationPhase.QUEUED:
        admission.check_runs(step)
    return step.operation


def _find_duplicates(view: View, restore: Restore, row: Operation, other: Restore) -> set[str]:
    """Return the volumes for which a new restore would only repeat the work of another one."""
    if restore.target is not RestoreTarget.LOST:
        return {part.volume for part in restore.parts} & {part.volume for part in other.parts}
    is_unplaced = row.waiting_for is not None and row.waiting_for.reason is WaitReason.PLACEMENT
    if other.target is not RestoreTarget.LOST or is_unplaced or is_node_down(view, other):
        return set()
    copies = {(part.volume, part.lost_node) for part in other.parts}
    return {part.volume for part in restore.parts if (part.volume, part.lost_node) in copies}


def _check_limits(step: Step[Restore], user: User, active_count: int) -> None:
    if active_count >= ACTIVE_LIMIT:
        raise failed_precondition(
            f"{step.operation.author} already has {ACTIVE_LIMIT} active restores; wait for one to "
            "finish"
        )
    if step.state.target is RestoreTarget.EXISTING and not step.state.no_retain:
        check_retained_quota(step.tx, user)


def _check_data(view: View, user: User, part: RestorePart) -> None:
    """Raise CallError unless a user may access both the volume and the source of a part."""
    volume = get_volume(view, part)
    permissions.check_volume(view, user, volume)
    if (backup := view.get(Backup, part.backup_id)) is not None:
        permissions.check_data(user, backup.restriction, part.source)
    if part.retained is not None:
        permissions.check_retained(user, volume, part.retained)


def _check_service(view: View, user: User, part: RestorePart) -> None:
    """Raise CallError unless a user could have deployed the service that the data belongs to."""
    service = view.named(Service, part.service)
    # Another stack may have reused the name of a removed service.
    if service is not None and user.covers(stack_name(view, service)):
        permissions.check_access(view, user, service, f"restore the data of service {service.name}")


def _check_request(request: RestoreBackupRequest) -> None:
    if not request.volume:
        raise invalid_field("volume", "is required")
    if sum(map(bool, (request.to, request.preview, request.verify))) > 1:
        raise invalid_field("to", "specify only one of a new volume, a preview or a verification")
    selectors = request.backup, request.to, request.preview, request.verify
    if request.retained and (any(selectors) or (request.at_ns, request.slot) != (None, None)):
        raise invalid_field("retained", "a retained copy can be restored only in place, by its ID")
    if request.backup and request.at_ns is not None:
        raise invalid_field("backup", "specify either a backup ID or a time, not both")
    if request.check and not request.verify:
        raise invalid_field("check", "applies only to a verification")
    if len(request.check) > CHECK_LIMIT or "\0" in request.check:
        raise invalid_field("check", f"must be at most {CHECK_LIMIT} characters, without NUL")
    if request.to and (problem := volume_name_problem(request.to)):
        raise invalid_field("to", problem)


def _find_series(
    view: View, request: RestoreBackupRequest, user: User | None
) -> list[BackupSeries]:
    """Return the series of the requested volume that the caller may read."""
    series = [row for row in view.all(BackupSeries) if row.volume == request.volume]
    source = view.named(Volume, request.volume)
    if request.preview:
        preview = _get_preview(view, request, user)
        return [row for row in series if preview.preview and row.stack == preview.preview.stack]
    if source is not None and user is not None:
        permissions.check_volume(view, user, source)
    if source is not None and not request.backup:
        # Another stack may have used the name for an earlier volume.
        series = [row for row in series if row.volume_id == source.id or row.stack == source.stack]
    if user is not None:
        series = [row for row in series if user.covers(row.stack)]
        permissions.check_rows(view, user, series)
    return series


def _get_preview(view: View, request: RestoreBackupRequest, user: User | None) -> Stack:
    source = find(view, Volume, request.volume)
    stack = view.named(Stack, f"{source.stack}-{request.preview}")
    if stack is None or stack.preview is None or stack.preview.stack != source.stack:
        raise failed_precondition(
            f"stack {source.stack!r} has no preview {request.preview[:80]!r}; deploy it first"
        )
    if user is not None:
        permissions.check_rows(view, user, (stack,))
    offer = f"volume:{source.name}{READ_ONLY}"
    if not is_allowed(offer, find_offers(view, stack.preview)):
        raise denied(
            f"stack {source.stack!r} does not offer the data of volume {source.name} to preview "
            f"{stack.name!r}; add '{offer}' to its 'x-previews.allow', and pass the stack's name "
            "on the command line when you deploy the preview"
        )
    return stack


def _create(
    tx: Transaction, request: RestoreBackupRequest, backup: Backup, new_id: NewId
) -> Step[Restore]:
    series, volume = find(tx, BackupSeries, backup.series_id), tx.named(Volume, request.volume)
    id_, node_id = new_id(), None
    part = build_part(tx, backup, volume or Volume(id=VolumeId(id_), name=request.volume), ())
    if request.verify:
        target, name = RestoreTarget.SCRATCH, f"{series.stack or 'skep'}_verify-{id_}"
        volume = Volume(id=VolumeId(id_), name=name, stack=series.stack)
        tx.create(volume)
    elif request.to or volume is None:
        target, volume = RestoreTarget.NEW, _create_volume(tx, request, series, id_)
    else:
        if request.preview:
            volume, series = _map_to_preview(tx, _get_preview(tx, request, None), volume, series)
            part = replace(part, service=series.service)
        if (copy := _find_lost_copy(tx, volume, series)) is not None:
            return lost.start_restore(tx, [(copy, backup)], new_id)
        target, node_id = RestoreTarget.EXISTING, _find_node(tx, volume, series, request.node)
        slots = [(at.service_name, at.slot) for at in volume.ledger.usable if at.node_id == node_id]
        part = build_part(tx, backup, volume, slots or [(part.service, part.slot)])
    restore = Restore(
        target=target,
        parts=(replace(part, volume=volume.name, volume_id=volume.id),),
        node_id=node_id,
        check=(request.check or _get_default_check(tx, part)) if request.verify else "",
    )
    return admission.enqueue(tx, id_, restore, new_id)


def _get_default_check(view: View, part: RestorePart) -> str:
    service = view.named(Service, part.service)
    return service.spec.backup.verify if service and service.spec.backup else ""


def _create_volume(
    tx: Transaction, request: RestoreBackupRequest, series: BackupSeries, id_: str
) -> Volume:
    """Create a volume in the backup's stack, so that no other stack gains access to the data."""
    name, stack = request.to or request.volume, series.stack
    if tx.named(Volume, name) is not None or (request.to and VolumeUsers(tx).find(name)):
        raise already_exists(f"volume {name!r} already exists or is in use; choose another name")
    volume = Volume(id=VolumeId(id_), name=name, stack=stack, is_external=bool(request.to))
    owners = Owners(tx)
    # A dry run writes nothing, so this must not be left to `check_writes`.
    if (user := permissions.limited_user(tx, tx.caller)) is not None:
        check_name(user, volume, owners)
    if other := owners.find_foreign_stack(name, stack, stack_deployer(stack)):
        raise failed_precondition(
            f"the name {name!r} belongs to stack {other!r}; use a name that starts with '{stack}_'"
        )
    source = tx.named(Volume, request.volume)
    if source.driver == SHARED if source else not series.node_name:
        volume = replace(volume, driver=SHARED)
    tx.create(volume)
    return volume


def _map_to_preview(
    view: View, preview: Stack, source: Volume, series: BackupSeries
) -> tuple[Volume, BackupSeries]:
    """Return a preview's counterpart of a volume, and the series as if it belonged to that."""

    def rename(name: str) -> str:
        return f"{preview.name}_{name.removeprefix(f'{source.stack}_')}"

    def is_counterpart(volume: Volume) -> bool:
        if source.anonymous is None or volume.anonymous is None:
            return volume.name == rename(source.name)
        is_same_service = rename(series.service) in volume.anonymous.services
        return is_same_service and volume.anonymous.target == source.anonymous.target

    for volume in view.all(Volume):
        if volume.stack == preview.name and is_counterpart(volume):
            return volume, replace(series, service=rename(series.service), node_id=None)
    raise failed_precondition(
        f"preview {preview.name!r} has no volume that corresponds to {source.name}; wait until the "
        "service that mounts it has started"
    )


def _find_lost_copy(view: View, volume: Volume, series: BackupSeries) -> lost.StrandedCopy | None:
    for group in lost.find_groups(view):
        for copy in group:
            is_match = count_copies(volume) <= 1 or (series.service, series.slot) in copy.slots
            if copy.volume.id != volume.id or not is_match:
                continue
            if copy.down_node_id is not None:
                raise failed_precondition(explain(copy.as_case()))
            return copy
    return None


def _find_node(view: View, volume: Volume, series: BackupSeries | None, ref: str) -> NodeId | None:
    """Return the node with the copy to replace, or None if all nodes share the volume."""
    if not volume.ledger.usable:
        if not volume.is_per_node:
            return None
        raise failed_precondition(
            f"volume {volume.name} is not on any node yet; deploy its service first"
            + (", or use --to" if series else "")
        )
    places = [at for at in volume.ledger.usable if not at.is_read_only] or volume.ledger.usable
    nodes = {at.node_id for at in places}
    if ref:
        nodes = {at.node_id for at in volume.ledger.usable} & {find(view, Node, ref).id}
    elif series and len(nodes) > 1:
        slot = series.service, series.slot
        nodes = {at.node_id for at in places if (at.service_name, at.slot) == slot}
    elif series:
        _check_same_replica(view, volume, series)
    if len(nodes) != 1:
        raise failed_precondition(
            f"use --node to select a node that has a copy of volume {volume.name}; see 'skep "
            "volume ls'",
            "node",
        )
    return nodes.pop()


def _check_same_replica(view: View, volume: Volume, series: BackupSeries) -> None:
    """Raise CallError if a volume's only copy belongs to another replica than a series does."""
    slots = {at.slot for at in volume.ledger.usable if at.service_name == series.service}
    for other in view.all(BackupSeries) if series.slot not in slots else ():
        if (other.volume, other.service) == (volume.name, series.service) and other.slot in slots:
            raise failed_precondition(
                f"the backup is of {series.service}.{series.slot}, but volume {volume.name} has "
                f"only the data of another replica; start replica {series.slot} first, select "
                f"--index {other.slot}, or use --node to replace that data"
            )


def _plan_retained(view: View, request: RestoreBackupRequest) -> Restore:
    """Return the restore of a retained copy. Raises CallError if it cannot be restored now."""
    volume = find(view, Volume, request.volume)
    copy = find_retained(view, volume, request.retained)
    holder = require_holder(view, volume, copy)
    if copy.is_partial:
        advice = advise_use(volume.name, copy, holder.name)
        raise failed_precondition(f"that copy of {volume.name} is incomplete; {advice}")
    part = replace(new_part(volume), retained=copy, engine=copy.engine, replaces=volume.name)
    part = replace(part, size_bytes=copy.size_bytes or 0)
    if _is_for_loss(volume, find(view, Node, request.node or holder.id)):
        return _plan_loss(volume, part, holder.name)
    ref = request.node or (holder.id if volume.ledger.is_usable_on(holder.id) else "")
    return _plan_in_place(volume, part, _find_node(view, volume, None, ref))


def _is_for_loss(volume: Volume, node: Node | None) -> bool:
    """Return whether data for a node replaces a lost copy, and not that of another slot."""
    writers = {at.node_id for at in volume.ledger.usable if not at.is_read_only}
    return bool(volume.ledger.losses) and not (node and node.id in writers)


def _plan_loss(volume: Volume, part: RestorePart, node_name: str) -> Restore:
    """Return the restore of the copy that a node has lost, or else of the first lost copy."""
    copy = min(volume.ledger.losses, key=lambda copy: copy.node_name != node_name)
    owner = copy.owner
    part = replace(part, service=owner.service_name, slot=owner.slot, lost_node=copy.node_name)
    return Restore(target=RestoreTarget.LOST, parts=(part,))


def _plan_in_place(volume: Volume, part: RestorePart, node_id: NodeId | None) -> Restore:
    if place := next((at for at in volume.ledger.usable if at.node_id == node_id), None):
        engine = place.copy.engine or part.engine
        part = replace(part, service=place.service_name, slot=place.slot, engine=engine)
    return Restore(target=RestoreTarget.EXISTING, parts=(part,), node_id=node_id)


def start_import(tx: Transaction, request: VolumeRequest, operation_id: str, new_id: NewId) -> None:
    """Start restoring a tar archive or a dump that the client uploads.

    Raises:
        CallError: The import cannot work, or the caller may not start it.
    """
    volume = find(tx, Volume, request.volume)
    for other, state in list_states(tx, Restore):
        if other.kind is OperationKind.IMPORT and state.parts[0].volume_id == volume.id:
            raise failed_precondition(
                f"volume {volume.name} is being imported (operation {other.id})"
            )
    restore = replace(_plan_import(tx, volume, request), no_retain=request.no_retain)
    launch(admission.enqueue(tx, operation_id, restore, new_id), request.node)


def _plan_import(view: View, volume: Volume, request: VolumeRequest) -> Restore:
    part = replace(new_part(volume), size_bytes=min(max(request.size_bytes, 0), _SIZE_LIMIT))
    # Shared volumes are created by Skep's own storage drivers.
    is_shared = volume.driver == SHARED or volume.ledger.is_lost_entirely
    files = replace(part, is_archive=True, engine=PROCESS if is_shared else "")
    node = find(view, Node, request.node) if request.node else None
    if _is_for_loss(volume, node):
        name = node.name if node else ""
        if request.is_dump:
            return _plan_dump(part, Coverage(view).find_lost_copy(volume, name))
        restore = _plan_loss(volume, files, name)
        engine = files.engine or choose_engine(view, volume, restore.parts[0].service)
        return replace(restore, parts=(replace(restore.parts[0], engine=engine),))
    node = volumes.choose_node(view, volume, request, lambda node_id: True)
    copy = Coverage(view).find_copy(volume, node.id)
    if request.is_dump:
        return _plan_dump(part, copy)
    can_stop = volume.lock is not None or (copy is not None and copy.spec.stop)
    if not can_stop and (usage := describe_usage(view, volume)):
        raise failed_precondition(usage)
    return _plan_in_place(volume, files, node.id)


def _plan_dump(part: RestorePart, copy: VolumeCopy | None) -> Restore:
    if copy is None or not copy.spec.restore:
        raise failed_precondition(
            f"the file is a dump, but no service that uses volume {part.display_name} has a "
            "command that loads it; set x-backup.restore and deploy the stack"
        )
    service = copy.service
    part = replace(
        part,
        is_dump=True,
        engine=service.spec.task.engine,
        service=service.name,
        slot=min((slot for name, slot in copy.slots if name == service.name), default=0),
        replaces=part.volume,
        lost_node=copy.node_name if copy.is_lost else "",
    )
    target = RestoreTarget.LOST if copy.is_lost else RestoreTarget.EXISTING
    return Restore(target=target, parts=(part,), node_id=copy.node_id, services=(service.name,))


def _select_backup(
    view: View, series: Sequence[BackupSeries], request: RestoreBackupRequest
) -> Backup:
    """Return the requested backup. Raises CallError unless exactly one usable backup matches."""
    series = [row for row in series if request.slot in (None, row.slot)]
    backups = [
        backup
        for backup in list_backups(view, series)
        if (not request.backup or matches_id(request.backup, backup.id))
        and (request.at_ns is None or backup.taken_at_ns <= request.at_ns)
    ]
    if not backups:
        raise CallError(
            Code.NOT_FOUND,
            f"volume {request.volume[:80]!r} has no matching backup; see 'skep backup ls'",
        )
    if request.backup and len(backups) > 1:
        raise failed_precondition(f"backup {request.backup!r} is ambiguous; use a longer ID")
    volume = view.named(Volume, request.volume)
    copies = {(row.service, row.slot) for row in series}
    if not request.backup and len(copies) > 1 and (volume is None or count_copies(volume) > 1):
        raise failed_precondition(
            f"several replicas have separate copies of volume {request.volume}; select one with "
            "--index or --backup"
        )
    # Falling back to an older backup would lose more data than the user expects.
    check_usable(view, backups[0])
    return backups[0]
