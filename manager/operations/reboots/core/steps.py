"""The state machine of a rolling reboot.

Each node goes through QUEUED, DRAINING, REBOOTING and RECOVERING. Every step is one transaction,
so any leader can continue, including one that has just been rebooted itself. The order to reboot
names the node's current boot ID, so it can be delivered any number of times, and a node counts as
rebooted only once it reports another boot ID.

An order is valid for one session. Registering suspends it until the checks have passed again. The
phase remains REBOOTING, because the node may have received the order and be shutting down.

Until the order, every wait is preemptible. From the order until the node returns, none is, so
nothing starts on a node that is about to go down.
"""

from __future__ import annotations

from skep.domain.address import READINESS_LEAD_S
from skep.domain.base import SECOND_NS, lookup, replace
from skep.domain.rows.nodes import (
    BOOT_ATTRIBUTE,
    REBOOT_ERROR_ATTRIBUTE,
    Availability,
    Node,
    NodeReboot,
)
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.operations import OperationPhase, OperationWait, WaitReason
from skep.domain.rows.pool import POOL_ID, StoragePool
from skep.domain.rows.reboots import InterruptionKind, Reboot
from skep.domain.tasktext import Text
from skep.explain.operations import describe_wait
from skep.explain.text import format_duration, join_names, printable
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import principal_of
from skep.manager.database.store.core.timeline import read_timeline
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core import claims, rolling
from skep.manager.operations.core.step import Step
from skep.manager.operations.reboots.core import checks
from skep.manager.orchestration.volumes.copies import why_must_stay_up
from skep.manager.workloads.nodes.core.nodes import with_availability
from skep.manager.workloads.resources.core.drains import find_drain_wait, list_remaining_tasks

ERROR_LIMIT = 300
# A replacement may briefly have no node while other tasks release their resources.
UNSCHEDULABLE_NS = 30 * SECOND_NS


def advance(step: Step[Reboot]) -> None:
    """Take the next step, if one is due."""
    target = step.state.pending[0]
    node = step.tx.get(Node, target.id)
    # A node that has joined again since the last step has lost its order.
    if node is None or (step.phase is OperationPhase.REBOOTING and node.reboot is None):
        fail(step, f"{target.name} was removed from the cluster")
    else:
        _STEPS[step.phase](step, node)


def fail(step: Step[Reboot], reason: Text, *, keep_drained: bool = False) -> None:
    """End a reboot, withdraw its order, and restore the node's availability by default."""
    node, warning = step.tx.get(Node, step.state.pending[0].id), ""
    if node is not None and node.reboot is not None:
        if keep_drained and node.availability is not node.reboot.availability:
            warning = (
                f"{node.name} stays drained until you run: skep node update {node.name} "
                f"--availability {node.reboot.availability.value}"
            )
            step.tx.update(replace(node, reboot=None))
        else:
            _release(step.tx, node)
    if step.state.done:
        reason += f" (not completed: {join_names([row.name for row in step.state.pending])})"
    step.finish(reason, warning)


def cancel(step: Step[Reboot], force: bool) -> None:
    """Skip the remaining nodes. Unless forced, wait for a node that has been ordered to reboot.

    Raises:
        CallError: `force` is set, but the node is still up and may be about to go down.
    """
    node = step.tx.get(Node, step.state.pending[0].id)
    is_ordered = step.phase is OperationPhase.REBOOTING
    if force and is_ordered and node is not None and node.is_responsive:
        raise failed_precondition(
            f"{node.name} has been ordered to reboot and may be shutting down; cancel without "
            "--force to skip the remaining nodes"
        )
    if force or step.phase in (OperationPhase.QUEUED, OperationPhase.DRAINING):
        fail(step, f"it was canceled by {step.operation.canceled_by}", keep_drained=is_ordered)


