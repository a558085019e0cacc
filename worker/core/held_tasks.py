"""Lists a node's tasks for a leader that may not know them."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.messages.session import Assignment
from skep.domain.release_digest import release_digest
from skep.domain.rows.positions import HELD_TASKS_LIMIT, HeldTask
from skep.domain.rows.states import TERMINAL
from skep.domain.storage import has_writable_storage
from skep.worker.core.task import TaskMachine
from skep.worker.engine.protocol import ExistingTask


def list_held_tasks(
    machines: Iterable[TaskMachine], orphans: Iterable[ExistingTask], writers: Iterable[HeldTask]
) -> tuple[HeldTask, ...]:
    """Return the live tasks, followed by the last task of each other slot that has storage.

    `writers` are the tasks that last wrote to the node's copies, which may have been removed since.
    """
    held = [HeldTask(id=orphan.task_id, is_live=True) for orphan in orphans]
    finished = list(writers)
    for machine in machines:
        assignment, is_live = machine.assignment, machine.status.state not in TERMINAL
        if is_live and not assignment.task.is_extra:
            held.append(describe_task(assignment, is_live=True))
        elif has_writable_storage(assignment.spec, (assignment.task,)):
            finished += () if assignment.task.is_extra else (describe_task(assignment),)
    ordered = sorted((*finished, *held), key=lambda task: task.created_at_ns)
    latest = {(task.service_name, task.slot): task for task in ordered}
    held += (task for task in latest.values() if not task.is_live)
    return tuple(held[:HELD_TASKS_LIMIT])


def describe_task(assignment: Assignment, *, is_live: bool = False) -> HeldTask:
    """Return what a leader that does not know a task needs to know about it."""
    task, spec = assignment.task, assignment.spec
    return HeldTask(
        id=task.id,
        service_name=task.service_name,
        slot=task.slot,
        created_at_ns=task.created_at_ns,
        is_live=is_live,
        image=spec.task.run.image,
        release=release_digest(spec),
        volumes=task.volumes,
    )
