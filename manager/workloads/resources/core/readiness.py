"""Reports the tasks of a service that are healthy but not ready."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.rows.objects import Task
from skep.domain.rows.problems import Problem
from skep.domain.tasktext import Text
from skep.explain.conditions import describe_status


def unready_tasks(tasks: Iterable[Task]) -> list[Task]:
    """Return the desired tasks that fail their readiness check, in slot order."""
    unready = (
        task
        for task in tasks
        if task.status.is_unready and task.is_wanted and task.lost_at_ns is None
    )
    return sorted(unready, key=lambda task: (task.slot, task.created_at_ns))


def readiness_problems(tasks: Iterable[Task], slots_limit: int) -> tuple[Problem, ...]:
    """Return each distinct output of a failing readiness check, with its first few slots."""
    names: dict[Text, list[str]] = {}
    for task in unready_tasks(tasks):
        names.setdefault(describe_status(task.status), []).append(task.name)
    return tuple(
        Problem(slots=tuple(slots[:slots_limit]), text=text, is_unready=True)
        for text, slots in names.items()
    )
