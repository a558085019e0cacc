"""Selects the tasks for a log request and determines whether their logs are available."""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import dataclass

from skep.domain.base import ServiceId, StackId, TaskId
from skep.domain.messages.logs import ReadLogsRequest
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task, TaskRole
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState, order
from skep.errors import Rejected
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.resources.core.find import find

# Without a limit, a single command could request thousands.
REFS_LIMIT = 100
# The worker must count lines backward before it can send the first one.
TAIL_LIMIT = 1_000_000


@dataclass(frozen=True, slots=True)
class Selection:
    """The services, tasks and stacks of a request.

    They are stored by ID, because a name can be reused while logs are being followed.
    """

    services: tuple[ServiceId, ...]
    tasks: tuple[TaskId, ...]
    stacks: tuple[StackId, ...] = ()

    def rows(self, view: View) -> list[Stack | Service]:
        """Return the selected stacks and services that still exist, and the stacks' services."""
        stacks = (view.get(Stack, stack_id) for stack_id in self.stacks)
        services = [view.get(Service, service_id) for service_id in self.services]
        if self.stacks:
            services += [
                service for service in view.all(Service) if service.stack_id in self.stacks
            ]
        return [row for row in (*stacks, *services) if row is not None]


def select(view: View, request: ReadLogsRequest) -> Selection:
    """Resolve the references in a log request.

    Raises:
        Rejected: The request is invalid.
        CallError: A service, task or stack was not found.
    """
    ref_count = len(request.services) + len(request.tasks) + len(request.stacks)
    if not ref_count:
        raise Rejected("services: specify at least one service, task or stack", field="services")
    if ref_count > REFS_LIMIT:
        message = f"services: at most {REFS_LIMIT} services, tasks and stacks are allowed"
        raise Rejected(message, field="services")
    if request.tail is not None and not 0 <= request.tail <= TAIL_LIMIT:
        raise Rejected(f"tail: must be between 0 and {TAIL_LIMIT}", field="tail")
    return Selection(
        tuple(find(view, Service, ref, any_prefix=True).id for ref in request.services),
        tuple(find(view, Task, ref, any_prefix=True).id for ref in request.tasks),
        tuple(find(view, Stack, ref, any_prefix=True).id for ref in request.stacks),
    )


def selected_tasks(view: View, selection: Selection) -> list[Task]:
    """Return the selected tasks, including terminated ones, sorted by service, slot and age."""
    services = {
        *selection.services,
        *(row.id for row in selection.rows(view) if isinstance(row, Service)),
    }
    # A provisional task serves requests, so its logs are part of the service's.
    by_id = {
        task.id: task
        for service_id in services
        for task in view.tasks_of_service(service_id, include_extra=True)
        if task.role is not TaskRole.TRIAL
    }
    for task_id in selection.tasks:
        task = view.get(Task, task_id)
        if task is not None:
            by_id[task_id] = task
    return sorted(
        by_id.values(), key=lambda task: (task.service_name, task.slot, task.created_at_ns, task.id)
    )


def replaced_task_ids(tasks: Iterable[Task]) -> frozenset[TaskId]:
    """Return the IDs of terminated tasks that have been superseded.

    A slot's last started task is excluded if the slot is still desired (its replacement may be
    pending) or if the service has no live tasks.
    """
    last_started: dict[tuple[ServiceId, str], Task] = {}
    desired_slots: set[tuple[ServiceId, str]] = set()
    live_services: set[ServiceId] = set()
    tasks = sorted(tasks, key=lambda task: (task.created_at_ns, task.id))
    for task in tasks:
        slot = task.service_id, task.slot_name
        if order(task.status.state) >= order(TaskState.STARTING):
            last_started[slot] = task
        if task.is_wanted:
            desired_slots.add(slot)
        if not task.is_terminal:
            live_services.add(task.service_id)
    retained = {
        task.id
        for slot, task in last_started.items()
        if slot in desired_slots or task.service_id not in live_services
    }
    return frozenset(task.id for task in tasks if task.is_terminal and task.id not in retained)


def is_finished(view: View, selection: Selection) -> bool:
    """Return whether all selected objects have been removed or have terminated."""
    tasks = (view.get(Task, task_id) for task_id in selection.tasks)
    return not selection.rows(view) and all(task is None or task.is_terminal for task in tasks)


class LogAvailability(enum.Enum):
    """Whether a task's logs can be retrieved."""

    NOTHING = "nothing"  # The task never produced logs and never will.
    NOT_YET = "not yet"
    AT_NODE = "at its node"
    NODE_DOWN = "its node is down"
    NODE_GONE = "its node was removed"


def log_availability(view: View, task: Task) -> LogAvailability:
    """Return whether a task's logs can be retrieved, and if not, why."""
    state = task.status.state
    if state is TaskState.REJECTED:
        return LogAvailability.NOTHING
    if task.node_id is None or order(state) < order(TaskState.READY):
        return LogAvailability.NOTHING if task.is_terminal else LogAvailability.NOT_YET
    node = view.get(Node, task.node_id)
    if node is None:
        return LogAvailability.NODE_GONE
    return LogAvailability.NODE_DOWN if node.state is NodeState.DOWN else LogAvailability.AT_NODE
