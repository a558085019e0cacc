"""The state machine of a rolling reboot.

Each node goes through WAITING, DRAINING, REBOOTING and RECOVERING. Every step is one transaction,
so any leader can continue, including one that has just been rebooted itself. The order to reboot
names the node's current boot ID, so it can be delivered any number of times, and a node counts as
rebooted only once it reports another boot ID.

An order is valid for one session. Registering suspends it until the checks have passed again. The
phase remains REBOOTING, because the node may have received the order and be shutting down.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import NamedTuple

from skep.domain.base import SECOND_NS, NodeId, lookup, replace
from skep.domain.rows.nodes import (
    BOOT_ATTRIBUTE,
    REBOOT_ERROR_ATTRIBUTE,
    Availability,
    Node,
    NodeReboot,
)
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.pool import POOL_ID, StoragePool
from skep.domain.rows.reboots import InterruptionKind, Reboot, RebootPhase
from skep.explain.drains import jobs_text
from skep.explain.text import format_duration, join_names, printable
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.reboots.core import checks
from skep.manager.workloads.nodes.core.nodes import with_availability
from skep.manager.workloads.resources.core.autolock import unlock_key
from skep.manager.workloads.resources.core.drains import list_remaining_tasks

ERROR_LIMIT = 300
# A replacement may briefly have no node while other tasks release their resources.
UNSCHEDULABLE_NS = 30 * SECOND_NS
# Raft assumes that all peers are reachable for `leader_fallback_s` (one second) after an election.
NEW_LEADER_NS = 3 * SECOND_NS


class LeaderFacts(NamedTuple):
    """What the leader knows in addition to the database."""

    node_id: NodeId | None
    unreachable: Collection[str]
    """The node IDs of the managers that do not respond."""
    leading_ns: int
    """How long this manager has led. Nodes cannot return while there is no leader."""
    is_reported: Callable[[Task], bool]
    """Returns whether a task's status is from its node's current session."""


def advance(tx: Transaction, reboot: Reboot, facts: LeaderFacts) -> None:
    """Take the next step of an unfinished reboot, if one is due."""
    target = reboot.pending[0]
    node = tx.get(Node, target.id)
    if node is None:
        fail(tx, reboot, f"{target.name} was removed from the cluster")
    else:
        _STEPS[reboot.phase](tx, reboot, node, facts)


def fail(tx: Transaction, reboot: Reboot, reason: str, *, keep_drained: bool = False) -> None:
    """End a reboot, withdraw its order, and restore the node's availability by default."""
    node = tx.get(Node, reboot.pending[0].id)
    if node is not None and node.reboot is not None:
        if keep_drained and node.availability is not node.reboot.availability:
            reason += (
                f"; it stays drained until you run: skep node update {node.name} --availability "
                f"{node.reboot.availability.value}"
            )
            tx.update(replace(node, reboot=None))
        else:
            _release(tx, node)
    _enter(tx, reboot, RebootPhase.FAILED, reason)


def _start_drain(tx: Transaction, reboot: Reboot, node: Node, facts: LeaderFacts) -> None:
    if node.id == facts.node_id and len(reboot.pending) > 1:
        # Rebooting the leader last usually takes only one election.
        tx.update(replace(reboot, pending=(*reboot.pending[1:], reboot.pending[0])))
    elif _is_clear(tx, reboot, node, facts):
        may_stop = InterruptionKind.SERVICES in reboot.pending[0].accepted
        state = NodeReboot(id=reboot.id, availability=node.availability, may_stop_tasks=may_stop)
        services = checks.count_available(tx, node)
        tx.update(replace(with_availability(node, Availability.DRAIN, tx.now_ns), reboot=state))
        _enter(tx, replace(reboot, services=services), RebootPhase.DRAINING)


