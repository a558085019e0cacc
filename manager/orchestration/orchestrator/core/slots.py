"""A service's slots, and the state derived from their tasks.

The rest of this package builds on slots: `desired_slots` decides which slots a service should have,
`progress` and `rollout` update them, and `reconcile` replaces their tasks.

A slot's **current** task is its latest desired task. If no task is desired, it is the latest task
of the target revision, or else the latest task. Its **predecessors** are older tasks that are still
desired, either during a start-first update or because their node is lost and may recover. They run
until the current task is healthy.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable

from skep.domain.base import Struct
from skep.domain.rows.objects import Task
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import RestartCondition
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot


class Slot(Struct, frozen=True, dict=True, gc=True):
    """The tasks of one slot, oldest first, excluding tasks marked for removal.

    `target` is the task revision that the slot should run.
    """

    number: int
    tasks: tuple[Task, ...]
    target: int

    @property
    def representative(self) -> Task:
        """The latest serving task, or else the current task."""
        return next((task for task in reversed(self.tasks) if may_serve(task)), self.current)

    @property
    def current(self) -> Task:
        """The task that the slot is meant to run, normally its latest desired task."""
        # Fast path: most slots have one task, and a service may have thousands of slots.
        return self.tasks[0] if len(self.tasks) == 1 else self._current

    @functools.cached_property
    def _current(self) -> Task:
        # If no task is desired, prefer the target revision, because newer tasks belong to a
        # revision that was rolled back.
        target_tasks = [task for task in self.tasks if task.revision == self.target]
        fallback = (target_tasks or self.tasks)[-1]
        desired = next((task for task in reversed(self.tasks) if task.is_wanted), fallback)
        # If the task's node is lost, its latest replacement is the current task.
        return (self.replacements(desired) or (desired,))[-1]

    def replacements(self, lost: Task) -> tuple[Task, ...]:
        """Return the tasks that were created to replace a lost task, oldest first."""
        since_ns = lost.lost_at_ns
        if since_ns is None or not lost.is_wanted:
            return ()
        after = self.tasks[self.tasks.index(lost) + 1 :]
        return tuple(
            t for t in after if t.revision == lost.revision and t.created_at_ns >= since_ns
        )

    @property
    def predecessors(self) -> tuple[Task, ...]:
        """Desired tasks that are older than the current task and run until it is healthy."""
        if len(self.tasks) == 1:
            return ()
        current = self.current
        return tuple(task for task in self.tasks if task.is_wanted and task is not current)

    @property
    def chain(self) -> tuple[Task, ...]:
        """The current task and its consecutive same-revision attempts, oldest first."""
        tasks: list[Task] = []
        current = self.current
        for task in reversed(self.tasks[: self.tasks.index(current) + 1]):
            if task.revision != current.revision:
                break
            tasks.append(task)
        return tuple(reversed(tasks))

    @property
    def is_serving(self) -> bool:
        """Whether the slot has a task that clients may depend on; see `may_get_traffic`."""
        return any(map(may_get_traffic, self.tasks))

    @property
    def is_complete(self) -> bool:
        """Whether the slot has a desired task that is available, or was when last known."""
        return any(map(may_serve, self.tasks))

    @property
    def needs_no_action(self) -> bool:
        """Whether the slot has a single task, of the target revision, that is progressing."""
        task = self.tasks[0]
        return len(self.tasks) == 1 and task.revision == self.target and is_progressing(task)

    @property
    def was_ever_placed(self) -> bool:
        """Whether any of the slot's remaining tasks was ever assigned to a node."""
        return any(task.node_id is not None for task in self.tasks)


def slots_of(tasks: Iterable[Task], target: int) -> dict[int, Slot]:
    """Group tasks by slot, excluding tasks marked for removal.

    `target` is the task revision that the slots should run.
    """
    by_slot: dict[int, list[Task]] = {}
    for task in tasks:
        if task.desired_state is not DesiredState.REMOVE:
            by_slot.setdefault(task.slot, []).append(task)
    return {
        number: Slot(number, tuple(sort_by_age(history) if len(history) > 1 else history), target)
        for number, history in sorted(by_slot.items())
    }


def sort_by_age(tasks: Iterable[Task]) -> list[Task]:
    """Sort the tasks of one slot, oldest first."""
    return sorted(tasks, key=lambda task: (task.created_at_ns, task.version, task.attempt, task.id))


def is_progressing(task: Task) -> bool:
    """Return whether a task is desired to run and is not terminal, lost or in a restart loop."""
    return (
        task.desired_state is DesiredState.RUNNING
        and task.lost_at_ns is None
        and not (task.is_terminal or task.status.is_unlisted)
        and task.status.reason is not TaskReason.EXIT_PENDING
        and not task.steady_after_ns
    )


def is_running(task: Task) -> bool:
    """Return whether a task is desired and available: running, healthy and ready."""
    return (
        task.desired_state is DesiredState.RUNNING and task.is_available and task.lost_at_ns is None
    )


def may_serve(task: Task) -> bool:
    """Return whether `is_running` applies, or applied until the task's health became unknown."""
    return (
        task.desired_state is DesiredState.RUNNING
        and task.may_be_available
        and task.lost_at_ns is None
    )


def may_get_traffic(task: Task) -> bool:
    """Return whether `may_serve` applies, or a task is an owner that serves without a dependent.

    Such a task is not stopped before its successor is ready.
    """
    is_desired = task.desired_state is DesiredState.RUNNING and task.lost_at_ns is None
    return is_desired and (task.may_be_available or task.may_serve_alone)


def supersedes(new: Task, old: Task) -> bool:
    """Return whether a task is available, or lacks only dependents that `old` lacks too."""
    if is_running(new) or new.instance is None or old.instance is None:
        return is_running(new)
    is_equal = set(new.instance.awaited) <= set(old.instance.awaited)
    return is_equal and may_get_traffic(new) and new.status.is_available and new.may_serve_alone


def is_live(task: Task) -> bool:
    """Return whether a task is desired and healthy, whether or not it is ready.

    Rules that discard a task use this instead of `is_running`, because a failing readiness check
    alone must never stop a task.
    """
    return (
        task.desired_state is DesiredState.RUNNING
        and task.status.is_up
        and task.status.is_healthy
        and task.lost_at_ns is None
    )


def is_up_to_date(snapshot: Snapshot, task: Task) -> bool:
    """Return whether a task runs the current revision on an eligible node.

    A task in a restart loop is never up to date.
    """
    is_current = task.revision == snapshot.service.task_revision
    is_steady = is_running(task) and not task.steady_after_ns
    return is_current and is_steady and snapshot.may_stay(task)


def is_given_up(task: Task) -> bool:
    """Return whether a task has terminated and will not be replaced."""
    return task.is_terminal and not task.is_wanted


def is_done(snapshot: Snapshot, task: Task) -> bool:
    """Return whether a task has completed and should not be restarted."""
    return task.status.state is TaskState.COMPLETE and (
        snapshot.spec.task.restart.condition is not RestartCondition.ANY
        or (task.is_done and snapshot.spec.may_complete)
    )
