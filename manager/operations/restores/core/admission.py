"""Creates a restore, chooses its node and its claims, and starts it once they are granted.

The restriction of a backup passes on to the volume that it is restored into, and that of the
previous files to their retained copy.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Mapping
from typing import Any

from skep.domain.base import SECOND_NS, NodeId, TaskId, replace
from skep.domain.messages.backups import why_cannot_back_up
from skep.domain.principal import DataRestriction, merge_restrictions
from skep.domain.rows.backups import Backup
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.operations import (
    ClaimResource,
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
from skep.domain.spec.service import Resources
from skep.domain.spec.storage import SHARED
from skep.domain.volumes import can_use
from skep.errors import CallError
from skep.explain.advice import as_advice
from skep.explain.outages import describe_outage
from skep.explain.slots import filter_advice
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import act_for, is_limited
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import NewId, Step, create, list_states
from skep.manager.operations.restores.core import runs
from skep.manager.operations.restores.core.runs import check_replaceable, find_service, needs_run
from skep.manager.orchestration import ledger
from skep.manager.orchestration.scheduler.core.filters import accepts_tasks, find_incompatibility
from skep.manager.orchestration.scheduler.core.load import loads_by_node
from skep.manager.orchestration.scheduler.core.members import as_root_task, name_root
from skep.manager.orchestration.scheduler.core.requirements import (
    Rejection,
    RequirementsReader,
    find_rejections,
)
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations
from skep.manager.orchestration.services.previews import is_offered
from skep.manager.orchestration.services.principals import is_in_preview
from skep.manager.workloads.authorization.core import data
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.volumes import find_retained, volume_views

# Covers the time that nodes take to reconnect. Only lost data waits for a node indefinitely.
PLACEMENT_LIMIT_NS = 300 * SECOND_NS

CLEANUP_PHASES = (OperationPhase.COMMITTING, OperationPhase.REVERTING)

# Maximum number of nodes for which an error explains why they are not eligible.
SHOWN_LIMIT = 4

# A node's engine may be down for good.
REPORT_LIMIT_NS = 60 * SECOND_NS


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


def get_volume(view: View, part: RestorePart) -> Volume:
    """Return the volume that receives a part. Raises CallError if it has been removed."""
    volume = view.get(Volume, part.volume_id)
    if volume is None:
        raise failed_precondition(f"volume {part.volume} has been removed")
    return volume


def choose_node(step: Step[Restore]) -> tuple[NodeId, OperationWait | None]:
    """Return the best node for a queued restore, and what to wait for before claiming it.

    Raises:
        CallError: No node is eligible, and none may be once another operation has finished.
    """
    tx, restore = step.tx, step.state
    has_copy = (
        restore.target is RestoreTarget.EXISTING and get_volume(tx, restore.parts[0]).ledger.usable
    )
    required_id = restore.node_id if has_copy else restore.requested_node_id
    nodes = [node for node in tx.all(Node) if node.runs_tasks and required_id in (None, node.id)]
    tasks = _list_lost_slots(tx, restore)
    rejections = find_rejections(tx, tasks) if tasks else {}
    others = [(row, state) for row, state in list_states(tx, Restore) if row.id != step.id]
    blockers = _find_outages(tx, restore)
    started = [(row, other) for row, other in others if row.phase is not OperationPhase.QUEUED]
    # The ledger ties a slot to a node only once the restore of its first volume has succeeded.
    tied = {other.node_id for _, other in started if _shares_slot(tx, restore, other)}
    reasons: dict[str, Rejection | str | None] = {}
    for node in (node for node in nodes if node.id not in blockers):
        unfit = (_why_unfit(step, part, node) for part in restore.parts)
        reasons[node.name] = next(filter(None, unfit), rejections.get(node.id))
        if tied and node.id not in tied:
            reasons[node.name] = "the service's other data is being restored on another node"
    candidates = [node for node in nodes if not reasons.get(node.name)]
    if not candidates:
        raise failed_precondition(
            f"no eligible node for volume {restore.parts[0].volume} {_explain_nodes(tx, reasons)}"
        )
    for row, other in started:
        if other.node_id and _may_compete(tx, tasks, other):
            blockers.setdefault(other.node_id, row)
    node = _select_best(step, candidates, [other for _, other in others], blockers)
    blocker = blockers.get(node.id)
    return node.id, None if blocker is None else claims.wait_for(blocker, step.operation)


def _shares_slot(view: View, restore: Restore, other: Restore) -> bool:
    """Return whether another restore, whose node is up, replaces lost data of the same slot."""
    own, others = (
        {(name_root(view, task.service_name), task.slot) for task in _list_lost_slots(view, row)}
        for row in (restore, other)
    )
    is_same_origin = restore.parts[0].lost_node == other.parts[0].lost_node
    return is_same_origin and bool(own & others) and not is_node_down(view, other)


def describe_split(view: View, volume_id: str, node_id: NodeId) -> str:
    """Describe a slot that has a volume on a node but other data elsewhere, or return ""."""
    nodes, volume = {node.id: node for node in view.all(Node)}, find(view, Volume, volume_id)
    places, reader = (
        VolumeLocations(view.all(Volume), loads_by_node(nodes)),
        RequirementsReader(view),
    )
    for at in volume.ledger.usable:
        service = view.named(Service, at.service_name)
        if at.node_id != node_id or service is None or not service.spec.mode.is_counted:
            continue
        requirements = reader.read(as_root_task(view, task := _build_task(service, at.slot)))
        pins = places.restrict(requirements).data_nodes if requirements else ()
        others = (nodes[id_] for pin in pins if node_id not in pin for id_ in pin)
        # The data on a node that is down can still be recovered to this one.
        names = [node.name for node in others if node.state is not NodeState.DOWN]
        if names and any(node_id in pin for pin in pins):
            return (
                f"{task.name} could not start with {volume.display_name} on node "
                f"{nodes[node_id].name}, because its other data is on node {min(names)}"
            )
    return ""


def _explain_nodes(view: View, reasons: Mapping[str, Rejection | str | None]) -> str:
    """Return the reasons for the first nodes by name, followed by each of their remedies once."""
    nodes = {node.id: node for node in view.all(Node)}
    details, remedies = [], []
    for name in sorted(reasons)[:SHOWN_LIMIT]:
        reason = reasons[name]
        if isinstance(reason, Rejection):
            failed = reason.failed
            member = view.named(Service, failed.member)
            if service := member or view.named(Service, reason.service_name):
                advice = filter_advice(service, nodes).get(failed.name, "")
                remedies.append(as_advice(advice).render())
            reason = failed.explain(1).removesuffix(" on 1 node")
        details.append(f"{name}: {reason}")
    summary = f"({'; '.join(details) or 'no node runs tasks'})"
    return "; ".join(filter(None, (summary, *dict.fromkeys(remedies))))


def _find_outages(view: View, restore: Restore) -> dict[str, Operation]:
    """Return the operations that have made a node unusable for a restore, by node ID.

    Borrowing such an operation's claim would not make the node accept tasks again.
    """
    part = restore.parts[0]
    needs_tasks = (
        restore.target is not RestoreTarget.EXISTING
        or needs_run(restore, part)
        or bool(volume_views(view, [get_volume(view, part)])[0].services)
    )
    return {
        node.id: operation
        for operation in claims.list_active(view)
        for claim in operation.claims
        if claim.resource is ClaimResource.NODE
        and claim.is_exclusive
        and (node := view.get(Node, claim.key))
        and not (accepts_tasks(node) if needs_tasks else node.is_responsive)
    }


def _select_best(
    step: Step[Restore], candidates: list[Node], others: list[Restore], blocked: Container[str]
) -> Node:
    tx, restore, part = step.tx, step.state, step.state.parts[0]
    load: Counter[NodeId | None] = Counter(row.node_id for row in others)
    load.update(place.node_id for volume in tx.all(Volume) for place in volume.ledger.usable)
    # A node that has the original volume gains no access to data that it could not already read.
    source = tx.named(Volume, part.replaces)
    holders = {place.node_id for place in source.ledger.usable} if source else set()
    holders.update(node.id for node in candidates if node.name == part.lost_node)
    holders = {part.retained.node_id} if part.retained is not None else holders
    own, replicas = _find_service_nodes(tx, restore, others)

    def rank(node: Node) -> tuple[bool, bool, bool, int, str]:
        id_ = node.id
        return id_ not in holders, id_ not in own, id_ in replicas, load[id_], node.name

    def is_acceptable(node: Node) -> bool:
        # It is better to wait than to put the volumes of one slot on different nodes.
        if restore.target is RestoreTarget.NEW and part.volume == part.replaces and node.id in own:
            return True
        return node.id not in blocked and step.can_claim([claims.on_node(node.id)])

    ranked = sorted(candidates, key=rank)
    return next(filter(is_acceptable, ranked), ranked[0])


def _find_service_nodes(
    view: View, restore: Restore, others: list[Restore]
) -> tuple[set[NodeId | None], set[NodeId | None]]:
    """Return the nodes with other volumes of the restored slot, and those of the other replicas.

    A slot can run only if all its volumes are on one node, and members need separate nodes.
    """
    part = restore.parts[0]
    creating = (row for row in others if row.target is RestoreTarget.NEW)
    places = [(at.service, at.slot, row.node_id) for row in creating for at in row.parts]
    for volume in view.all(Volume):
        places += [(at.service_name, at.slot, at.node_id) for at in volume.ledger.usable]
    root = name_root(view, part.service)
    members = {name for name in {place[0] for place in places} if name_root(view, name) == root}
    slots = [(slot, node_id) for name, slot, node_id in places if name in members]
    own = {node_id for slot, node_id in slots if slot == part.slot}
    return own, {node_id for slot, node_id in slots if slot != part.slot}


def _why_unfit(step: Step[Restore], part: RestorePart, node: Node) -> Rejection | str:
    view, restore = step.tx, step.state
    is_admin = not is_limited(act_for(Transaction(view, 0), step.operation.author))
    volume = get_volume(view, part)
    is_in_place = restore.target is RestoreTarget.EXISTING
    has_run = needs_run(restore, part)
    if not node.is_responsive:
        return f"it is {node.status}"
    if (has_run or not is_in_place) and not accepts_tasks(node):
        return "it does not accept new tasks"
    needs_job = part.backup_id or part.is_emptied
    if needs_job and (reason := why_cannot_back_up(node, needs_restic=bool(part.backup_id))):
        return reason
    if not volume.is_bind and (outage := node.find_outage(part.engine)):
        return describe_outage(outage)
    has_engine = not part.engine or part.engine in node.description.engines
    if not volume.is_bind and not (
        has_engine and can_use(node.description.attributes, volume.driver)
    ):
        return f"it cannot mount volume {volume.name}"
    if any(removed.name == volume.name for removed in node.removed_volumes):
        return f"it is still deleting an earlier volume named {volume.name}"
    # The files would become a retained copy, which a deployer can export.
    if not is_admin and _has_unknown_files(volume, node):
        return f"it has an unknown copy of volume {volume.name}, which only admins may replace"
    if restore.target is RestoreTarget.LOST:
        return _why_occupied(volume, part, node, is_requested=restore.requested_node_id == node.id)
    return _why_incompatible(step, part, node, is_admin=is_admin) or ""


def _why_incompatible(
    step: Step[Restore], part: RestorePart, node: Node, *, is_admin: bool
) -> Rejection | None:
    """Return the filter that keeps a part's service off a node, if the service must run there."""
    view, restore = step.tx, step.state
    is_in_place, has_run = restore.target is RestoreTarget.EXISTING, needs_run(restore, part)
    service = view.named(Service, part.service)
    # The service itself does not use a scratch volume, or a volume with another name.
    is_chosen = restore.requested_node_id == node.id and not is_in_place
    is_chosen = is_chosen and part.volume != part.replaces
    if service is None or ((is_in_place or is_chosen) and not has_run):
        return None
    task, reader = _build_task(service, part.slot), RequirementsReader(view)
    requirements = reader.without_storage(task if is_chosen else as_root_task(view, task))
    if requirements and is_chosen:
        requirements = replace(requirements, members=())
    # Constraints may keep a service's secrets off a node, so deployers cannot override them.
    if requirements and is_chosen and is_admin:
        placement = replace(requirements.spec.placement, constraints=())
        requirements = replace(requirements, spec=replace(requirements.spec, placement=placement))
    if requirements and (failed := find_incompatibility(node, requirements)):
        return Rejection(requirements.task.service_name, failed)
    return None


