"""Stores the outages that a node reports."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from skep.domain.base import NodeId, TaskId, replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task
from skep.domain.rows.outages import AGENT, NETPROXY, STALE_TASKS_LIMIT, NodeOutage, OutageStage
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import ENGINES
from skep.manager.database.store.core.transaction import Transaction

_COMPONENTS = (*ENGINES, NETPROXY, AGENT)
REASON_LIMIT = 300


def record_outages(tx: Transaction, node_id: NodeId, reported: Sequence[NodeOutage]) -> None:
    """Replace a node's outages, and mark the health of the tasks that it cannot report unknown."""
    node = tx.get(Node, node_id)
    if node is None or not (reported or node.outages):
        return
    by_component = {outage.component: outage for outage in reported}
    outages = tuple(
        _sanitize(by_component[name], node.outages) for name in _COMPONENTS if name in by_component
    )
    if outages == node.outages:
        return
    changed = replace(node, outages=outages)
    if any(outage.stage is not OutageStage.BRIEF for outage in node.outages):
        changed = replace(changed, unresponsive_until_ns=tx.now_ns)
    tx.update(changed)
    stale = _list_stale(outages)
    for task_id in sorted(stale ^ _list_stale(node.outages)):
        task = tx.get(Task, task_id)
        if task is None or task.node_id != node_id or task.status.state is not TaskState.RUNNING:
            continue
        # The worker's own verdict always comes with an error, and only the worker withdraws it.
        is_unknown = task_id in stale or bool(
            task.status.is_health_unknown and task.status.check_error
        )
        if is_unknown != task.status.is_health_unknown:
            tx.update(replace(task, status=replace(task.status, is_health_unknown=is_unknown)))


def _sanitize(outage: NodeOutage, previous: Iterable[NodeOutage]) -> NodeOutage:
    # A restarted agent does not know how long an outage has lasted.
    stages = (old.stage for old in previous if old.component == outage.component)
    printable = "".join(c if c.isprintable() else " " for c in outage.reason[:REASON_LIMIT])
    return NodeOutage(
        component=outage.component,
        stage=max((outage.stage, *stages), key=lambda stage: stage.rank),
        reason=printable,
        stale_task_ids=outage.stale_task_ids[: STALE_TASKS_LIMIT * (outage.component == AGENT)],
    )


def _list_stale(outages: Iterable[NodeOutage]) -> set[TaskId]:
    return {task_id for outage in outages for task_id in outage.stale_task_ids}
