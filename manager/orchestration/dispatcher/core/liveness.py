"""Detects lost nodes from missed heartbeats.

The dispatcher compares the result with each node's stored state and writes any difference. The
grace period is the same regardless of how a node has failed. A new leader cannot know how long a
node has already been silent, so it gives every node a full grace period. Time during which the
leader itself was paused does not count against the nodes.

The grace period is the node timeout. If it is longer than the minimum, `GRACE_S`, a silent node is
first reported as unresponsive. Fencing depends only on how long a node has been silent.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from skep.domain.base import SECOND_NS, NodeId
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Cluster, Task
from skep.domain.rows.operations import Operation, OperationPhase
from skep.domain.spec.service import TaskSpec
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core.nodes import node_name
from skep.manager.orchestration.dispatcher.core.statuses import as_orphaned

PERIOD_S = 2.0
# A single lost packet or a short pause must not cause tasks to be rescheduled.
MISSED_LIMIT = 3
GRACE_S = PERIOD_S * MISSED_LIMIT
# The package restarts the agent, which can take a busy machine longer than `GRACE_S`.
UPGRADE_GRACE_S = 60.0
# Live workers send a message every period, so a worker that is silent for longer may be lost.
SUSPICIOUS_S = 1.5 * PERIOD_S
# How long a live worker may go without a session, excluding time spent waiting for the leader to
# register other workers.
SEEKING_LIMIT_S = 60.0
# Each registration takes 5 to 10 ms, so large clusters spread reconnections over a longer time. The
# spread is capped because workers that cannot send datagrams must reconnect before they are
# considered lost.
RECONNECT_SPREAD_THRESHOLD = 100
RECONNECT_SPREAD_PER_WORKER_S = 0.008
MAX_RECONNECT_SPREAD_S = 4.0


@dataclass(frozen=True, slots=True)
class ObservedState:
    """A node's observed state and the reason for it."""

    state: NodeState
    reason: str
    is_unresponsive: bool = False


@dataclass(slots=True)
class _Activity:
    """A node's last activity time and last (or expected) session time."""

    at: float
    session_at: float
    is_seen: bool  # By this leader. If false, `at` is when the node was expected.


def node_timeout_s(view: View, node_id: NodeId) -> float:
    """Return how long a node may be silent before it is marked down.

    Only a READY node gets more than the minimum, so that raising the timeout does not make a lost
    node look alive again.
    """
    node = view.get(Node, node_id)
    if node is None or node.state is not NodeState.READY:
        return GRACE_S
    default_ns = next((cluster.node_timeout_ns for cluster in view.all(Cluster)), 0)
    minimum_s = UPGRADE_GRACE_S if _is_installing(view, node_id) else GRACE_S
    return max((node.node_timeout_ns or default_ns) / SECOND_NS, minimum_s)


def _is_installing(view: View, node_id: NodeId) -> bool:
    return any(
        row.upgrade and row.upgrade.pending[0].id == node_id
        for row in view.all(Operation)
        if row.phase is OperationPhase.INSTALLING
    )


