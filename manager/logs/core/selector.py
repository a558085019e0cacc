"""The tasks that a request for logs names, and whether their output can be had."""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import dataclass

from skep.domain.base import ServiceId, StackId, TaskId
from skep.domain.messages.logs import LogsRequest
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState, order
from skep.errors import Rejected
from skep.manager.resources.core.find import find
from skep.manager.store.core.tables import View

# A command line has room for some thousands.
REFS_LIMIT = 100
# Lines are counted backwards by the worker before the first is sent.
TAIL_LIMIT = 1_000_000


@dataclass(frozen=True, slots=True)
class Selection:
    """The services and tasks of a request, by id: while it is followed, a name may get another
    meaning."""

    services: tuple[ServiceId, ...]
    tasks: tuple[TaskId, ...]
    stacks: tuple[StackId, ...] = ()

    def rows(self, view: View) -> list[Stack | Service]:
        """The selected stacks and services that exist now, including the stacks' services."""
        stacks = (view.get(Stack, stack_id) for stack_id in self.stacks)
        services = [view.get(Service, service_id) for service_id in self.services]
        if self.stacks:
            services += [each for each in view.all(Service) if each.stack_id in self.stacks]
        return [row for row in (*stacks, *services) if row is not None]


def select(view: View, request: LogsRequest) -> Selection:
    """The tasks that the request names. Raises CallError NOT_FOUND, Rejected."""
    named = len(request.services) + len(request.tasks) + len(request.stacks)
    if not named:
        raise Rejected("services: name a service, a task or a stack", field="services")
    if named > REFS_LIMIT:
        text = f"services: at most {REFS_LIMIT} services, tasks and stacks"
        raise Rejected(text, field="services")
    if request.tail is not None and not 0 <= request.tail <= TAIL_LIMIT:
        raise Rejected(f"tail: at most {TAIL_LIMIT} lines, and no less than 0", field="tail")
    return Selection(
        tuple(find(view, Service, ref).id for ref in request.services),
        tuple(find(view, Task, ref).id for ref in request.tasks),
        tuple(find(view, Stack, ref).id for ref in request.stacks),
    )


def tasks_of(view: View, of: Selection) -> list[Task]:
    """The selected tasks that exist now, ended ones too, by service, slot and age."""
    services = {*of.services, *(row.id for row in of.rows(view) if isinstance(row, Service))}
    found = {task.id: task for each in services for task in view.tasks_of_service(each)}
    for task_id in of.tasks:
        task = view.get(Task, task_id)
        if task is not None:
            found[task_id] = task
    return sorted(
        found.values(), key=lambda task: (task.service_name, task.slot, task.created_ns, task.id)
    )


def replaced(tasks: Iterable[Task]) -> frozenset[TaskId]:
    """The ended tasks of services that don't belong to what is there now. In a slot that is still
    wanted, that is the last task that had started, since its successor may wait; and so in all
    slots where nothing of the service runs."""
    last: dict[tuple[ServiceId, str], Task] = {}
    kept: set[tuple[ServiceId, str]] = set()
    alive: set[ServiceId] = set()
    tasks = sorted(tasks, key=lambda task: (task.created_ns, task.id))
    for task in tasks:
        place = task.service_id, task.slot_name
        if order(task.status.state) >= order(TaskState.STARTING):
            last[place] = task
        if task.is_wanted:
            kept.add(place)
        if not task.is_terminal:
            alive.add(task.service_id)
    shown = {
        task.id for place, task in last.items() if place in kept or task.service_id not in alive
    }
    return frozenset(task.id for task in tasks if task.is_terminal and task.id not in shown)


def is_over(view: View, of: Selection) -> bool:
    """Whether nothing that was meant exists any more, or will write anything."""
    tasks = (view.get(Task, task_id) for task_id in of.tasks)
    return not of.rows(view) and all(task is None or task.is_terminal for task in tasks)


class Standing(enum.Enum):
    """Whether a task's output can be had."""

    NOTHING = "nothing"  # it never wrote anything, and won't
    NOT_YET = "not yet"
    AT_NODE = "at its node"
    NODE_DOWN = "its node is down"
    NODE_GONE = "its node was removed"


def standing(view: View, task: Task) -> Standing:
    """Where a task's output is."""
    state = task.status.state
    if state is TaskState.REJECTED:
        return Standing.NOTHING
    if task.node_id is None or order(state) < order(TaskState.READY):
        return Standing.NOTHING if task.is_terminal else Standing.NOT_YET
    node = view.get(Node, task.node_id)
    if node is None:
        return Standing.NODE_GONE
    return Standing.NODE_DOWN if node.state is NodeState.DOWN else Standing.AT_NODE
