"""Describes the jobs and disruption budgets that are blocking a node drain."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.ingress import survives_drain
from skep.domain.members import budget_of
from skep.domain.messages.control import ServiceView
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task
from skep.explain.advice import Advice, command
from skep.explain.text import format_time, join_names, printable

NAMED_LIMIT = 3


def without_routers(tasks: Iterable[Task], views: Iterable[ServiceView]) -> tuple[Task, ...]:
    """Return the tasks, except for the ingress routers that a drain leaves running."""
    exempt = {view.service.id for view in views if survives_drain(view.service.spec)}
    return tuple(task for task in tasks if not (task.service_id in exempt and task.is_wanted))


def jobs_text(node: Node, tasks: Iterable[Task]) -> str:
    """Describe the jobs that are finishing on a drained node, or return "" if there are none.

    `tasks` can include tasks on other nodes.
    """
    names = [task.name for task in tasks if task.node_id == node.id and task.is_active_job_task]
    if not names or node.jobs_end_at_ns is None:
        return ""
    more = ", ..." if len(names) > NAMED_LIMIT else ""
    listed_names = ", ".join(names[:NAMED_LIMIT])
    return printable(
        f"waiting for jobs until {format_time(node.jobs_end_at_ns)}: {listed_names}{more}"
    )


def stop_jobs_advice(node: Node) -> Advice:
    """Return advice on stopping a drained node's jobs immediately."""
    return "to stop them now: " + command(
        f"skep node update {node.name} --availability drain --job-deadline 0"
    )


def budgets_text(node: Node, tasks: Iterable[Task], views: Iterable[ServiceView]) -> str:
    """Name the tasks on a node that a drain stops only within their budget, or return ""."""
    budgeted = {view.service.id for view in views if budget_of(view.service.spec) is not None}
    names = sorted({task.name for task in tasks if task.is_wanted and task.service_id in budgeted})
    if not names:
        return ""
    return printable(
        f"{node.name} keeps running {join_names(names)} for as long as a disruption budget "
        "requires it"
    )
