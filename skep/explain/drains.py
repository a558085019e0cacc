"""Describes the jobs and disruption budgets that are blocking a node drain."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from skep.domain.ingress import survives_drain
from skep.domain.members import budget_of
from skep.domain.messages.control import ServiceView
from skep.domain.rows.listening import Listening
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task
from skep.explain.advice import Advice, command
from skep.explain.conditions import describe_status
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
        f"skep node update {node.name} --availability drain --job-deadline 0",
        "availability",
        node.name,
        availability="drain",
        job_deadline="0",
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


def drain_text(
    node: Node, tasks: Sequence[Task], remaining: Sequence[Task], waits: Mapping[str, str]
) -> str:
    """Describe why each remaining task on a drained node has not stopped yet.

    `tasks` must contain all unfinished tasks in the cluster. `waits` is the result of
    `skep.client.budgets.budget_waits`.
    """
    texts = (
        (task.is_wanted and waits.get(task.service_id)) or _eviction_text(task, node, tasks)
        for task in remaining
    )
    return "; ".join(dict.fromkeys(texts))


def _eviction_text(task: Task, node: Node, tasks: Sequence[Task]) -> str:
    if not task.is_wanted:
        return f"{task.name} is stopping"
    if task.is_active_job_task and node.jobs_end_at_ns is not None:
        return f"{task.name} is a job and may run until {format_time(node.jobs_end_at_ns)}"
    replacements = [
        candidate
        for candidate in tasks
        if (candidate.service_id, candidate.slot) == (task.service_id, task.slot)
        and candidate.id != task.id
        and candidate.node_id != task.node_id
        and candidate.is_wanted
    ]
    if not replacements:
        return f"{task.name} has no replacement yet"
    latest = max(replacements, key=lambda candidate: (candidate.created_at_ns, candidate.id))
    has_failed = latest.attempt > task.attempt and not node.ignores_budget
    if task.status.listening is Listening.YES and has_failed:
        return (
            f"{task.name} keeps running until a replacement listens, and the last one failed; to "
            f"stop it at its healthy deadline: skep node update --availability drain --force "
            f"{node.name}"
        )
    detail = (
        f": {describe_status(latest.status)}"
        if latest.node_id is None and describe_status(latest.status)
        else ""
    )
    return f"{task.name} is waiting for its replacement ({latest.status.state.value}{detail})"