def _start_drain(step: Step[Reboot], node: Node) -> None:
    tx, pending = step.tx, step.state.pending
    if node.id == step.leader.node_id and len(pending) > 1:
        # Rebooting the leader last usually takes only one election.
        step.update(pending=(*pending[1:], pending[0]), unsafe_at_ns=0)
    elif rolling.claim_node(step, node.id) and _is_clear(step, node):
        may_stop = InterruptionKind.SERVICES in pending[0].accepted
        state = NodeReboot(
            id=step.id,
            principal=principal_of(step.operation.author),
            availability=node.availability,
            may_stop_tasks=may_stop,
        )
        step.update(services=checks.count_available(tx, node))
        tx.update(replace(with_availability(node, Availability.DRAIN, tx.now_ns), reboot=state))
        step.enter(OperationPhase.DRAINING)


def _order_reboot(step: Step[Reboot], node: Node) -> None:
    if node.reboot is None or node.availability is not Availability.DRAIN:
        fail(step, f"the availability of {node.name} was changed during its drain")
        return
    tx = step.tx
    remaining = list_remaining_tasks(tx, node) if node.is_responsive else []
    if not node.reboot.may_stop_tasks and (stuck := _find_unschedulable(tx, remaining)):
        fail(step, f"{stuck.name} cannot run elsewhere: {stuck.status.error}")
    elif remaining and (wait := find_drain_wait(tx, node)):
        # The orchestrator bounds this wait, unless a disruption budget requires it.
        step.update(unsafe_at_ns=0)
        step.wait(replace(wait, is_preemptible=True))
    elif not _is_clear(step, node):
        return
    elif node.description.has_netproxy and step.elapsed_ns < READINESS_LEAD_S * SECOND_NS:
        detail = f"waiting for load balancers to stop using {node.name}"
        wait = OperationWait(reason=WaitReason.NODE, subject=node.name, detail=detail)
        step.wait(replace(wait, is_preemptible=True))
    else:
        boot_id = lookup(node.description.attributes, BOOT_ATTRIBUTE) or ""
        tx.update(replace(node, reboot=replace(node.reboot, boot_id=boot_id)))
        step.enter(OperationPhase.REBOOTING)


def _await_return(step: Step[Reboot], node: Node) -> None:
    assert node.reboot is not None, step.id
    attributes, timeout_ns = node.description.attributes, step.state.timeout_ns
    failed_id, _, error = (lookup(attributes, REBOOT_ERROR_ATTRIBUTE) or "").partition(": ")
    has_rebooted = lookup(attributes, BOOT_ATTRIBUTE) not in (None, node.reboot.boot_id)
    is_suspended = node.reboot.is_suspended and node.is_responsive
    obstacle = (_find_objection(step, node) or _find_blocker(step, node)) if is_suspended else None
    if has_rebooted and node.is_responsive:
        _release(step.tx, node)
        _recheck_storage(step.tx, node)
        step.claim([claims.on_maintenance(exclusive=True)])
        step.enter(OperationPhase.RECOVERING)
    elif failed_id == step.id:
        fail(step, f"{node.name} failed to reboot: {printable(error[:ERROR_LIMIT])}")
    elif rolling.is_overdue(step, timeout_ns):
        outcome = "reboot" if node.is_responsive else "return"
        cause = f" ({obstacle.detail or describe_wait(obstacle)})" if obstacle else ""
        reason = f"{node.name} did not {outcome} within {format_duration(timeout_ns)}{cause}"
        fail(step, reason, keep_drained=True)
    else:
        step.wait(obstacle or OperationWait(reason=WaitReason.NODE, subject=node.name))
        if is_suspended and obstacle is None:
            step.tx.update(replace(node, reboot=replace(node.reboot, is_suspended=False)))


def _await_recovery(step: Step[Reboot], node: Node) -> None:
    reboot, wait = step.state, _find_recovery_wait(step, node)
    if wait and rolling.is_overdue(step, reboot.timeout_ns):
        limit = format_duration(reboot.timeout_ns)
        fail(step, f"{node.name} has rebooted, but after {limit}, {wait.detail}")
    elif wait:
        step.wait(replace(wait, is_preemptible=True))
    else:
        step.update(pending=reboot.pending[1:], done=(*reboot.done, node.name), services=())
        if not step.state.pending:
            step.finish()
        elif step.operation.canceled_by:
            fail(step, f"it was canceled by {step.operation.canceled_by}")
        else:
            step.claim(())
            step.enter(OperationPhase.QUEUED)
            advance(step)


