"""Chooses the node of a restore."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Mapping

from skep.domain.base import NodeId, TaskId, replace
from skep.domain.messages.backups import why_cannot_back_up
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.operations import (
    ClaimResource,
    Operation,
    OperationPhase,
    OperationWait,
)
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.domain.spec.service import Resources
from skep.domain.volumes import can_use
from skep.explain.advice import as_advice
from skep.explain.outages import describe_outage
from skep.explain.slots import filter_advice
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import act_for, is_limited
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import Step, list_states
from skep.manager.operations.restores.core.runs import needs_run
from skep.manager.orchestration.scheduler.core.filters import accepts_tasks, find_incompatibility
from skep.manager.orchestration.scheduler.core.load import loads_by_node
from skep.manager.orchestration.scheduler.core.members import as_root_task, name_root
from skep.manager.orchestration.scheduler.core.requirements import (
    Rejection,
    RequirementsReader,
    find_rejections,
)
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.volumes import volume_views

# Maximum number of nodes for which an error explains why they are not eligible.
SHOWN_LIMIT = 4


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
            f"no eligible node for volume {restore.parts[0].volume} {_explain(tx, reasons)}"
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


def _explain(view: View, reasons: Mapping[str, Rejection | str | None]) -> str:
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
