"""Administrators' changes of nodes."""

from __future__ import annotations

from skep.domain.base import MAX_TIME_NS, pairs, replace
from skep.domain.checks.service import check_labels
from skep.domain.identity import Role
from skep.domain.messages.control import RemoveNodeRequest, RemoveResponse, UpdateNodeRequest
from skep.domain.rows.nodes import (
    JOB_DEADLINE_NS,
    Availability,
    Node,
    NodeRole,
    NodeState,
)
from skep.errors import refuse
from skep.manager.dispatcher.core.statuses import orphaned
from skep.manager.identity.core.joining import revoke
from skep.manager.images.core.registry import why_needed_for_images
from skep.manager.resources.core.checks import check_version
from skep.manager.resources.core.find import find
from skep.manager.resources.core.losses import lose_volumes, why_needed_for_volumes
from skep.manager.resources.core.storage import why_needed_for_storage
from skep.manager.rpc.errors import failed_precondition
from skep.manager.services.revisions import spec_of
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction


def update_node(tx: Transaction, request: UpdateNodeRequest) -> Node:
    """Change availability and labels. Raises CallError, Rejected."""
    node = find(tx, Node, request.ref)
    check_version(node, request.version)
    check_labels(request.labels_set, "labels_set")
    labels = dict(node.labels)
    labels.update(request.labels_set)
    for name in request.labels_removed:
        labels.pop(name, None)
    check_labels(pairs(labels), "labels_set")
    availability = request.availability or node.availability
    changed = replace(
        node,
        labels=pairs(labels),
        availability=availability,
        jobs_end_ns=jobs_end_ns(node, availability, request.job_deadline_ns, tx.now_ns),
    )
    if changed != node:
        tx.update(changed)
    return changed


def jobs_end_ns(
    node: Node, availability: Availability, deadline_ns: int | None, now_ns: int
) -> int | None:
    """Until when tasks of jobs may go on there; None if the node isn't drained."""
    if deadline_ns is not None and deadline_ns < 0:
        raise refuse("job_deadline_ns", "a time to wait can't be negative")
    if availability is not Availability.DRAIN:
        if deadline_ns is not None:
            raise refuse("job_deadline_ns", f"{node.name} isn't drained: drain it as well")
        return None
    if deadline_ns is None and node.availability is Availability.DRAIN:
        return node.jobs_end_ns
    return min(now_ns + (JOB_DEADLINE_NS if deadline_ns is None else deadline_ns), MAX_TIME_NS)


def remove_node(tx: Transaction, request: RemoveNodeRequest) -> RemoveResponse:
    """Remove a worker that is down, or any with `is_forced`, and refuse it from now on. Its tasks
    are lost."""
    node = find(tx, Node, request.ref)
    if node.role is NodeRole.MANAGER:
        raise failed_precondition(
            f"node {node.name!r} is a manager; first: skep node demote {node.name}"
        )
    if node.state is not NodeState.DOWN and not request.is_forced:
        raise failed_precondition(
            f"node {node.name!r} is {node.state.value}; run 'skep leave' on it, or remove it once "
            "it is down; --force shuts it out at once"
        )
    check_content(tx, node, is_forced=request.is_forced)
    for task in tx.tasks_of_node(node.id):
        spec = spec_of(tx, task.service_id, task.revision)
        if not task.is_terminal and spec is not None and spec.task.is_exclusive:
            advice = (
                "its worker stops it, and managers know when that is over; try again then "
                f"(skep service why {task.service_name})"
                if node.state is NodeState.DOWN
                else f"first: skep node update --availability drain --wait {node.name}"
            )
            raise failed_precondition(
                f"node {node.name!r} may still run {task.name}, which must never run twice: "
                f"{advice}"
            )
    forget(tx, node, "was removed")
    revoke(tx, node.id, (Role.WORKER, Role.MANAGER), "it was removed from this cluster")
    return RemoveResponse(id=node.id, name=node.name)


def check_content(view: View, node: Node, *, is_forced: bool) -> None:
    """Raise CallError if content of volumes, or images, would go with a node, however it is
    removed."""
    why = (
        why_needed_for_storage(view, node)
        or why_needed_for_volumes(view, node)
        or why_needed_for_images(view, node)
    )
    if why and not is_forced:
        raise failed_precondition(why)


def check_jobs(view: View, node: Node, *, is_forced: bool) -> None:
    """Raise CallError if a job that is running on a node would have to begin again."""
    tasks = view.tasks_of_node(node.id)
    name = next((task.name for task in tasks if task.is_at_work), None)
    if name is not None and not is_forced:
        raise failed_precondition(
            f"node {node.name!r} runs {name}, a job that would begin again elsewhere; let it end "
            f"first (skep node update {node.name} --availability drain --wait), or use --force"
        )


def forget(tx: Transaction, node: Node, what: str) -> None:
    """Remove a node's row. What existed only on that node is lost."""
    # By its tasks' states, which change below, it is known what was used.
    lose_volumes(tx, node)
    for task in tx.tasks_of_node(node.id):
        if not task.is_terminal:
            tx.update(orphaned(task, f"node {node.name} {what}", tx.now_ns))
    tx.remove(Node, node.id)
