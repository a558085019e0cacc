"""Decides which task has a slot's DNS names while the slot has several tasks."""

from __future__ import annotations

from collections.abc import Iterable, Set

from skep.domain.base import TaskId
from skep.domain.rows.objects import Task
from skep.domain.rows.states import DesiredState, TaskState


def rank_tasks(tasks: Iterable[Task], lost: Set[TaskId]) -> dict[TaskId, int]:
    """Return each task's rank within its slot, from 1 for the task with the best claim.

    In order of importance, a task ranks higher if it is allowed to run, is not on a lost node, has
    started, is healthy, is meant to keep running, and is newer. A stopping task therefore keeps the
    names until it exits or its successor is healthy, and a lost one until its successor may start.
    """
    slots: dict[str, list[Task]] = {}
    for task in tasks:
        slots.setdefault(task.slot_name, []).append(task)
    ranks = {}
    for slot in slots.values():
        if len(slot) > 1:
            slot.sort(key=lambda task: _claim(task, task.id in lost), reverse=True)
        for rank, task in enumerate(slot, 1):
            ranks[task.id] = rank
    return ranks


def is_member(task: Task) -> bool:
    """Return whether a live task is running, or starts as soon as its node has prepared it.

    The second case lets a task find itself among the members before its start has been reported.
    """
    return _has_started(task) or task.desired_state is DesiredState.RUNNING


def _has_started(task: Task) -> bool:
    return task.status.state in (TaskState.STARTING, TaskState.RUNNING)


def _claim(task: Task, is_lost: bool) -> tuple[tuple[bool, ...], int, TaskId]:
    is_healthy = task.status.state is TaskState.RUNNING and task.status.is_healthy
    merits = is_member(task), not is_lost, _has_started(task), is_healthy, task.is_wanted
    return merits, task.created_at_ns, task.id
