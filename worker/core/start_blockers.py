"""Finds what blocks a task from starting, usually another task in the same slot.

Tasks in one slot share volumes and other resources that only one process can use at a time, so a
node runs them sequentially. The exceptions are start-first updates and jobs with overlapping runs,
where both tasks are desired and differ in revision or run, and the replacement of a container that
its engine has lost.

A slot is identified by its service's name, because a service that is removed and recreated has the
same volumes.
"""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import TaskId
from skep.domain.devices import are_in_conflict
from skep.domain.storage import (
    forbids_overlap,
    has_writable_storage,
    named_targets,
    write_same_storage,
)
from skep.worker.core import addresses
from skep.worker.core.task import TaskMachine
from skep.worker.engine.protocol import ExistingState, ExistingTask


def start_blocker(
    new: TaskMachine,
    machines: Iterable[TaskMachine],
    orphans: Iterable[ExistingTask],
    *,
    has_leader: bool,
) -> str:
    """Return the reason a task is blocked from starting, or "" if it is not blocked."""
    old = _predecessor(new, machines) or _orphan_of(new, orphans)
    if old:
        return f"waiting for task {old[:12]} in the same slot to stop"
    if reason := new.group.find_owner_blocker():
        return reason
    if writer := _removed_writer(new, machines):
        return f"waiting for {writer} to stop because it writes to the same storage"
    if holder := _device_holder(new, machines):
        return f"waiting for {holder} to stop because it holds the same device"
    if _has_unrecorded_volumes(new):
        return "waiting for the managers to record its anonymous volumes"
    if addresses.are_provisional(new.assignment):
        return "waiting for the managers to assign the addresses of its slot"
    if new.assignment.spec.task.is_exclusive and not has_leader:
        return "waiting for a leader because the task must never run twice"
    return ""


def _predecessor(new: TaskMachine, machines: Iterable[TaskMachine]) -> TaskId | None:
    """Return a task that must exit before `new` starts, or None."""
    new_task = new.assignment.task
    for old in machines:
        task = old.assignment.task
        if task.name != new_task.name or old is new or not old.may_run:
            continue
        is_same = (task.revision, task.run) == (new_task.revision, new_task.run)
        # A start-first update of an owner also runs a second task of each dependent.
        is_same = is_same and (task.owner_task_ids == new_task.owner_task_ids or _is_sole(old))
        if old.should_stop or (is_same and not _may_outlive_start(old)):
            return task.id
    return None


def _may_outlive_start(old: TaskMachine) -> bool:
    """Return whether a task is being replaced start-first because its engine has lost it."""
    return old.status.is_unlisted and not _is_sole(old)


def _is_sole(machine: TaskMachine) -> bool:
    spec = machine.assignment.spec
    return spec.task.is_exclusive or forbids_overlap(spec, (machine.assignment.task,))


def _device_holder(new: TaskMachine, machines: Iterable[TaskMachine]) -> str:
    """Return the name of a task that has to release a device before `new` starts, or ""."""
    grants = new.assignment.task.devices
    for old in machines if grants else ():
        if old is not new and old.may_run and are_in_conflict(grants, old.assignment.task.devices):
            return old.assignment.task.name
    return ""


def _has_unrecorded_volumes(new: TaskMachine) -> bool:
    task = new.assignment.task
    unrecorded = set(new.status.volumes) - set(task.volumes) if task.retains_volumes else ()
    # A volume that the spec mounts by a generated name looks anonymous to the engine.
    return any(target not in named_targets(new.assignment.spec) for target, _ in unrecorded)


def _removed_writer(new: TaskMachine, machines: Iterable[TaskMachine]) -> str:
    """Return the name of a removed task that still writes to the same storage as `new`, or "".

    Managers delete or give up such a task while its node is unreachable, so they cannot wait for it
    to stop when the node reconnects.
    """
    spec, task = new.assignment.spec, new.assignment.task
    if not has_writable_storage(spec, (task,)) or not forbids_overlap(spec, (task,)):
        return ""
    for old in machines:
        if old is not new and old.may_run and not old.is_awaited:
            is_same_volume = not set(task.volumes).isdisjoint(old.status.volumes)
            if is_same_volume or write_same_storage(spec, old.assignment.spec):
                return old.assignment.task.name
    return ""


def _orphan_of(new: TaskMachine, orphans: Iterable[ExistingTask]) -> TaskId | None:
    name = new.assignment.task.name
    running = (task for task in orphans if task.state is ExistingState.RUNNING)
    return next((task.task_id for task in running if task.name == name), None)
