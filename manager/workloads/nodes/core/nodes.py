"""Updates and removes nodes."""

from __future__ import annotations

from skep.domain.base import MAX_TIME_NS, pairs, replace
from skep.domain.checks.service import check_labels
from skep.domain.identity import Role
from skep.domain.messages.control import RemoveNodeRequest, RemoveResponse, UpdateNodeRequest
from skep.domain.node_timeout import check_node_timeout
from skep.domain.rows.backups import Backup
from skep.domain.rows.nodes import (
    JOB_DEADLINE_NS,
    Availability,
    Node,
    NodeRole,
    NodeState,
)
from skep.domain.system_memory import check_system_memory_label
from skep.errors import invalid_field
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core.statuses import as_orphaned
from skep.manager.orchestration.identity.core.joining import revoke
from skep.manager.orchestration.orchestrator.core.disruptions import describe_violation
from skep.manager.orchestration.services.revisions import spec_of
from skep.manager.workloads.images.core.registry import why_needed_for_images
from skep.manager.workloads.resources.core.checks import check_version
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.losses import find_volume_blocker, lose_volumes
from skep.manager.workloads.resources.core.storage import find_storage_blocker


def update_node(tx: Transaction, request: UpdateNodeRequest) -> Node:
    """Update a node's availability, labels and timeout.

    Raises:
        CallError: The node does not exist, or the request's version is outdated.
        Rejected: A label, the job deadline or the timeout is invalid.
    """
    node = find(tx, Node, request.ref)
    check_version(node, request.version)
    check_labels(request.labels_set, "labels_set")
    check_system_memory_label(request.labels_set, "labels_set")
    labels = dict(node.labels)
    labels.update(request.labels_set)
    for name in request.labels_removed:
        labels.pop(name, None)
    check_labels(pairs(labels), "labels_set")
    if request.node_timeout_ns:
        check_node_timeout(request.node_timeout_ns)
    timeout_ns = (
        node.node_timeout_ns if request.node_timeout_ns is None else request.node_timeout_ns
    )
    availability = request.availability or node.availability
    changed = replace(
        with_availability(node, availability, tx.now_ns, request.job_deadline_ns),
        labels=pairs(labels),
        node_timeout_ns=timeout_ns,
    )
    if node.reboot is not None and request.availability and request.job_deadline_ns is None:
        # The operator's choice replaces the availability that the reboot would restore.
        changed = replace(changed, reboot=replace(node.reboot, availability=availability))
    if changed != node:
        tx.update(changed)
    return changed


def with_availability(
    node: Node, availability: Availability, now_ns: int, job_deadline_ns: int | None = None
) -> Node:
    """Return the node with a new availability. Raises Rejected if the job deadline is invalid."""
    return replace(
        node,
        availability=availability,
        jobs_end_at_ns=jobs_end_at_ns(node, availability, job_deadline_ns, now_ns),
        ignores_budget=node.ignores_budget and availability is Availability.DRAIN,
    )


def jobs_end_at_ns(
    node: Node, availability: Availability, deadline_ns: int | None, now_ns: int
) -> int | None:
    """Return the deadline for job tasks on a drained node, or None if the node is not drained."""
    if deadline_ns is not None and deadline_ns < 0:
        raise invalid_field("job_deadline_ns", "must not be negative")
    if availability is not Availability.DRAIN:
        if deadline_ns is not None:
            raise invalid_field(
                "job_deadline_ns",
                f"node {node.name} is not drained; a job deadline applies only with "
                "--availability drain",
            )
        return None
    if deadline_ns is None and node.availability is Availability.DRAIN:
        return node.jobs_end_at_ns
    return min(now_ns + (JOB_DEADLINE_NS if deadline_ns is None else deadline_ns), MAX_TIME_NS)


def remove_node(tx: Transaction, request: RemoveNodeRequest) -> RemoveResponse:
    """Remove a worker and revoke its identity. Its tasks become orphaned.

    Raises:
        CallError: The node is a manager or may still be running an exclusive task, or `force` is
            not set and the node is not down or has data that would be lost.
    """
    node = find(tx, Node, request.ref)
    if node.role is NodeRole.MANAGER:
        raise failed_precondition(
            f"node {node.name!r} is a manager; demote it first: skep node demote {node.name}"
        )
    check_budgets(tx, node, tx.now_ns, force=request.force)
    if node.state is not NodeState.DOWN and not request.force:
        raise failed_precondition(
            f"node {node.name!r} is {node.state.value}; run 'skep leave' on it, wait until it is "
            "down, or use --force to remove it immediately"
        )
    check_data_loss(tx, node, force=request.force)
    for task in tx.tasks_of_node(node.id):
        spec = spec_of(tx, task.service_id, task.revision)
        if not task.is_terminal and spec is not None and spec.task.is_exclusive:
            advice = (
                "try again once the task is confirmed stopped (see 'skep why "
                f"service/{task.service_name}')"
                if node.state is NodeState.DOWN
                else (
                    "drain the node first: skep node update --availability drain --wait "
                    f"{node.name}"
                )
            )
            raise failed_precondition(
                f"node {node.name!r} may still be running exclusive task {task.name}: {advice}"
            )
    delete_node(tx, node, "was removed")
    revoke(tx, node.id, (Role.WORKER, Role.MANAGER), "it was removed from this cluster")
    return RemoveResponse(id=node.id, name=node.name)


def check_data_loss(view: View, node: Node, *, force: bool) -> None:
    """Raise CallError if removing a node would lose volumes, images or backups, unless forced."""
    reason = (
        find_storage_blocker(view, node)
        or find_volume_blocker(view, node)
        or why_needed_for_images(view, node)
        or _find_backup_blocker(view, node)
    )
    if reason and not force:
        raise failed_precondition(reason)


def _find_backup_blocker(view: View, node: Node) -> str:
    if all(backup.repository.node_id != node.id for backup in view.all(Backup)):
        return ""
    return (
        f"node {node.name!r} stores backups, which would be lost; drain it, make new backups with "
        "'skep backup run', and then use --force"
    )


def check_budgets(view: View, node: Node, now_ns: int, *, force: bool) -> None:
    """Raise CallError if removing a node would exceed a disruption budget, unless forced.

    This must precede the other checks that suggest --force, so that users know what it risks.
    """
    tasks = view.tasks_of_node(node.id)
    if not force and (reason := describe_violation(view, tasks, now_ns, include_unready=False)):
        loss = find_volume_blocker(view, node)
        raise failed_precondition(
            f"cannot remove node {node.name!r}: {reason}; drain it first (skep node update "
            f"{node.name} --availability drain --wait) or use --force"
            + (f". In addition, {loss}" if loss else "")
        )


def check_jobs(view: View, node: Node, *, force: bool) -> None:
    """Raise CallError if removing a node would restart a running job, unless forced."""
    tasks = view.tasks_of_node(node.id)
    name = next((task.name for task in tasks if task.is_active_job_task), None)
    if name is not None and not force:
        raise failed_precondition(
            f"node {node.name!r} is running job task {name}, which would restart on another node; "
            f"wait for it to finish (skep node update {node.name} --availability drain --wait) or "
            "use --force"
        )


def delete_node(tx: Transaction, node: Node, reason: str) -> None:
    """Delete a node's row, mark its volumes as lost, and orphan its tasks."""
    # Do this first: it determines which volumes were used from the task states, which are changed
    # below.
    lose_volumes(tx, node)
    for task in tx.tasks_of_node(node.id):
        if not task.is_terminal:
            tx.update(as_orphaned(task, f"node {node.name} {reason}", tx.now_ns))
    tx.remove(Node, node.id)
