"""Derives the origin of a task's log, which engines record in case the assignment is lost."""

from __future__ import annotations

from skep.domain.fairness import account_of
from skep.domain.logs import LogOrigin
from skep.domain.messages.session import ORPHANED, Assignment


def origin_of(assignment: Assignment) -> LogOrigin | None:
    """Return the origin of a task's log, or None for an orphan that has no record of it."""
    task = assignment.task
    if task.revision == ORPHANED:
        return assignment.orphan_origin
    return LogOrigin(
        task_id=task.id,
        task_name=task.name,
        service_id=task.service_id,
        service_name=task.service_name,
        stack_id=assignment.stack_id,
        revision=task.revision,
        user=account_of(assignment.principal),
    )
