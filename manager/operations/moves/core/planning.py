"""Decides which volumes move together, and whether a node can take them and their services."""

from __future__ import annotations

import functools
from collections.abc import Collection, Iterator, Sequence

from skep.domain.base import NodeId, Pairs, TaskId, replace
from skep.domain.messages.peers import peer_port
from skep.domain.rows.ledger import Location
from skep.domain.rows.moves import VolumeMove
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Service, Task, TaskRole, Volume
from skep.domain.rows.operations import OperationWait, WaitReason
from skep.domain.spec.service import DOCKER, PROCESS
from skep.domain.storage import StorageKind, is_named_after_node, storage_of
from skep.explain.copies import advise_deletion, describe_lost
from skep.explain.outages import describe_outage
from skep.explain.volume_recovery import Case, explain
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core.step import list_states
from skep.manager.orchestration import ledger
from skep.manager.orchestration.dispatcher.core.nodes import nodes_sharing_engine
from skep.manager.orchestration.scheduler.core.filters import first_failed_filter
from skep.manager.orchestration.scheduler.core.load import NodeLoad, loads_by_node
from skep.manager.orchestration.scheduler.core.members import (
    as_root_task,
    list_instance_tasks,
    name_root,
)
from skep.manager.orchestration.scheduler.core.place import count_loads
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader, is_pinned
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations
from skep.manager.orchestration.volumes.copies import unusable_reason
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.holds import find_users
from skep.manager.workloads.resources.core.volumes import why_cannot_retain


def locations_on(volume: Volume, node_id: NodeId) -> list[Location]:
    """Return the slots that use a volume's copy on one node."""
    return [location for location in volume.ledger.usable if location.node_id == node_id]


def list_volumes(view: View, move: VolumeMove) -> list[Volume]:
    """Return the rows of a move's volumes."""
    return [volume for name in move.names if (volume := view.named(Volume, name))]


def find_group(view: View, volume: Volume, node_id: NodeId) -> Pairs:
    """Return the name and engine of a volume and of all volumes that share a slot with it.

    This includes volumes that the slots used earlier, because a rollback may need them, and the
    volumes of the services that share namespaces with them or must run on the same node.
    """
    root_of = functools.cache(functools.partial(name_root, view))
    partner_of = functools.cache(functools.partial(_find_partner, view, RequirementsReader(view)))

    def key_of(location: Location) -> tuple[str, int]:
        partner = partner_of(location.service_name)
        return (partner, -1) if partner else (root_of(location.service_name), location.slot)

    by_slot: dict[tuple[str, int], list[Volume]] = {}
    for row in view.all(Volume):
        locations = locations_on(row, node_id)
        for location in locations if locations and not why_unmovable(view, row, node_id) else ():
            by_slot.setdefault(key_of(location), []).append(row)
    group, pending = {}, [volume]
    for row in pending:
        if row.name not in group:
            group[row.name] = min(_find_engines(view, row, node_id))
            for location in locations_on(row, node_id):
                pending += by_slot.pop(key_of(location), ())
    return tuple(sorted(group.items()))


def _find_partner(view: View, reader: RequirementsReader, name: str) -> str:
    """Return the first of the services that affinity keeps on a node with this one, or ""."""
    service = view.named(Service, name)
    if service is None or (rules := reader.find_rules(service.id)) is None:
        return ""
    partners = rules.layout.graph.list_partners(rules.layout.vertices[service.id])
    return min(partners) if len(partners) > 1 else ""


def _find_engines(view: View, volume: Volume, node_id: NodeId) -> set[str]:
    engines = set()
    for location in locations_on(volume, node_id):
        service = view.named(Service, location.service_name)
        engines.add(location.copy.engine or (service.spec.task.engine if service else ""))
    has_docker = DOCKER in find(view, Node, node_id).description.engines
    return engines - {""} or {DOCKER if has_docker else PROCESS}


def why_unmovable(view: View, volume: Volume, node_id: NodeId) -> str:
    """Return why a volume's copy on a node cannot move to any node, or "" if it can."""
    name = volume.name
    if volume.is_bind:
        return f"{name} is a bind mount, and only volumes can be moved; use a named volume instead"
    external = f"volume {name} has a driver or driver options, so it is not a local directory"
    if volume.driver or volume.driver_options:
        return external
    if not (locations := locations_on(volume, node_id)):
        return f"volume {name} has no data on that node"
    if len(_find_engines(view, volume, node_id)) > 1:
        return f"containers and processes have separate data in volume {name}"
    for service_name in sorted({location.service_name for location in locations}):
        service = view.named(Service, service_name)
        for storage in () if service is None else storage_of(service.spec):
            if service is None or not storage.may_be(name):
                continue
            if storage.mount.driver_options:
                return external
            if not service.spec.mode.is_counted or is_named_after_node(service.spec, storage):
                return f"{service.name} uses a separate volume {storage.name} on each node"
            if storage.mount.is_movable:
                return f"volume {name} is x-movable, so {service.name} does not follow its data"
    return ""


