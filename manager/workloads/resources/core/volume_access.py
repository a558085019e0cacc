"""Selects the node that exports, imports, measures or deletes the files of a volume."""

from __future__ import annotations

from collections.abc import Callable

from skep.domain.base import NodeId
from skep.domain.messages.execution import (
    VolumeAction,
    VolumeJob,
    VolumeRequest,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.domain.spec.storage import SHARED
from skep.domain.volumes import can_use, volume_name_problem
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.volumes import copies
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.volume_users import VolumeUsers
from skep.manager.workloads.resources.core.volumes import describe_usage, find_volume_user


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


def choose_node(
    view: View, volume: Volume, request: VolumeRequest, is_connected: Callable[[NodeId], bool]
) -> Node:
    """Return the best node that can operate on a volume's files.

    Raises:
        CallError: No node qualifies, or several have separate data and none was specified.
    """
    node_ids = {location.node_id for location in volume.ledger.usable}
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
    if len(candidates) > 1 and node_ids:
        names = ", ".join(node.name for node in candidates)
        raise failed_precondition(
            f"nodes {names} each have separate data in volume {volume.display_name!r}; select one "
            "with --node",
            "node",
        )
    users = VolumeUsers(view)
    return min(
        candidates, key=lambda n: (not is_connected(n.id), not users.may_run_on(volume.name, n))
    )


def build_job(volume: Volume, action: VolumeAction, node_id: NodeId) -> VolumeJob:
    """Return the job with which a node performs an action on a volume."""
    return VolumeJob(
        action=action,
        name=volume.name,
        driver=volume.driver,
        driver_options=volume.driver_options,
        copy=volume.expect_copy(node_id),
    )