def _order_reboot(tx: Transaction, reboot: Reboot, node: Node, facts: LeaderFacts) -> None:
    if node.reboot is None or node.availability is not Availability.DRAIN:
        fail(tx, reboot, f"the availability of {node.name} was changed during its drain")
        return
    remaining = list_remaining_tasks(tx, node) if node.is_responsive else []
    if not node.reboot.may_stop_tasks and (stuck := _find_unschedulable(tx, remaining)):
        fail(tx, reboot, f"{stuck.name} cannot run elsewhere: {stuck.status.error}")
    elif remaining:
        # The orchestrator bounds this wait, unless a disruption budget requires it.
        _wait(tx, reboot, _describe_drain(tx, node, remaining))
    elif _is_clear(tx, reboot, node, facts):
        boot_id = lookup(node.description.attributes, BOOT_ATTRIBUTE) or ""
        tx.update(replace(node, reboot=replace(node.reboot, boot_id=boot_id)))
        _enter(tx, reboot, RebootPhase.REBOOTING)


def _await_return(tx: Transaction, reboot: Reboot, node: Node, facts: LeaderFacts) -> None:
    assert node.reboot is not None, reboot
    attributes, limit = node.description.attributes, format_duration(reboot.timeout_ns)
    failed_id, _, error = (lookup(attributes, REBOOT_ERROR_ATTRIBUTE) or "").partition(": ")
    has_rebooted = lookup(attributes, BOOT_ATTRIBUTE) not in (None, node.reboot.boot_id)
    if has_rebooted and node.is_responsive:
        _release(tx, node)
        _recheck_storage(tx, node)
        _enter(tx, reboot, RebootPhase.RECOVERING)
    elif failed_id == reboot.id:
        fail(tx, reboot, f"{node.name} failed to reboot: {printable(error[:ERROR_LIMIT])}")
    elif _is_overdue(tx, reboot, facts):
        outcome = "reboot" if node.is_responsive else "return"
        cause = f" ({reboot.message})" if reboot.message else ""
        fail(tx, reboot, f"{node.name} did not {outcome} within {limit}{cause}", keep_drained=True)
    elif node.reboot.is_suspended and node.is_responsive:
        _repeat_order(tx, reboot, node, facts)


def _repeat_order(tx: Transaction, reboot: Reboot, node: Node, facts: LeaderFacts) -> None:
    """Resume a suspended order if the node may still go down. The timeout keeps running."""
    assert node.reboot is not None, reboot
    problem = _find_objection(tx, reboot, node, facts) or _describe_blocker(tx, node, facts)
    _wait(tx, reboot, problem)
    if not problem:
        tx.update(replace(node, reboot=replace(node.reboot, is_suspended=False)))


def _await_recovery(tx: Transaction, reboot: Reboot, node: Node, facts: LeaderFacts) -> None:
    problem = _describe_recovery(tx, reboot, node, facts)
    if problem and _is_overdue(tx, reboot, facts):
        limit = format_duration(reboot.timeout_ns)
        fail(tx, reboot, f"{node.name} has rebooted, but after {limit}, {problem}")
    elif problem:
        _wait(tx, reboot, problem)
    else:
        reboot = replace(
            reboot, pending=reboot.pending[1:], done=(*reboot.done, node.name), services=()
        )
        if not reboot.pending:
            _enter(tx, reboot, RebootPhase.COMPLETED)
        elif reboot.is_canceled:
            fail(tx, reboot, "it was canceled")
        else:
            _enter(tx, reboot, RebootPhase.WAITING)


_STEPS = {
    RebootPhase.WAITING: _start_drain,
    RebootPhase.DRAINING: _order_reboot,
    RebootPhase.REBOOTING: _await_return,
    RebootPhase.RECOVERING: _await_recovery,
}


def _is_clear(tx: Transaction, reboot: Reboot, node: Node, facts: LeaderFacts) -> bool:
    """Return whether a node may go down now. If not, record why, or fail after the timeout."""
    if problem := _find_objection(tx, reboot, node, facts):
        if reboot.message != problem:
            # The timeout does not include the time spent on a drain or on other operations.
            tx.update(replace(reboot, message=problem, phase_started_at_ns=tx.now_ns))
        elif _is_overdue(tx, reboot, facts):
            fail(tx, reboot, problem)
        return False
    if blocker := _describe_blocker(tx, node, facts):
        _wait(tx, reboot, blocker)
    return not blocker


