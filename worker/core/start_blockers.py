"""Finds reasons why a task can't start yet, above all another task of its slot.

Tasks of one slot share volumes, and much else that only one program at a time can use, so a node
runs them one after the other. Exceptions are start-first updates and jobs whose runs may overlap:
then both tasks are wanted, and differ in their revisions or runs.

A slot is identified by its service's name, since a service that was removed and created again has
the same volumes.
"""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import TaskId
from skep.domain.rows.states import TaskState, order
from skep.domain.storage import (
    forbids_overlap,
    has_writable_storage,
    named_targets,
    write_same_storage,
)
from skep.worker.core.task import TaskMachine
from skep.worker.engine.protocol import ExistingState, ExistingTask


def obstacle(
    new: TaskMachine,
    machines: Iterable[TaskMachine],
    orphans: Iterable[ExistingTask],
    *,
    is_led: bool,
) -> str:
    """Why a task must not start yet, or "". `is_led` says whether there is a leader."""
    old = _predecessor(new, machines) or _orphan_of(new, orphans)
    if old:
        return f"waits until task {old[:12]} of its slot has stopped"
    if writer := _removed_writer(new, machines):
        return f"waits until {writer} has stopped, which writes to the same storage"
    if _has_unrecorded_volumes(new):
        return "waits until managers have recorded its anonymous volumes"
    if new.assignment.spec.task.is_exclusive and not is_led:
        return "waits for a leader, since it must never run twice"
    return ""


def _predecessor(new: TaskMachine, machines: Iterable[TaskMachine]) -> TaskId | None:
    """A task that has to end before `new` starts."""
    wanted = new.assignment.task
    for old in machines:
        task = old.assignment.task
        if task.name != wanted.name or old is new or not _may_run(old):
            continue
        is_same = (task.revision, task.run) == (wanted.revision, wanted.run)
        if old.is_unwanted or is_same:
            return task.id
    return None


def _has_unrecorded_volumes(new: TaskMachine) -> bool:
    task = new.assignment.task
    unrecorded = set(new.status.volumes) - set(task.volumes) if task.retains_volumes else ()
    # A volume that the spec mounts by a generated name looks anonymous to the engine.
    return any(target not in named_targets(new.assignment.spec) for target, _ in unrecorded)


def _removed_writer(new: TaskMachine, machines: Iterable[TaskMachine]) -> str:
    """The name of a removed task that still writes to the storage of `new`. Managers forget such a
    task while its node is unreachable, and cannot wait for it when the node returns."""
    spec, task = new.assignment.spec, new.assignment.task
    if not has_writable_storage(spec, (task,)) or not forbids_overlap(spec, (task,)):
        return ""
    for old in machines:
        if old.is_dropped and old is not new and _may_run(old):
            is_same_volume = not set(task.volumes).isdisjoint(old.status.volumes)
            if is_same_volume or write_same_storage(spec, old.assignment.spec):
                return old.assignment.task.name
    return ""


def _orphan_of(new: TaskMachine, orphans: Iterable[ExistingTask]) -> TaskId | None:
    name = new.assignment.task.name
    running = (task for task in orphans if task.state is ExistingState.RUNNING)
    return next((task.task_id for task in running if task.name == name), None)


def _may_run(machine: TaskMachine) -> bool:
    return not machine.is_over and order(machine.status.state) >= order(TaskState.STARTING)
