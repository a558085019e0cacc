"""The operations that need a task of a service that scales to zero.

Each of them wakes the service and keeps it awake. They are derived from the database, so they end
with their operation and survive a leader change.
"""

from __future__ import annotations

from skep.domain.rows.objects import Service, Task
from skep.domain.rows.operations import Operation, OperationPhase
from skep.domain.rows.stacks import Stack
from skep.manager.database.store.core.tables import View


def find_demand(view: View, service: Service) -> str:
    """Return why a service needs a task even without connections, or "" if it does not."""
    if service.update is not None and service.update.state.is_active:
        return "a rollback" if service.update.state.is_rollback else "a release"
    if is_needed_for_backup(view, service):
        return "a backup"
    if any(
        row.restore
        and row.phase is OperationPhase.STARTING
        and service.name in row.restore.unconfirmed
        for row in view.all(Operation)
    ):
        return "a restore"
    dependent = _find_starting_dependent(view, service)
    return f"{dependent}, which depends on it" if dependent else ""


def awaits_wake(service: Service) -> bool:
    """Return whether an update must wait for its service to wake, or it would verify nothing."""
    is_updating = service.update is not None and service.update.state.is_active
    return is_updating and service.is_sleeping


def is_needed_for_backup(view: View, service: Service) -> bool:
    """Return whether a running backup executes commands in one of the service's tasks."""
    return any(
        row.backup is not None and row.backup.awake_service == service.name and not row.is_finished
        for row in view.all(Operation)
    )


def needs_dependencies(task: Task) -> bool:
    """Return whether a task is starting, or is a running job."""
    is_live = task.is_wanted and task.node_id is not None and not task.is_terminal
    return is_live and (task.run > 0 or task.healthy_at_ns is None)


def _find_starting_dependent(view: View, service: Service) -> str:
    stack = view.get(Stack, service.stack_id or "")
    if stack is None:
        return ""
    changes = stack.update.services if stack.update and stack.update.state.is_active else ()
    waiting = {change.name for change in changes if change.is_waiting}
    for name in (item.service for item in stack.spec.dependencies if item.on == service.name):
        dependent = view.named(Service, name)
        tasks = () if dependent is None else view.tasks_of_service(dependent.id)
        if name in waiting or any(map(needs_dependencies, tasks)):
            return name
    return ""