def _describe_blocker(tx: Transaction, node: Node, facts: LeaderFacts) -> str:
    if node.control_address and facts.leading_ns < NEW_LEADER_NS:
        return "waiting for the new leader to contact the other managers"
    blocker = checks.find_blocker(tx, node)
    return f"waiting for {blocker}" if blocker else ""


def _find_objection(tx: Transaction, reboot: Reboot, node: Node, facts: LeaderFacts) -> str:
    """Return a problem with the node, or an interruption that has not been accepted."""
    if not node.is_responsive:
        return f"{node.name} is not connected"
    if reason := checks.why_unsupported(node):
        return f"{node.name} cannot be rebooted: {reason}"
    for interruption in checks.list_interruptions(tx, node, facts.unreachable):
        if interruption.kind not in reboot.pending[0].accepted:
            return f"this interruption was not confirmed: {interruption.message}"
    return ""


def _find_unschedulable(tx: Transaction, remaining: list[Task]) -> Task | None:
    """Return a replacement for one of the remaining tasks that no node can run."""
    slots = {(task.service_id, task.slot) for task in remaining if task.is_wanted and not task.run}
    for service_id in dict.fromkeys(task.service_id for task in remaining):
        for task in tx.tasks_of_service(service_id):
            is_pending = task.is_wanted and task.node_id is None and bool(task.status.error)
            is_old = tx.now_ns - task.created_at_ns >= UNSCHEDULABLE_NS
            if is_pending and is_old and (service_id, task.slot) in slots:
                return task
    return None


def _describe_drain(tx: Transaction, node: Node, remaining: list[Task]) -> str:
    services = (tx.get(Service, task.service_id) for task in remaining if task.is_wanted)
    budget_wait = next((row.budget_wait for row in services if row and row.budget_wait), "")
    names = join_names(sorted({task.name for task in remaining}))
    return budget_wait or jobs_text(node, remaining) or f"waiting for tasks to stop: {names}"


def _describe_recovery(tx: Transaction, reboot: Reboot, node: Node, facts: LeaderFacts) -> str:
    """Return what has not recovered from a node's reboot yet, or "" if everything has."""
    if not node.is_responsive:
        return "it is not connected"
    if node.id in facts.unreachable:
        hint = "; run 'skep unlock' on it" if unlock_key(tx).unlock_key else ""
        return f"its manager is unreachable{hint}"
    names = [
        service.name
        for before in reboot.services
        if not checks.has_recovered(tx, node, before, facts.is_reported)
        and (service := tx.get(Service, before.service_id))
    ]
    return f"these services have not recovered: {join_names(names)}" if names else ""


def _recheck_storage(tx: Transaction, node: Node) -> None:
    """Make the storage nodes compare their copies, even if the node was never marked down."""
    pool = tx.get(StoragePool, POOL_ID)
    if pool is not None and any(brick.node_id == node.id for brick in pool.bricks):
        tx.update(replace(pool, round=pool.round + 1))


def _release(tx: Transaction, node: Node) -> None:
    assert node.reboot is not None, node.id
    tx.update(replace(with_availability(node, node.reboot.availability, tx.now_ns), reboot=None))


def _is_overdue(tx: Transaction, reboot: Reboot, facts: LeaderFacts) -> bool:
    return min(tx.now_ns - reboot.phase_started_at_ns, facts.leading_ns) >= reboot.timeout_ns


def _wait(tx: Transaction, reboot: Reboot, message: str) -> None:
    if reboot.message != message:
        tx.update(replace(reboot, message=message))


def _enter(tx: Transaction, reboot: Reboot, phase: RebootPhase, message: str = "") -> None:
    tx.update(replace(reboot, phase=phase, phase_started_at_ns=tx.now_ns, message=message))
