"""Finds the tasks that a service's tasks replace in a handover."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.messages.endpoints import is_serving
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import ServiceMode
from skep.manager.database.store.core.tables import View

_PREPARED = (TaskState.READY, TaskState.STARTING, TaskState.RUNNING)


def list_pruned_predecessors(view: View, service: Service) -> list[Service]:
    """Return the services that the stack's update prunes, and that hand over to this service."""
    stack = view.get(Stack, service.stack_id or "")
    if stack is None or stack.update is None:
        return []
    rows = (view.named(Service, name) for name in stack.update.removed)
    return [
        old
        for old in rows
        if old is not None and old.stack_id == stack.id
        if any(new.name == service.name for new in old.list_successors())
    ]


def list_replaced(view: View, service: Service | None) -> list[Service]:
    """Return the pruned services that must exit before a task of this service starts."""
    if service is None:
        return []
    return [old for old in list_pruned_predecessors(view, service) if stops_for(old, service.name)]


def awaits_predecessor(view: View, service: Service, writers: Iterable[Task]) -> bool:
    """Return whether one of a service's previous `writers` is not yet certain to be stopped.

    Until then, stopping the service's own tasks would only make it unavailable for longer.
    """
    for service_id, revision in {(t.service_id, t.revision) for t in writers if t.is_wanted}:
        old = view.get(Service, service_id)
        if old is None or old.is_removing or old.stack_id != service.stack_id:
            continue
        if stops_for(old, service.name) and not any(
            task.is_wanted and task.revision != revision and task.status.state in _PREPARED
            for task in view.tasks_of_service(service_id)
        ):
            return True
    return False


def leaves_gap(view: View, service: Service, predecessors: Iterable[Service]) -> bool:
    """Return whether a converged successor cannot run where its predecessors still serve.

    A global service converges without the nodes that reject it, and even without any node.
    """
    if service.spec.mode is not ServiceMode.GLOBAL:
        return False
    served = {
        task.node_id
        for old in predecessors
        if old.handover and not old.handover.is_switched
        if any(new.name == service.name for new in old.handover.successors)
        for task in filter(is_serving, view.tasks_of_service(old.id))
    }
    tasks = [t for t in view.tasks_of_service(service.id) if t.revision == service.task_revision]
    running = {task.node_id for task in tasks if is_serving(task)}
    rejected = {task.node_id for task in tasks if task.status.state is TaskState.REJECTED}
    return bool(served & (rejected - running) if running else served)


def stops_for(old: Service, successor: str) -> bool:
    """Return whether a service must stop before the named service of its stack starts."""
    return any(new.name == successor and new.is_stop_first for new in old.list_successors())
