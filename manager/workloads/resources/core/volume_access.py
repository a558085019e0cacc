"""Selects the node that exports, imports, measures or deletes the files of a volume."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from skep.domain.base import NodeId, TaskId
from skep.domain.messages.execution import (
    VolumeAction,
    VolumeJob,
    VolumeRequest,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.spec.service import DOCKER, PROCESS
from skep.domain.spec.storage import SHARED
from skep.domain.storage import writes_to_any
from skep.domain.volumes import can_use, volume_name_problem
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.scheduler.core.requirements import nodes_for
from skep.manager.orchestration.volumes import copies
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.volume_users import VolumeUsers
from skep.manager.workloads.resources.core.volumes import describe_usage, find_volume_user, uses


def is_import_of_lost_copy(view: View, volume: Volume, request: VolumeRequest) -> bool:
    """Return whether a request imports a volume that was lost along with its node."""
    if request.action is not VolumeAction.IMPORT or not volume.ledger.losses:
        return False
    # Other slots may still have their own data in the volume.
    target_id = find(view, Node, request.node).id if request.node else None
    return target_id not in _nodes_with_data(view, volume)


def _nodes_with_data(view: View, volume: Volume) -> set[NodeId]:
    """Return the nodes on which tasks may have written to a volume.

    Nodes with read-only use have no data that an import could overwrite.
    """
    usages = (
        (location, view.named(Service, location.service_name)) for location in volume.ledger.usable
    )
    return {
        location.node_id
        for location, service in usages
        if service is None
        or writes_to_any(service.spec, [volume.name])
        or not uses(service.spec, volume.name)
    }


def _tasks_for_lost_slots(view: View, volume: Volume) -> Iterator[Task]:
    """Yield a placeholder task for each slot that lost the volume, running or not."""
    for lost in volume.ledger.waiting:
        if (service := view.named(Service, lost.service_name)) is not None:
            yield Task(
                id=TaskId(""),
                service_id=service.id,
                service_name=service.name,
                revision=service.task_revision,
                slot=lost.slot,
            )


def engine_of(view: View, volume: Volume, node: Node) -> str:
    """Return the engine to use when importing a lost volume, based on the services that used it."""
    if volume.ledger.is_lost_entirely:
        # Shared volumes are created by Skep's own storage drivers.
        return PROCESS
    services = (view.named(Service, lost.service_name) for lost in volume.ledger.waiting)
    engine = DOCKER if DOCKER in node.description.engines else PROCESS
    return next((service.spec.task.engine for service in services if service is not None), engine)


def rejection_reason(view: View, volume: Volume, action: VolumeAction) -> str:
    """Return why an action on a volume is not allowed now, or "" if it is."""
    if reason := volume_name_problem(volume.name):
        return f"{reason}, so it has no files; remove it: skep volume rm {volume.id}"
    if action is not VolumeAction.DELETE:
        return ""
    if volume.driver != SHARED:
        return f"volume {volume.display_name!r} is not shared; its files remain on its nodes"
    locked = copies.locked_reason(volume)
    return locked or find_volume_user(view, volume) or describe_usage(view, volume)


def candidate_nodes(view: View, volume: Volume, request: VolumeRequest) -> tuple[Node, ...]:
    """Return the nodes that can operate on a volume's files.

    For a lost volume, these are the nodes that could run its tasks and hold no other task's data.

    Raises:
        CallError: No node qualifies, or several have separate data and none was specified.
    """
    node_ids = {location.node_id for location in volume.ledger.usable}
    is_lost = is_import_of_lost_copy(view, volume, request)
    if is_lost:
        node_ids = _nodes_with_data(view, volume)
        eligible = set(nodes_for(view, _tasks_for_lost_slots(view, volume)))
        if eligible and eligible <= node_ids:
            raise failed_precondition(
                "every eligible node already has other tasks' data in volume "
                f"{volume.display_name!r}, which an import would overwrite; add a node, and try "
                "again"
            )
        node_ids = eligible - node_ids
    target_id: NodeId | None = find(view, Node, request.node).id if request.node else None
    if node_ids and target_id is not None and target_id in volume.ledger.partial_nodes:
        node_ids.add(target_id)
    may_have_files = volume.ledger.losses or (target_id and volume.ledger.old_copy_on(target_id))
    if may_have_files and target_id is not None and request.action is not VolumeAction.IMPORT:
        # A machine that has rejoined may still have the files.
        node_ids.add(target_id)
    if target_id and request.action is VolumeAction.EXPORT and volume.ledger.unknown_on(target_id):
        node_ids.add(target_id)
    candidates = sorted(
        (
            node
            for node in view.all(Node)
            if node.runs_tasks
            and node.is_responsive
            and (target_id is None or node.id == target_id)
            and (node.id in node_ids or (not node_ids and (volume.driver or volume.driver_options)))
            and can_use(node.description.attributes, volume.driver)
        ),
        key=lambda node: node.name,
    )
    if not candidates:
        name = find(view, Node, target_id).name if target_id else ""
        if (
            target_id
            and volume.ledger.old_copy_on(target_id)
            and request.action is VolumeAction.IMPORT
        ):
            raise failed_precondition(
                f"node {name} has only an old copy of volume {volume.display_name!r}, which no "
                "service uses; import without --node to replace the current data"
            )
        subject = f"node {name} is not ready or does not have" if name else "no ready node has"
        raise failed_precondition(f"{subject} the files of volume {volume.display_name!r}")
    if len(candidates) > 1 and node_ids and not is_lost:
        names = ", ".join(node.name for node in candidates)
        raise failed_precondition(
            f"nodes {names} each have separate data in volume {volume.display_name!r}; select one "
            "with --node",
            "node",
        )
    return tuple(candidates)


def choose_node(
    view: View, volume: Volume, request: VolumeRequest, is_connected: Callable[[NodeId], bool]
) -> Node:
    """Return the best of `candidate_nodes`, or raise its errors."""
    users = VolumeUsers(view)

    def rank(node: Node) -> tuple[bool, bool, bool, bool]:
        is_intact = node.id not in volume.ledger.partial_nodes
        is_old = volume.ledger.old_copy_on(node.id) is not None
        return not is_connected(node.id), is_intact, is_old, not users.may_run_on(volume.name, node)

    return min(candidate_nodes(view, volume, request), key=rank)


def build_job(volume: Volume, action: VolumeAction, node_id: NodeId) -> VolumeJob:
    """Return the job with which a node performs an action on a volume."""
    return VolumeJob(
        action=action,
        name=volume.name,
        driver=volume.driver,
        driver_options=volume.driver_options,
        copy=volume.expect_copy(node_id),
    )
