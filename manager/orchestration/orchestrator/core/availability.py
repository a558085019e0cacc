"""Determines which slots under a disruption budget are unavailable, and why.

A slot is available if it has a task that is desired, running, healthy and ready. The stored status
may be out of date, so the task's node must also have confirmed it recently, and must have working
data paths to the other members. A slot that is only unready is unavailable, but not *down*: its
task may still vote and hold data. `disruptions` uses the result to decide which tasks may stop.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator, Set
from dataclasses import dataclass
from typing import NamedTuple

from skep.domain.base import NodeId
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import ServiceMode
from skep.manager.orchestration.orchestrator.core.desired_slots import desired_slots
from skep.manager.orchestration.orchestrator.core.slots import Slot, is_live, is_running, slots_of
from skep.manager.orchestration.orchestrator.core.snapshot import MISSED_HEARTBEAT_NS, Snapshot


class OutageKind(enum.Enum):
    """How the unavailability of a slot is expected to end."""

    UNCONFIRMED = enum.auto()
    """The slot is probably available, which its node's next heartbeat will confirm."""
    TRANSIENT = enum.auto()
    """A task is starting or stopping."""
    LASTING = enum.auto()
    """An operator may have to intervene."""


class Outage(NamedTuple):
    """Why a slot is unavailable."""

    text: str
    kind: OutageKind = OutageKind.LASTING


STARTING = Outage("starting", OutageKind.TRANSIENT)
STOPPING = Outage("stopping", OutageKind.TRANSIENT)
JOINING = Outage("it has not become ready yet", OutageKind.TRANSIENT)
AWAITING_HEARTBEAT = Outage("waiting for its node's next heartbeat", OutageKind.UNCONFIRMED)


@dataclass(frozen=True)
class Member:
    """One slot under a budget."""

    name: str
    """The slot's user-facing name, such as "db.1"."""
    slot: int | None
    """The slot's number, or None if the slot has no tasks."""
    outage: Outage | None = None
    """Why the slot is unavailable, or None if it is available."""
    confirmed: frozenset[str] = frozenset()
    """The IDs of the tasks that make the slot available."""
    is_only_unready: bool = False
    """Whether the slot would be available if it passed its readiness check."""


def is_available(snapshot: Snapshot, task: Task) -> bool:
    """Return whether a task is available according to the store."""
    return is_running(task) and snapshot.loss_reason(task) is None


def is_running_member(snapshot: Snapshot, task: Task) -> bool:
    """Return whether a task is available, or is running without being ready and without crashing.

    The budget protects these tasks. It does not protect a task that a failed update has started
    and that never became ready, so that nothing delays its automatic rollback.
    """
    if is_available(snapshot, task):
        return True
    is_outdated = task.revision != snapshot.service.task_revision
    has_failed = is_outdated and task.healthy_at_ns is None and _is_automatic_rollback(snapshot)
    is_known = is_live(task) and snapshot.loss_reason(task) is None
    return is_known and not has_failed and not is_crashing(snapshot, task)


def is_crashing(snapshot: Snapshot, task: Task) -> bool:
    """Return whether a task is part of a restart loop."""
    # Don't wait for the task to be marked as steady, which does not happen if it has a successor.
    steady_at_ns = (task.healthy_at_ns or task.status.since_ns) + task.steady_after_ns
    return task.steady_after_ns > 0 and snapshot.now_ns < steady_at_ns


def _is_automatic_rollback(snapshot: Snapshot) -> bool:
    update = snapshot.service.update
    is_rollback = update is not None and update.state is UpdateState.ROLLBACK_STARTED
    return update is not None and is_rollback and not update.is_requested


def list_member_nodes(group: Iterable[Snapshot]) -> frozenset[str]:
    """Return the names of the nodes that run the members under a budget."""
    return frozenset(
        snapshot.nodes[task.node_id].name
        for snapshot in group
        for task in snapshot.tasks
        if task.node_id is not None and is_running_member(snapshot, task)
    )


def list_members(snapshot: Snapshot, since_ns: int, member_nodes: Set[str]) -> Iterator[Member]:
    """Yield a service's slots. Those that it is scaling down are unavailable until they exit.

    Only tasks whose node has been in contact since `since_ns`, and can reach all `member_nodes`,
    count as available.
    """
    name = snapshot.service.name
    slots = slots_of(snapshot.tasks, snapshot.service.task_revision)
    desired = desired_slots(snapshot, slots)
    members = dict(desired.retained)
    if snapshot.spec.mode is ServiceMode.GLOBAL:
        drained = {
            node.id: node
            for node in snapshot.nodes.values()
            if node.availability is Availability.DRAIN and snapshot.is_selected(node)
        }
        for number, slot in slots.items():
            node_id = slot.current.pinned_node_id
            if node_id is not None and drained.pop(node_id, None) is not None:
                members[number] = slot
        for node in drained.values():
            yield Member(f"{name}.{node.id}", None, Outage(f"node {node.name} is drained"))
    leaving = (t for t in snapshot.tasks if t.slot not in members and t.slot not in desired.missing)
    for task in leaving:
        # The cluster may count the member toward its quorum until it has finished leaving.
        is_up = task.healthy_at_ns is not None and not task.is_terminal
        is_drained = task.pinned_node_id is not None and snapshot.is_draining(task)
        if is_up and snapshot.loss_reason(task) is None and not is_drained:
            yield Member(task.name, None, STOPPING)
    for slot in members.values():
        yield _member(snapshot, slot, since_ns, member_nodes)
    problem = "its service is stopped" if snapshot.service.is_stopped else "not created yet"
    for number, node_id in desired.missing.items():
        yield Member(f"{name}.{node_id or number}", None, Outage(problem))