class Liveness:
    """Tracker for the last activity of each node. `timeout_s` returns a node's timeout."""

    def __init__(self, timeout_s: Callable[[NodeId], float] = lambda node_id: GRACE_S) -> None:
        self._timeout_s = timeout_s
        # Ordered by activity, most recent last.
        self._nodes: dict[NodeId, _Activity] = {}
        self._paused_s = 0.0

    def paused(self, pause_s: float) -> None:
        """Record that the leader could not receive messages for `pause_s` seconds."""
        self._paused_s += pause_s

    def expect(self, now: float, node_id: NodeId) -> None:
        """Start waiting for a stored node to register.

        The node gets one extra heartbeat period, because it may first have to notice that its
        previous leader is unresponsive.
        """
        at = now - self._paused_s + PERIOD_S
        self._nodes.setdefault(node_id, _Activity(at, at, is_seen=False))

    def forget(self, node_id: NodeId) -> None:
        """Forget a node that was removed from the cluster."""
        self._nodes.pop(node_id, None)

    def active(self, now: float, node_id: NodeId) -> None:
        """Record a message from a node."""
        at = now - self._paused_s
        self._nodes.pop(node_id, None)
        self._nodes[node_id] = _Activity(at, at, is_seen=True)

    def seeking(self, now: float, node_id: NodeId, *, has_to_wait: bool = False) -> None:
        """Record that a worker is alive but has no session yet.

        A node that is already considered lost stays lost.
        """
        activity, at = self._nodes.get(node_id), now - self._paused_s
        if (
            activity is not None
            and at - activity.at < self._timeout_s(node_id)
            and at - activity.session_at < SEEKING_LIMIT_S
        ):
            activity.at = max(activity.at, at)
            if has_to_wait:
                activity.session_at = activity.at
                self._nodes[node_id] = self._nodes.pop(node_id)

    def silent_s(self, now: float, node_id: NodeId) -> float:
        """Return how many seconds a node has been silent, as observed by this leader."""
        activity = self._nodes.get(node_id)
        return 0.0 if activity is None else max(now - self._paused_s - activity.at, 0.0)

    def down(self, now: float) -> Iterator[NodeId]:
        """Return the nodes that are down or unresponsive.

        This excludes the nodes that a new leader is still waiting for, of which there may be
        thousands.
        """
        return (id_ for id_, _ in self._silent(now, GRACE_S) if self.silent_s(now, id_) >= GRACE_S)

    def suspicious(self, now: float) -> Iterator[NodeId]:
        """Return the nodes that have been silent for longer than expected of a healthy node."""
        return (id_ for id_, activity in self._silent(now, SUSPICIOUS_S) if activity.is_seen)

    def overdue(self, now: float) -> set[NodeId]:
        """Return the suspicious nodes, and the nodes that are late to reach a new leader."""
        silent = self._silent(now, SUSPICIOUS_S)
        return {id_ for id_, _ in silent if self.silent_s(now, id_) >= SUSPICIOUS_S}

    def _silent(self, now: float, min_s: float) -> Iterator[tuple[NodeId, _Activity]]:
        """Yield the nodes that have been silent for at least `min_s` or not seen in this term."""
        for node_id, activity in self._nodes.items():
            if not activity.is_seen or now - self._paused_s - activity.at >= min_s:
                yield node_id, activity
            elif activity.at == activity.session_at:
                return  # All remaining nodes were active more recently.

    def state_of(self, now: float, node_id: NodeId) -> ObservedState | None:
        """Return a node's observed state, or None if it is not known yet."""
        activity = self._nodes.get(node_id)
        if activity is None:
            return None
        silent_s = now - self._paused_s - activity.at
        if silent_s >= GRACE_S:
            if silent_s < (timeout_s := self._timeout_s(node_id)):
                reason = f"no heartbeats; it is marked down after {timeout_s:g} s without one"
                return ObservedState(NodeState.READY, reason, is_unresponsive=True)
            return ObservedState(NodeState.DOWN, f"silent for {silent_s:.1f} s")
        return ObservedState(NodeState.READY, "heartbeat") if activity.is_seen else None


def return_within_s(workers: int) -> float:
    """Return the period over which this many workers should spread their reconnections."""
    return min(
        max(workers - RECONNECT_SPREAD_THRESHOLD, 0) * RECONNECT_SPREAD_PER_WORKER_S,
        MAX_RECONNECT_SPREAD_S,
    )


# Tasks on a lost node are guaranteed to have stopped only if they are exclusive
# (`stop_after_disconnect_ns`), because their worker stops them after that long without a leader.
# Managers measure from the last heartbeat that the leader acknowledged, or from the start of its
# term. After that, the tasks may be replaced.

# Covers the worker's check interval (1 s), a late stop signal, the time an engine takes to kill a
# task, and a deposed leader that was still acknowledging heartbeats.
MARGIN_S = 5.0
# Maximum drift rate between two machines' clocks. This is ten times the typical value.
MAX_CLOCK_DRIFT = 0.001


def fencing_delay_s(task: TaskSpec) -> float | None:
    """Return how long a node must be silent before this task is guaranteed to have stopped.

    Return None if there is no such guarantee.
    """
    if task.stop_after_disconnect_ns is None:
        return None
    by_worker_s = (task.stop_after_disconnect_ns + task.run.stop_grace_ns) / SECOND_NS
    return by_worker_s * (1.0 + MAX_CLOCK_DRIFT) + MARGIN_S


def fenced_tasks(view: View, node_id: NodeId, silent_s: float) -> list[Task]:
    """Return the tasks that are guaranteed to have stopped after `silent_s` without contact."""
    return [
        task
        for task in view.tasks_of_node(node_id)
        if not task.is_terminal and silent_s >= _task_fencing_delay_s(view, task)
    ]


def mark_fenced_tasks(tx: Transaction, node_id: NodeId, silent_s: float, limit: int) -> list[Task]:
    """Mark up to `limit` fenced tasks on a silent node as orphaned, and return them."""
    tasks, name = fenced_tasks(tx, node_id, silent_s)[:limit], node_name(tx, node_id)
    for task in tasks:
        reason = f"stopped by node {name} after it lost contact with the leader"
        tx.update(as_orphaned(task, reason, tx.now_ns))
    return tasks


def min_fencing_delay_s(view: View, node_id: NodeId) -> float:
    """Return the shortest fencing delay among a node's tasks, or infinity if there is none."""
    tasks = view.tasks_of_node(node_id)
    return min(
        (_task_fencing_delay_s(view, task) for task in tasks if not task.is_terminal),
        default=math.inf,
    )


def _task_fencing_delay_s(view: View, task: Task) -> float:
    # The worker uses the latest spec that it has received, which may be any of these.
    delays_s = (
        fencing_delay_s(row.spec.task)
        for row in view.revisions_of(task.service_id)
        if (row.task_revision or row.number) == task.revision
    )
    return max((math.inf if delay_s is None else delay_s for delay_s in delays_s), default=math.inf)
