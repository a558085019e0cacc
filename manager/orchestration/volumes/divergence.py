"""Finds the tasks that must keep running because their copy of a volume has diverged.

Such a task writes to a directory that its engine no longer uses, so no successor can start until an
administrator decides. Stopping it would turn a warning into an outage.
"""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.base import NodeId
from skep.domain.rows.ledger import Copy, CopyDecision
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Task, Volume
from skep.domain.rows.states import TaskState, order
from skep.explain.volume_recovery import Case, explain
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.volumes.copies import list_task_copies


def list_diverged(volume: Volume, node_id: NodeId | None = None) -> Iterator[Copy]:
    """Yield a volume's diverged copies that await a decision, optionally only on one node."""
    return (copy for copy in volume.ledger.diverged if node_id in (None, copy.node_id))


def diverged_reason(view: View, volume: Volume, node_id: NodeId | None = None) -> str:
    """Explain why a volume's files must not be read or replaced on a node, or return ""."""
    for copy in list_diverged(volume, node_id):
        node = view.get(Node, copy.node_id)
        name = copy.node_id if node is None else node.name
        return explain(Case(volume, copy, name))
    return ""


def why_must_keep(view: View, task: Task) -> str:
    """Explain why a task must not be stopped voluntarily, or return "" if it may be."""
    has_started = order(task.status.state) >= order(TaskState.STARTING)
    if not (task.is_wanted and has_started) or task.is_terminal or task.run or task.origin:
        return ""
    node = view.get(Node, task.node_id or "")
    if node is None or node.state is NodeState.DOWN:
        return ""
    names = list_task_copies(view, task, node)
    volumes = filter(None, (view.named(Volume, name) for name in names))
    diverged = [(volume, copy) for volume in volumes for copy in list_diverged(volume, node.id)]
    if not diverged or any(copy.decision is CopyDecision.STOP for _, copy in diverged):
        return ""
    return f"{task.name} must keep running: {diverged_reason(view, diverged[0][0], node.id)}"


def why_must_stay_up(view: View, node_id: NodeId) -> str:
    """Explain why a node must not be drained or rebooted, or return "" if it may be."""
    return next(filter(None, (why_must_keep(view, t) for t in view.tasks_of_node(node_id))), "")
