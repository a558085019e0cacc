"""Describes what the members of a group wait for; see `skep.domain.groups`."""

from __future__ import annotations

from skep.domain.rows.objects import Task
from skep.domain.rows.problems import TaskReason
from skep.domain.tasktext import Text
from skep.explain.advice import Advice, command, join, logs_command
from skep.explain.text import join_names


def is_incomplete(task: Task) -> bool:
    """Return whether a task is ready, but lacks a dependent or a listener in order to serve."""
    is_live = task.is_wanted and task.lost_at_ns is None
    return task.awaits_instance and task.status.may_be_available and is_live


def describe_wait(task: Task) -> Text:
    """Return which other service a task waits for in order to start or to serve, or ""."""
    if task.awaited_dependency and task.is_wanted and not task.is_terminal:
        return f"waiting for its dependency {task.awaited_dependency}"
    if is_incomplete(task):
        if names := list_awaited(task):
            return f"waiting for its dependent{'s' if names[1:] else ''} {join_names(names)}"
        return task.status.message or "waiting for a listener in its network namespace"
    is_blocked = task.owner_task_ids and task.status.reason is TaskReason.BLOCKED
    return task.status.message if is_blocked and task.is_wanted else ""


def list_awaited(task: Task) -> tuple[str, ...]:
    """Return the dependents that keep a task from serving."""
    return () if task.instance is None else task.instance.awaited


def advise(task: Task) -> Advice | str:
    """Return how to find out why a task `is_incomplete`."""
    if names := list_awaited(task):
        return join([advise_on(name) for name in names])
    return (
        "make one of the services that share the network listen on that port on all addresses, or "
        "remove the port; check the logs: " + logs_command(task.service_name)
    )


def advise_on(member: str) -> Advice:
    """Return how to find out what is wrong with another member of a group."""
    return f"to see why {member} is not ready: " + command(f"skep why service/{member}")