def _has_unknown_files(volume: Volume, node: Node) -> bool:
    """Return whether a node has reported an unknown copy that the volume has never used."""
    copies = (copy for copy in volume.ledger.unknown if copy.node_id == node.id)
    return not all(map(volume.ledger.was_current, copies))


def _why_occupied(volume: Volume, part: RestorePart, node: Node, *, is_requested: bool) -> str:
    """Return which files on a node prevent it from replacing a lost copy, or ""."""
    others = (at for at in volume.ledger.bound if at.copy.node_name != part.lost_node)
    if any(at.node_id == node.id and not at.is_read_only for at in others):
        return f"it has another replica's data in volume {volume.name}"
    # A backup moves such files aside, but nothing runs on the node for an empty volume.
    is_former = node.name == part.lost_node or node.id in volume.ledger.nodes
    is_former |= any(copy.node_id == node.id for copy in volume.ledger.old_copies)
    # The request has probed the node that it names, or else the one that had the data.
    is_checked = is_requested or any(lost.is_on(node.id) for lost in volume.ledger.losses)
    if is_former and not (part.has_data or is_checked):
        return f"it may have old files in volume {volume.name}"
    return ""


def _may_compete(view: View, tasks: list[Task], other: Restore) -> bool:
    """Return whether the tasks that another restore will start may leave no space for these."""
    reader = RequirementsReader(view)
    roots = filter(None, (reader.without_storage(as_root_task(view, task)) for task in tasks))
    return other.target is RestoreTarget.LOST and any(
        member.spec.reservations != Resources()
        or any(part.service == member.task.service_name for part in other.parts)
        for root in roots
        for member in (root, *root.members)
    )


