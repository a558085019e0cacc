"""Reports the tasks of a service that cannot be confirmed to serve, or that an outage affects."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import NodeId
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task
from skep.domain.rows.outages import AGENT, NETPROXY, OutageStage
from skep.domain.rows.problems import Cause, Problem, ProblemCode
from skep.domain.rows.states import TaskState
from skep.domain.tasktext import Text
from skep.explain.outages import describe_outage
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot


def outage_problems(
    snapshot: Snapshot, tasks: Iterable[Task], slots_limit: int
) -> tuple[Problem, ...]:
    """Return each distinct DEGRADED or ENGINE_UNAVAILABLE problem, with its first few slots."""
    names: dict[tuple[ProblemCode, Text], list[str]] = {}
    for task in tasks:
        node = snapshot.nodes.get(task.node_id or NodeId(""))
        if node is None or not (
            node.outages or node.is_unresponsive or task.status.is_health_unknown
        ):
            continue
        if task.is_terminal or not task.is_wanted or snapshot.loss_reason(task) is not None:
            continue
        if text := _describe_doubt(snapshot, task, node):
            names.setdefault((ProblemCode.DEGRADED, text), []).append(task.name)
        elif text := _describe_engine(snapshot, task, node):
            names.setdefault((ProblemCode.ENGINE_UNAVAILABLE, text), []).append(task.name)
    return tuple(
        Problem(cause=Cause(code=code), slots=tuple(sorted(slots)[:slots_limit]), text=text)
        for (code, text), slots in names.items()
    )


def _describe_doubt(snapshot: Snapshot, task: Task, node: Node) -> Text:
    """Return why a running task's last status does not show that it serves, or ""."""
    if task.status.state is not TaskState.RUNNING:
        return ""
    if node.is_unresponsive and not node.is_rebooting:
        return f"health unknown: node {node.name} is unresponsive"
    if task.status.is_health_unknown:
        reason = _describe_engine(snapshot, task, node)
        if outage := node.find_outage(AGENT):
            reason = describe_outage(outage, node.name)
        fallback = f"node {node.name} has not reported the task's status"
        return "health unknown: " + (reason or task.status.check_error or fallback)
    outage = node.find_outage(NETPROXY)
    if outage is not None and (task.attachments or snapshot.spec.ports):
        return f"may be unreachable: {describe_outage(outage, node.name)}"
    return ""


def _describe_engine(snapshot: Snapshot, task: Task, node: Node) -> str:
    """Return how an unavailable engine affects a task, or "" if it does not yet."""
    outage = snapshot.find_engine_outage(task)
    if outage is None:
        return ""
    text = describe_outage(outage, node.name)
    if outage.stage is not OutageStage.LASTING:
        is_affected = task.status.is_health_unknown or not task.status.is_up
        return text if is_affected else ""
    if snapshot.eviction_reason(task) is not None:
        return text
    if task.pinned_node_id is not None:
        return f"{text}, and the task of a global service cannot move"
    if snapshot.is_pinned(task):
        return f"{text}, and the task cannot move because its data is on that node"
    return f"{text}, and the task is not moved because it would have to stop first"
