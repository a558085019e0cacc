"""Lists a node's tasks for a leader that may not know them."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.release_digest import release_digest
from skep.domain.rows.positions import HELD_TASKS_LIMIT, HeldTask
from skep.domain.rows.states import TERMINAL
from skep.domain.storage import has_writable_storage
from skep.worker.core.task import TaskMachine
from skep.worker.engine.protocol import ExistingTask


def list_held_tasks(
    machines: Iterable[TaskMachine], orphans: Iterable[ExistingTask]
) -> tuple[HeldTask, ...]:
    """Return the live tasks, followed by the last task of each other slot that has storage."""
    regular = [machine for machine in machines if not machine.assignment.task.is_extra]
    regular.sort(key=lambda machine: machine.assignment.task.created_at_ns)
    latest = {machine.assignment.task.name: machine for machine in regular}
    held = [HeldTask(id=orphan.task_id, is_live=True) for orphan in orphans]
    for machine in regular:
        task, spec = machine.assignment.task, machine.assignment.spec
        is_live = machine.status.state not in TERMINAL
        is_last = latest[task.name] is machine
        if is_live or (is_last and has_writable_storage(spec, (task,))):
            held.append(
                HeldTask(
                    id=task.id,
                    service_name=task.service_name,
                    slot=task.slot,
                    created_at_ns=task.created_at_ns,
                    is_live=is_live,
                    image=spec.task.run.image,
                    release=release_digest(spec),
                    volumes=task.volumes,
                )
            )
    return tuple(sorted(held, key=lambda task: not task.is_live)[:HELD_TASKS_LIMIT])
