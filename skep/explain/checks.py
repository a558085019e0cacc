"""Describes checks that could not be started or that block a stop, and delayed kills."""

from __future__ import annotations

from collections.abc import Sequence

from skep.domain.rows.objects import Service, Task, TaskStatus
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import TaskState
from skep.domain.tasktext import Text
from skep.explain.advice import Advice
from skep.explain.text import format_duration, short_id

_ADVICE = "the check is retried, and its last result applies until it expires"


def with_check_error(
    problem: tuple[str, Advice | str] | None, history: Sequence[Task]
) -> tuple[str, Advice | str] | None:
    """Add the error of a check that could not be started to a slot's problem and advice."""
    task = next(
        (task for task in history if task.status.check_error and not task.is_terminal), None
    )
    if task is None or not task.is_wanted or task.lost_at_ns is not None:
        return problem
    if task.status.is_health_unknown and task.status.state is TaskState.RUNNING:
        return problem
    error = task.status.check_error
    if problem is None:
        return f"task {short_id(task.id)} keeps running, but its {error}", _ADVICE
    message, advice = problem
    is_reported = task is history[-1] and task.status.reason is TaskReason.CHECK_NOT_STARTED
    return problem if is_reported else (f"{message}; its {error}", advice)


def describe_unknown(status: TaskStatus) -> Text:
    """Return why a running task's health is unknown, or "" if it is known."""
    if not (status.is_health_unknown and status.state is TaskState.RUNNING):
        return ""
    return status.check_error or "its node cannot report its status"


def describe_budget_wait(service: Service, tasks: Sequence[Task]) -> Text:
    """Return what a service's stops wait for, with the output of a failing safe-to-stop check."""
    for task in tasks if service.budget_wait else ():
        if (result := task.stop_check_result) is not None and result.message:
            return f"{service.budget_wait} (check of {task.name}: " + result.message + ")"
    return service.budget_wait


def describe_replacement(task: Task, now_ns: int) -> str:
    """Return when an unhealthy task is replaced, as the end of a sentence."""
    if task.kill_at_ns is None or task.kill_at_ns <= now_ns:
        return "is being replaced"
    return (
        f"receives no traffic; it is replaced in {format_duration(task.kill_at_ns - now_ns)}, "
        "because the unhealthy tasks of a service are killed one at a time"
    )