def find_node_problem(view: View, move: VolumeMove) -> str:
    """Return why the source or the target cannot take part in a move, or "" if both can."""
    for role, node_id in (("source", move.source_id), ("target", move.target_id)):
        node = view.get(Node, node_id)
        if node is None:
            return f"the {role} node was removed"
        if node.state is NodeState.DOWN:
            return f"node {node.name} is down"
        if role == "target" and not node.runs_tasks:
            return f"node {node.name} does not run tasks"
        if role == "target" and node.availability is not Availability.ACTIVE:
            return f"the availability of node {node.name} is {node.availability.value}"
        if role == "source" and move.is_shipped_only and node.availability is Availability.ACTIVE:
            return f"node {node.name} is active again"
        if node.availability is Availability.PAUSE:
            return f"node {node.name} is paused, so tasks could not restart there after a failure"
        if peer_port(node.description) is None:
            return f"node {node.name} does not accept transfers from other nodes"
    return ""


def find_eviction_wait(view: View, move: VolumeMove) -> OperationWait | None:
    """Make a drain's move wait for its tasks, which may write or delete files as they exit."""
    for volume in list_volumes(view, move) if move.is_shipped_only else ():
        for task in find_users(view, volume, move.source_id):
            if task.node_id is not None:
                wait = OperationWait(reason=WaitReason.TASK_EXIT, subject=task.name)
                return replace(wait, is_preemptible=True)
    return None


def find_problem(view: View, move: VolumeMove) -> str:
    """Return why a move cannot succeed in the current state of the cluster, or "" if it can."""
    if problem := find_node_problem(view, move):
        return problem
    volumes, target = list_volumes(view, move), find(view, Node, move.target_id)
    for volume in volumes:
        problem = why_unmovable(view, volume, move.source_id) or unusable_reason(volume)
        if problem := problem or _find_data_conflict(view, move, volume, target):
            return problem
    if not volumes or find_group(view, volumes[0], move.source_id) != move.volumes:
        return "the volumes of its services have changed; try again"
    return _find_placement_problem(view, move, target)


def _find_data_conflict(view: View, move: VolumeMove, volume: Volume, target: Node) -> str:
    engine, name = dict(move.volumes)[volume.name], volume.name
    if engine not in target.description.engines:
        return f"node {target.name} does not have the {engine} engine"
    if outage := target.find_outage(engine):
        return describe_outage(outage, target.name)
    if any(node.id == move.source_id for node in nodes_sharing_engine(view, target.id, engine)):
        return f"node {target.name} shares its Docker engine, and thus its volumes, with the source"
    if locations := locations_on(volume, target.id):
        user = f"{locations[0].service_name}.{locations[0].slot}"
        return f"{user} has separate data in volume {name} on node {target.name}"
    # A slot that does not follow its data is no longer listed there while its old task stops.
    if users := [task for task in find_users(view, volume, target.id) if task.node_id]:
        return f"{users[0].name} still uses volume {name} on node {target.name}; try again"
    for lost in volume.ledger.losses:
        if lost.is_on(target.id):
            return f"{describe_lost(name, lost)}; recover that copy first"
    if any(removed.name == name for removed in target.removed_volumes):
        return f"node {target.name} is still deleting an earlier copy of {name}; try again"
    if (unknown := volume.ledger.unknown_on(target.id, engine)) and not move.overwrite:
        return explain(Case(volume, unknown, target.name))
    copy = volume.ledger.old_copy_on(target.id)
    if copy is not None and not (copy.is_partial or move.overwrite):
        return (
            f"node {target.name} has an old copy of {name}; replace it with --overwrite, or, "
            f"{advise_deletion(name, target.name)}"
        )
    return why_cannot_retain(volume) if move.overwrite and not move.no_retain else ""


def _list_requirements(view: View, move: VolumeMove) -> Iterator[TaskRequirements]:
    """Yield the requirements of the next task of each slot that moves, including stopped slots.

    An instance of a group is represented by its root.
    """
    reader, seen = RequirementsReader(view), set[str]()
    locations = (at for row in list_volumes(view, move) for at in locations_on(row, move.source_id))
    for name, slot in sorted({(at.service_name, at.slot) for at in locations}):
        if (service := view.named(Service, name)) is None or service.is_removing:
            continue
        slots = {task.slot for task in view.tasks_of_service(service.id) if task.is_wanted}
        if slot not in (slots or range(max(service.spec.replicas, 1) + 1)):
            continue
        revision = service.task_revision
        task = Task(
            id=TaskId(""), service_id=service.id, service_name=name, revision=revision, slot=slot
        )
        requirements = reader.read(task)
        if requirements and any(use.name in move.names for use in requirements.volumes):
            root = as_root_task(view, task)
            if root.name not in seen and (requirements := reader.read(root)) is not None:
                seen.add(root.name)
                yield requirements