_STEPS = {
    OperationPhase.QUEUED: _start_drain,
    OperationPhase.DRAINING: _order_reboot,
    OperationPhase.REBOOTING: _await_return,
    OperationPhase.RECOVERING: _await_recovery,
}
PHASES = tuple(_STEPS)


def _is_clear(step: Step[Reboot], node: Node) -> bool:
    """Return whether a node may go down now. If not, record why, or fail after the timeout."""
    objection, reboot = _find_objection(step, node), step.state
    # The timeout does not include the time spent on a drain or on other operations before.
    step.update(unsafe_at_ns=(reboot.unsafe_at_ns or step.tx.now_ns) if objection else 0)
    wait = objection or _find_blocker(step, node)
    if objection and rolling.is_overdue(step, reboot.timeout_ns, step.state.unsafe_at_ns):
        fail(step, objection.detail)
    elif wait:
        step.wait(replace(wait, is_preemptible=True))
    return wait is None


def _find_blocker(step: Step[Reboot], node: Node) -> OperationWait | None:
    """Return a condition that needs no timeout, because it resolves itself."""
    if checks.is_storage_behind(step.tx, node):
        detail = "waiting for all copies of the shared storage to be in sync (skep cluster status)"
        return OperationWait(reason=WaitReason.STORAGE, detail=detail)
    return rolling.find_election_wait(step, node)


def _find_objection(step: Step[Reboot], node: Node) -> OperationWait | None:
    """Return a problem with the node, or an interruption that has not been accepted."""
    if not node.is_responsive:
        return rolling.wait_for_connection(node)
    if reason := checks.why_unsupported(node) or why_must_stay_up(step.tx, node.id):
        detail = f"{node.name} cannot be rebooted: {reason}"
        return OperationWait(reason=WaitReason.RETRY, subject=node.name, detail=detail)
    for interruption in checks.list_interruptions(step.tx, node, step.leader.unreachable):
        if interruption.kind not in step.state.pending[0].accepted:
            detail = f"this interruption was not confirmed: {interruption.message}"
            return OperationWait(reason=WaitReason.RETRY, subject=node.name, detail=detail)
    return None


def _find_unschedulable(tx: Transaction, remaining: list[Task]) -> Task | None:
    """Return a replacement for one of the remaining tasks that no node can run."""
    slots = {(task.service_id, task.slot) for task in remaining if task.is_wanted and not task.run}
    for service_id in dict.fromkeys(task.service_id for task in remaining):
        for task in tx.tasks_of_service(service_id):
            is_pending = task.is_wanted and task.node_id is None and bool(task.status.error)
            is_old = read_timeline(tx).measure(task.created_at_ns, tx.now_ns) >= UNSCHEDULABLE_NS
            if is_pending and is_old and (service_id, task.slot) in slots:
                return task
    return None


def _find_recovery_wait(step: Step[Reboot], node: Node) -> OperationWait | None:
    """Return what has not recovered from a node's reboot yet, if anything."""
    if not node.is_responsive:
        return rolling.wait_for_connection(node)
    if node.id in step.leader.unreachable:
        return rolling.wait_for_manager(step, node)

    def is_reported(task: Task) -> bool:
        return step.leader.silent_ns(task) is not None

    names = [
        service.name
        for before in step.state.services
        if not checks.has_recovered(step.tx, node, before, is_reported)
        and (service := step.tx.get(Service, before.service_id))
    ]
    if not names:
        return None
    detail = f"these services have not recovered: {join_names(names)}"
    return OperationWait(reason=WaitReason.TASK_HEALTH, subject=join_names(names), detail=detail)


def _recheck_storage(tx: Transaction, node: Node) -> None:
    """Make the storage nodes compare their copies, even if the node was never marked down."""
    pool = tx.get(StoragePool, POOL_ID)
    if pool is not None and any(brick.node_id == node.id for brick in pool.bricks):
        tx.update(replace(pool, round=pool.round + 1))


def _release(tx: Transaction, node: Node) -> None:
    assert node.reboot is not None, node.id
    tx.update(replace(with_availability(node, node.reboot.availability, tx.now_ns), reboot=None))
