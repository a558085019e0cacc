"""Detects lost nodes by missing heartbeats.

The dispatcher compares the result with each node's state in the database, and writes the
difference. Any kind of silence has the same grace period. A new leader can't know how long a node
has been silent already, so it gives every node a full period.

Time in which the leader itself didn't run isn't silence of the nodes.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass

from skep.domain.base import SECOND_NS, NodeId
from skep.domain.rows.nodes import NodeState
from skep.domain.rows.objects import Task
from skep.domain.spec.service import TaskSpec
from skep.manager.dispatcher.core.nodes import node_name
from skep.manager.dispatcher.core.statuses import orphaned
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction

PERIOD_S = 2.0
# One lost packet or a short pause must not move tasks.
MISSED_LIMIT = 3
GRACE_S = PERIOD_S * MISSED_LIMIT
# Live workers send something every period. One that has been silent for longer may be lost.
SUSPICIOUS_S = 1.5 * PERIOD_S
# A worker that is alive may be without a session for this long, not counting the time in which the
# leader had to register others first.
SEEKING_LIMIT_S = 60.0
# Registrations take 5 to 10 ms each, so many workers return within a longer time. But where no
# datagrams arrive, they must be back before they are considered lost.
FEW_WORKERS = 100
RETURN_OF_EACH_S = 0.008
RETURN_LIMIT_S = 4.0


@dataclass(frozen=True, slots=True)
class FoundState:
    """The state of a node, and the reason."""

    state: NodeState
    why: str


@dataclass(slots=True)
class _Activity:
    """When a node was last active, and when it last had a session or was expected to."""

    at: float
    session_at: float
    is_seen: bool  # by this leader; else `at` is when it could have been


class Liveness:
    """Records when each node was last active."""

    def __init__(self) -> None:
        # In the order of their activity, the latest last.
        self._nodes: dict[NodeId, _Activity] = {}
        self._paused_s = 0.0

    def paused(self, pause_s: float) -> None:
        """This leader couldn't receive anything for some time."""
        self._paused_s += pause_s

    def expect(self, now: float, node_id: NodeId) -> None:
        """Wait for a node in the database to register. It gets one period more than the grace
        period, because it may first have to notice that its former leader doesn't respond."""
        at = now - self._paused_s + PERIOD_S
        self._nodes.setdefault(node_id, _Activity(at, at, is_seen=False))

    def forget(self, node_id: NodeId) -> None:
        """Forget a node that was removed from the cluster."""
        self._nodes.pop(node_id, None)

    def active(self, now: float, node_id: NodeId) -> None:
        """Record that a node has sent something."""
        at = now - self._paused_s
        self._nodes.pop(node_id, None)
        self._nodes[node_id] = _Activity(at, at, is_seen=True)

    def seeking(self, now: float, node_id: NodeId, *, has_to_wait: bool = False) -> None:
        """Record that a worker is alive, but has no session yet. This doesn't bring back a lost
        one."""
        known, at = self._nodes.get(node_id), now - self._paused_s
        if (
            known is not None
            and at - known.at < GRACE_S
            and at - known.session_at < SEEKING_LIMIT_S
        ):
            known.at = max(known.at, at)
            if has_to_wait:
                known.session_at = known.at
                self._nodes[node_id] = self._nodes.pop(node_id)

    def silent_s(self, now: float, node_id: NodeId) -> float:
        """How long a node has been silent, as far as this leader knows."""
        known = self._nodes.get(node_id)
        return 0.0 if known is None else max(now - self._paused_s - known.at, 0.0)

    def down(self, now: float) -> Iterator[NodeId]:
        """The nodes whose grace period is over. Those that a new leader still waits for, which may
        be thousands, are not among them."""
        return (id_ for id_, _ in self._silent(now, GRACE_S) if self.silent_s(now, id_) >= GRACE_S)

    def suspicious(self, now: float) -> Iterator[NodeId]:
        """The nodes that may be lost: they have been silent for longer than live ones are."""
        return (id_ for id_, known in self._silent(now, SUSPICIOUS_S) if known.is_seen)

    def _silent(self, now: float, least_s: float) -> Iterator[tuple[NodeId, _Activity]]:
        """The nodes that were silent for so long, and those not seen in this term."""
        for node_id, known in self._nodes.items():
            if not known.is_seen or now - self._paused_s - known.at >= least_s:
                yield node_id, known
            elif known.at == known.session_at:
                return  # All others were active later.

    def state_of(self, now: float, node_id: NodeId) -> FoundState | None:
        """Whether a node is up or down; None while that is unknown."""
        known = self._nodes.get(node_id)
        if known is None:
            return None
        silent_s = now - self._paused_s - known.at
        if silent_s >= GRACE_S:
            return FoundState(NodeState.DOWN, f"silent for {silent_s:.1f} s")
        return FoundState(NodeState.READY, "heartbeat") if known.is_seen else None


def return_within_s(workers: int) -> float:
    """The time within which so many workers should look for the next leader."""
    return min(max(workers - FEW_WORKERS, 0) * RETURN_OF_EACH_S, RETURN_LIMIT_S)


# Tasks of a lost node have certainly ended only if they are exclusive (`stop_after_disconnect_ns`):
# their worker stops them after that time without a leader. Managers count from the last heartbeat
# that the leader answered, or from the start of its term. Then the tasks may be replaced.

# Covers the worker's check interval (1 s), a late stop signal, the time that an engine takes to
# kill, and a deposed leader that still answered heartbeats.
MARGIN_S = 5.0
# The largest difference in speed between two machines' clocks: ten times the usual one.
PACE = 0.001


def ended_after_s(task: TaskSpec) -> float | None:
    """How long a node must be silent before such a task has certainly ended; None if that is
    never certain."""
    if task.stop_after_disconnect_ns is None:
        return None
    by_worker_s = (task.stop_after_disconnect_ns + task.run.stop_grace_ns) / SECOND_NS
    return by_worker_s * (1.0 + PACE) + MARGIN_S


def certainly_ended(view: View, node_id: NodeId, silent_s: float) -> list[Task]:
    """The tasks that have certainly ended on a node that has been silent for `silent_s`."""
    return [
        task
        for task in view.tasks_of_node(node_id)
        if not task.is_terminal and silent_s >= _end_s(view, task)
    ]


def mark_ended(tx: Transaction, node_id: NodeId, silent_s: float, limit: int) -> list[Task]:
    """Record the end of up to `limit` such tasks."""
    found, name = certainly_ended(tx, node_id, silent_s)[:limit], node_name(tx, node_id)
    for task in found:
        why = f"stopped by its node {name}, which has lost the leader"
        tx.update(orphaned(task, why, tx.now_ns))
    return found


def first_end_s(view: View, node_id: NodeId) -> float:
    """How long a node must be silent before a task there has certainly ended; may be infinite."""
    tasks = view.tasks_of_node(node_id)
    return min((_end_s(view, task) for task in tasks if not task.is_terminal), default=math.inf)


def _end_s(view: View, task: Task) -> float:
    # The worker uses the newest spec that it has received, which may be any of these.
    spans_s = (
        ended_after_s(row.spec.task)
        for row in view.revisions_of(task.service_id)
        if (row.task_revision or row.number) == task.revision
    )
    return max((math.inf if span_s is None else span_s for span_s in spans_s), default=math.inf)
