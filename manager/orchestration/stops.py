"""The only way for a manager to stop a task."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.objects import Task, TaskRole
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import DesiredState, TaskState, Writer, check_transition
from skep.domain.tasktext import Text
from skep.manager.database.store.core.transaction import Transaction

# A cause may contain an error of any length, and one command can stop a thousand tasks.
CAUSE_LIMIT = 200


def as_stopped(task: Task, cause: Text, *, remove: bool = False) -> Task:
    """Return a task with the desired state SHUTDOWN, or REMOVE if its row is to be deleted.

    A repeated stop keeps the first cause, and never undoes a removal. A task without a node
    terminates immediately. A provisional task is always removed, as a regular task of its slot.
    """
    if task.role is TaskRole.PROVISIONAL:
        task, remove = task.as_regular(), True
    if task.is_wanted:
        task = replace(
            task,
            desired_state=DesiredState.SHUTDOWN,
            is_canceled=task.desired_state is DesiredState.READY,
            stop_cause=str(cause)[:CAUSE_LIMIT],
        )
    if task.status.state in (TaskState.NEW, TaskState.PENDING):
        check_transition(task.id, task.status.state, TaskState.SHUTDOWN, Writer.ORCHESTRATOR)
        status = replace(task.status, state=TaskState.SHUTDOWN, error="", cause=None)
        task = replace(task, status=replace(status, reason=TaskReason.NEVER_PLACED))
    return replace(task, desired_state=DesiredState.REMOVE) if remove else task


def stop_task(tx: Transaction, task: Task, cause: Text, *, remove: bool = False) -> None:
    """Write the result of `as_stopped`, unless it changes nothing."""
    if (stopped := as_stopped(task, cause, remove=remove)) != task:
        tx.update(stopped)
