"""Determines whether services have started successfully with restored data."""

from __future__ import annotations

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.problems import Phase
from skep.domain.rows.restores import Restore
from skep.domain.rows.states import TaskState
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.operations.core.step import Step
from skep.manager.operations.restores.core.placement import get_replaced, get_volume
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.status import service_view
from skep.manager.workloads.resources.core.volumes import volume_views

# Without a health check, a server that rejects its files is RUNNING until it exits.
MONITOR_NS = 5 * SECOND_NS
# In addition to the time that the health check allows. It covers a database's crash recovery.
START_LIMIT_NS = 600 * SECOND_NS
# A service wakes after its dependencies have started.
WAKE_LIMIT_NS = 120 * SECOND_NS
# A task may fail once or twice while the services that it connects to are starting.
FAILURES_LIMIT = 3


def list_user_names(view: View, restore: Restore) -> set[str]:
    """Return the services that should currently be running on the copy that is being replaced."""
    tasks = holds.find_users(view, *get_replaced(view, restore))
    return {task.service_name for task in tasks if task.is_wanted}.intersection(restore.services)


def list_sleeper_names(view: View, restore: Restore) -> set[str]:
    """Return the services that must be woken to try the restored data."""
    return {row.name for row in holds.find_sleepers(view, *get_replaced(view, restore))}


def list_failed_names(view: View, restore: Restore) -> set[str]:
    """Return the volume's services that have failed and are no longer being restarted."""
    (volume,) = volume_views(view, [get_volume(view, restore.parts[0])])
    services = filter(None, (view.named(Service, name) for name in volume.services))
    statuses = (service_view(view, replace(service, holds=())) for service in services)
    return {
        status.service.name
        for status in statuses
        if status.phase is Phase.GAVE_UP and status.problems
    }


def find_starting_service(step: Step[Restore]) -> str:
    """Return the name of a user of the restored volume that is not stable yet, or "".

    Raises:
        CallError: A service keeps failing, or has not become healthy in time.
    """
    view, restore = step.tx, step.state
    volume, node_id = get_replaced(view, restore)
    users = [task for task in holds.find_users(view, volume, node_id) if task.is_wanted]
    # If a quota keeps a service from waking, it remains unconfirmed, and the previous files stay.
    waking = list_sleeper_names(view, restore).intersection(restore.unconfirmed)
    starting = min(waking) if waking and step.elapsed_ns <= WAKE_LIMIT_NS else ""
    for name in volume_views(view, [volume])[0].services:
        service = view.named(Service, name)
        if service is None or service.spec.mode.is_job:
            continue
        # A broken preview must not revert production's data.
        if holds.is_in_preview(view, service.id, volume):
            continue
        tasks = [task for task in users if task.service_id == service.id]
        failed = [
            task
            for task in view.tasks_of_service(service.id)
            if task.status.state in (TaskState.FAILED, TaskState.REJECTED)
            and (task.finished_at_ns or 0) > step.operation.phase_started_at_ns
            and node_id in (None, task.node_id)
        ]
        if not _is_stable(step, service, tasks, failed):
            starting = name
    return starting


def _is_stable(
    step: Step[Restore], service: Service, tasks: list[Task], failed: list[Task]
) -> bool:
    now_ns = step.tx.now_ns
    if any(task.lost_at_ns is not None for task in tasks):
        # The task may be serving clients, whose writes a revert would discard.
        return False
    if tasks and all(task.status.is_available for task in tasks):
        return all(now_ns - (task.healthy_at_ns or now_ns) >= MONITOR_NS for task in tasks)
    if failed:
        last = max(failed, key=lambda task: task.finished_at_ns or 0)
        has_given_up = not tasks and now_ns - (last.finished_at_ns or 0) >= MONITOR_NS
        if has_given_up or sum(task.slot == last.slot for task in failed) >= FAILURES_LIMIT:
            raise failed_precondition(
                f"{last.name} failed with the restored data: " + last.status.error
            )
    limit_ns = START_LIMIT_NS + service.spec.task.run.start_bound_ns
    if tasks and step.elapsed_ns > limit_ns:
        raise failed_precondition(f"{service.name} did not become healthy with the restored data")
    return not (tasks or failed or service.holds)