def list_companions(view: View, move: VolumeMove) -> list[Task]:
    """Return the tasks that a move takes along because of their groups or of affinity rules."""
    locations = (at for row in list_volumes(view, move) for at in locations_on(row, move.source_id))
    slots = sorted({(at.service_name, at.slot) for at in locations})
    members = [task for slot in slots for task in list_instance_tasks(view, *slot)]
    return members + [requirements.task for requirements in _list_partners(view, move)]


def _list_partners(view: View, move: VolumeMove) -> list[TaskRequirements]:
    """Return the tasks without local data that must leave the source for their rules to hold."""
    reader, tasks = RequirementsReader(view), dict[TaskId, Task]()
    for service_id in dict.fromkeys(r.task.service_id for r in _list_requirements(view, move)):
        if (rules := reader.find_rules(service_id)) is not None:
            tasks.update((t.id, t) for t in rules.list_partners(service_id, move.target_id))
    local = (reader.read(task) for task in tasks.values() if task.node_id == move.source_id)
    return [partner for partner in local if partner and not is_pinned(view, partner)]


def _list_arrivals(view: View, move: VolumeMove) -> list[TaskRequirements]:
    return [*_list_requirements(view, move), *_list_partners(view, move)]


def is_in_use(view: View, move: VolumeMove) -> bool:
    """Return whether any service needs the volumes of a move."""
    return any(_list_requirements(view, move))


def _find_placement_problem(view: View, move: VolumeMove, target: Node) -> str:
    """Return why the scheduler would not place the moved slots on the target, or ""."""
    loads = loads_by_node({node.id: node for node in view.all(Node)})
    load = _count_load(view, move, target)
    volumes = [
        replace(
            ledger.move(row, move.source_id, target.id) if row.name in move.names else row,
            lock=None,
        )
        for row in view.all(Volume)
    ]
    places = VolumeLocations(volumes, loads)
    moved = Transaction(view, 0)
    for row in (row for row in volumes if row.name in move.names):
        moved.update(row)
    reader = RequirementsReader(moved)
    for requirements in map(places.restrict, _list_arrivals(view, move)):
        if (rules := reader.find_rules(requirements.task.service_id)) is not None:
            requirements = replace(requirements, affinity=rules.relax())
        reason = ""
        if requirements.nodes is not None and target.id not in requirements.nodes:
            reason = _describe_pins(view, move, requirements)
        elif (failed := first_failed_filter(load, requirements)) is not None:
            reason = failed.explain(1).replace("1 node", "that node")
        elif any(
            _has_other_member(volumes, member, target.id)
            for member in (requirements, *requirements.companions)
        ):
            reason = "another member has its data there"
        if reason:
            return f"{requirements.task.name} cannot run on node {target.name}: {reason}"
        load.add(requirements)
    return ""


def _count_load(view: View, move: VolumeMove, target: Node) -> NodeLoad:
    """Return the target's load. For a new move, this includes the moves that are ahead of it."""
    # A node's state is unknown for a moment after a leader change.
    loads = loads_by_node({target.id: replace(target, state=NodeState.READY)})
    tasks = (task for task in view.tasks_of_node(target.id) if task.role is not TaskRole.TRIAL)
    count_loads(loads, tasks, RequirementsReader(view).without_storage, 0)
    planned = [other for _, other in list_states(view, VolumeMove)]
    for other in () if move in planned else planned:
        if other.target_id == target.id:
            for requirements in _list_arrivals(view, other):
                loads[target.id].add(requirements)
    return loads[target.id]


def _describe_pins(view: View, move: VolumeMove, requirements: TaskRequirements) -> str:
    members = requirements, *requirements.companions
    for use in (use for member in members for use in member.volumes):
        row = view.named(Volume, use.name)
        if row is None or use.is_movable or use.kind is StorageKind.SHARED:
            continue
        is_local = any(not location.is_network for location in locations_on(row, move.source_id))
        if is_local and (reason := why_unmovable(view, row, move.source_id)):
            return reason
    return "; ".join(requirements.pins)


def _has_other_member(
    volumes: Sequence[Volume], requirements: TaskRequirements, node_id: NodeId
) -> bool:
    task = requirements.task
    return any(
        location.service_name == task.service_name
        and task.slot != location.slot <= requirements.member_count
        and not location.is_network
        for volume in (volumes if requirements.member_volumes else ())
        for location in locations_on(volume, node_id)
    )


def rank_targets(view: View, move: VolumeMove, excluded: Collection[NodeId]) -> list[Node]:
    """Return the candidate targets, best first: away from other replicas, then least loaded."""
    services = {requirements.task.service_id for requirements in _list_requirements(view, move)}
    planned = [other.target_id for _, other in list_states(view, VolumeMove)]

    def rank(node: Node) -> tuple[int, int, str]:
        tasks = [task for task in view.tasks_of_node(node.id) if task.is_wanted]
        replicas = sum(task.service_id in services for task in tasks)
        return replicas, len(tasks) + planned.count(node.id), node.name

    nodes = (node for node in view.all(Node) if node.runs_tasks and node.id not in excluded)
    return sorted(nodes, key=rank)
