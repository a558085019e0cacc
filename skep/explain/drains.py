"""Explains what a drained node waits for before it is empty."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task
from skep.explain.advice import Advice, command
from skep.explain.text import clock, printable

NAMED_LIMIT = 3


def jobs_text(node: Node, tasks: Iterable[Task]) -> str:
    """Which running jobs may end on a drained node, and until when; "" without any. `tasks` may
    include those of other nodes."""
    names = [task.name for task in tasks if task.node_id == node.id and task.is_at_work]
    if not names or node.jobs_end_ns is None:
        return ""
    more = ", ..." if len(names) > NAMED_LIMIT else ""
    named = ", ".join(names[:NAMED_LIMIT])
    return printable(f"waits for jobs until {clock(node.jobs_end_ns)}: {named}{more}")


def end_jobs(node: Node) -> Advice:
    """Advice for those who can't wait."""
    return "to stop them now: " + command(
        f"skep node update {node.name} --availability drain --job-deadline 0"
    )