def _member(snapshot: Snapshot, slot: Slot, since_ns: int, member_nodes: Set[str]) -> Member:
    name = slot.current.name
    if snapshot.service.is_stopped:
        return Member(name, slot.number, Outage("its service is stopped"))
    running = [task for task in slot.tasks if is_running_member(snapshot, task)]
    available = [task for task in running if is_available(snapshot, task)]
    doubts = {t.id: _doubt(snapshot, t, since_ns, member_nodes) for t in available or running}
    confirmed = frozenset(task_id for task_id, doubt in doubts.items() if not doubt)
    if confirmed and available:
        return Member(name, slot.number, confirmed=confirmed)
    if doubts and not confirmed:
        return Member(name, slot.number, next(iter(doubts.values())))
    return Member(name, slot.number, _find_outage(snapshot, slot), is_only_unready=bool(confirmed))


def _doubt(snapshot: Snapshot, task: Task, since_ns: int, member_nodes: Set[str]) -> Outage | None:
    """Return why a task that is stored as running cannot be relied on, or None if it can."""
    silent_ns, node = snapshot.silent_ns(task), snapshot.nodes[task.node_id or NodeId("")]
    if silent_ns is None:
        return Outage(f"node {node.name} has not reported to the leader")
    if silent_ns >= MISSED_HEARTBEAT_NS or snapshot.is_on_unresponsive_node(task):
        return Outage(f"node {node.name} has missed a heartbeat")
    if problem := describe_partition(node, member_nodes):
        return Outage(problem)
    if task.status.is_health_unknown:
        return Outage("its health is unknown")
    if is_crashing(snapshot, task):
        return Outage("it keeps restarting")
    if is_joining(snapshot, task):
        return JOINING
    # The node may have failed, unnoticed, just before the operation was requested.
    return AWAITING_HEARTBEAT if snapshot.now_ns - silent_ns < since_ns else None


def describe_partition(node: Node, member_nodes: Set[str]) -> str:
    """Return why members on other nodes cannot reach a node, or "" if they can.

    A failed path is attributed to one of its ends, so it makes one member unavailable.
    """
    faults = [fault for fault in node.current_path_faults if fault.state.is_failed]
    peers = member_nodes - {node.name} if faults else frozenset()
    if peers and node.is_isolated:
        return f"node {node.name} is isolated"
    for fault in faults if peers else ():
        if peer := min(peers & set(fault.peers), default=""):
            return f"the data path between nodes {node.name} and {peer} has failed"
        if fault.peer_count > len(fault.peers):
            return f"node {node.name} cannot reach {fault.peer_count} nodes"
    return ""


def is_joining(snapshot: Snapshot, task: Task) -> bool:
    """Return whether a task is up, but may not have joined its cluster yet.

    Without a health check, a process is up long before it can take over from another member.
    """
    update, started_at_ns = snapshot.service.update, task.status.since_ns
    if task.healthy_at_ns is not None or task.revision != snapshot.service.task_revision:
        return False
    if update is None or not update.state.is_active:
        timeout_ns = snapshot.start_bound_ns(task) + snapshot.spec.update.healthy_deadline_ns
    elif _is_automatic_rollback(snapshot):
        # The failed revision may be what keeps members unready, and nobody is there to override
        # the budget. The wait ends early enough for restored tasks to meet their deadline.
        started_at_ns = max(started_at_ns, update.started_at_ns)
        timeout_ns = update.policy.healthy_deadline_ns // 2
    else:
        return True
    return snapshot.now_ns < snapshot.timeline.add(started_at_ns, timeout_ns)


def _find_outage(snapshot: Snapshot, slot: Slot) -> Outage:
    """Return why a slot has no available task."""
    current = slot.current
    last = current if current.node_id else next((t for t in slot.tasks[::-1] if t.node_id), current)
    node = snapshot.nodes.get(last.node_id) if last.node_id else None
    if node is not None and node.state is NodeState.DOWN:
        return Outage(f"node {node.name} is down")
    if node is not None and snapshot.is_held_on_drained_node(last):
        return Outage(
            f"its volume is on drained node {node.name}, so it stays down until that node is "
            "active again"
        )
    if any(map(snapshot.is_stopping, slot.tasks)):
        return STOPPING
    if current.is_terminal:
        return Outage("it has exited")
    if current.status.is_health_unknown:
        return Outage("its health is unknown")
    if current.node_id is None and current.status.error:
        return Outage(f"it cannot be scheduled: {current.status.error}")
    if current.status.state is not TaskState.RUNNING or current.lost_at_ns is not None:
        return Outage("it keeps restarting") if current.steady_after_ns else STARTING
    return Outage("not ready" if current.status.is_healthy else "unhealthy")