def _list_lost_slots(view: View, restore: Restore) -> list[Task]:
    return [
        _build_task(service, place.slot)
        for part in (restore.parts if restore.target is RestoreTarget.LOST else ())
        if (volume := view.get(Volume, part.volume_id))
        for place in volume.ledger.waiting
        if place.copy.node_name == part.lost_node
        and (service := view.named(Service, place.service_name))
    ]


def _build_task(service: Service, slot: int) -> Task:
    return Task(
        id=TaskId(""),
        service_id=service.id,
        service_name=service.name,
        revision=service.task_revision,
        slot=slot,
    )


def is_node_down(view: View, restore: Restore) -> bool:
    """Return whether the node that was chosen for a restore is down."""
    node = view.get(Node, restore.node_id or "")
    return node is not None and node.state is NodeState.DOWN


def get_replaced(view: View, restore: Restore) -> tuple[Volume, NodeId | None]:
    """Return the volume of an in-place restore, and its node unless all nodes share the files."""
    volume = get_volume(view, restore.parts[0])
    return volume, restore.node_id if volume.ledger.usable else None


def wait_for_reports(step: Step[Any]) -> OperationWait | None:
    """Return a wait if a node has just joined, and has not reported its copies yet."""
    for node in step.tx.all(Node):
        is_new = step.tx.now_ns < node.updated_at_ns + REPORT_LIMIT_NS
        is_expected = node.is_responsive or node.state is NodeState.UNKNOWN
        if is_new and node.runs_tasks and is_expected and not step.leader.has_reported(node):
            detail = f"waiting for node {node.name} to report its volumes"
            return OperationWait(reason=WaitReason.STORAGE, subject=node.name, detail=detail)
    return None


def is_survived(view: View, volume: Volume, node_name: str) -> bool:
    """Return whether a lost copy has a survivor, and no user has asked for its backup instead."""
    is_declined = any(lost.policy.prefers_backup for lost in volume.ledger.lost_on(node_name))
    return not is_declined and ledger.find_survivor(view, volume, node_name) is not None


def has_survivor(view: View, restore: Restore) -> bool:
    """Return whether a restore of lost data would bypass a survivor."""
    parts = ((view.get(Volume, part.volume_id), part.lost_node) for part in restore.parts)
    return any(volume and is_survived(view, volume, node_name) for volume, node_name in parts)
