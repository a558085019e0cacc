"""Selects the tasks for a log request and determines whether their logs are available."""

from __future__ import annotations

import enum
import re
from collections.abc import Iterable
from dataclasses import dataclass

from skep.domain.base import ID_SHOWN, NodeId, ServiceId, StackId, TaskId
from skep.domain.logs import LogScope
from skep.domain.messages.logs import ReadLogsRequest
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task, TaskRole
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState, order
from skep.domain.rows.users import User
from skep.errors import CallError, Code, Rejected
from skep.manager.api.logs.core.scopes import (
    Expectation,
    expect_service,
    expect_task,
    scope_of,
    select_revision,
)
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.resources.core.find import find
from skep.runtime.env import ID_LENGTH

# Without a limit, a single command could request thousands.
REFS_LIMIT = 100
# The worker must count lines backward before it can send the first one.
TAIL_LIMIT = 1_000_000
# Each is looked for among all stacks and services, whose IDs are sent to the nodes.
REMOVED_TASKS_LIMIT = 5
_TASK_ID = re.compile(f"[0-9a-z]{{{ID_SHOWN},{ID_LENGTH}}}")


@dataclass(frozen=True, slots=True)
class Selection:
    """The services, tasks and stacks of a request.

    They are stored by ID, because a name can be reused while logs are being followed.
    """

    services: tuple[ServiceId, ...]
    tasks: tuple[TaskId, ...]
    stacks: tuple[StackId, ...] = ()
    scopes: tuple[LogScope, ...] = ()
    """The retained logs of the selection."""
    expectations: tuple[Expectation, ...] = ()

    def rows(self, view: View) -> list[Stack | Service]:
        """Return the selected stacks and services that still exist, and the stacks' services."""
        stacks = (view.get(Stack, stack_id) for stack_id in self.stacks)
        services = [view.get(Service, service_id) for service_id in self.services]
        if self.stacks:
            services += [
                service for service in view.all(Service) if service.stack_id in self.stacks
            ]
        return [row for row in (*stacks, *services) if row is not None]

    def has_version(self, task: Task) -> bool:
        """Return whether a task of a selected service has the requested revision, if any."""
        return any(
            scope.has_version(task.service_name, task.revision, task.revision)
            for scope in self.scopes
        )


def select(view: View, request: ReadLogsRequest, user: User | None = None) -> Selection:
    """Resolve the references in a log request.

    The caller authorizes the selected rows. What has no row is looked for only among the logs that
    `user`, a limited user, may read.

    Raises:
        Rejected: The request is invalid.
        CallError: A service, task or stack was not found.
    """
    _validate(request)
    services: list[Service] = []
    tasks: list[Task] = []
    expected: list[Expectation] = []
    for ref in request.services:
        try:
            services.append(find(view, Service, ref, any_prefix=True))
        except CallError as error:
            expectation = (
                expect_service(view, user, ref) if _may_be_removed(request, error) else None
            )
            if expectation is None:
                raise
            expected.append(expectation)
    for ref in request.tasks:
        try:
            tasks.append(find(view, Task, ref, any_prefix=True))
        except CallError as error:
            if not (_may_be_removed(request, error) and _TASK_ID.fullmatch(ref)):
                raise
            if sum(bool(entry.scope.task_prefixes) for entry in expected) >= REMOVED_TASKS_LIMIT:
                message = f"tasks: at most {REMOVED_TASKS_LIMIT} removed tasks are allowed"
                raise Rejected(f"{message}; select their service", field="tasks") from None
            expected.append(expect_task(view, user, ref))
    stacks = [find(view, Stack, ref, any_prefix=True) for ref in request.stacks]
    rows: list[Service | Stack] = [*services, *stacks]
    scopes = [*(scope_of(view, row) for row in rows), *(entry.scope for entry in expected)]
    if request.revision is not None:
        scopes, expected = select_revision(view, scopes[0], request.revision, expected)
    return Selection(
        tuple(service.id for service in services),
        tuple(task.id for task in tasks),
        tuple(stack.id for stack in stacks),
        tuple(scopes),
        tuple(expected),
    )


def includes_removed(request: ReadLogsRequest) -> bool:
    """Return whether a request covers tasks without a row, whose secrets are unknown."""
    return not (request.exclude_removed or request.hide_secrets)


def _may_be_removed(request: ReadLogsRequest, error: CallError) -> bool:
    return error.code is Code.NOT_FOUND and includes_removed(request)


def _validate(request: ReadLogsRequest) -> None:
    ref_count = len(request.services) + len(request.tasks) + len(request.stacks)
    if not ref_count:
        raise Rejected("services: specify at least one service, task or stack", field="services")
    if ref_count > REFS_LIMIT:
        message = f"services: at most {REFS_LIMIT} services, tasks and stacks are allowed"
        raise Rejected(message, field="services")
    if request.tail is not None and not 0 <= request.tail <= TAIL_LIMIT:
        raise Rejected(f"tail: must be between 0 and {TAIL_LIMIT}", field="tail")
    if request.revision is not None and (ref_count > 1 or request.tasks):
        raise Rejected("revision: requires exactly one service or stack", field="revision")
    if request.until_ns is not None and request.follow:
        raise Rejected("until_ns: cannot be combined with follow", field="until_ns")
    if request.until_ns is not None and request.until_ns < (request.since_ns or 0):
        raise Rejected("until_ns: the time range ends before it starts", field="until_ns")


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
        if task.role is not TaskRole.TRIAL and selection.has_version(task)
    }
    for task_id in selection.tasks:
        task = view.get(Task, task_id)
        if task is not None:
            by_id[task_id] = task
    return sorted(
        by_id.values(), key=lambda task: (task.service_name, task.slot, task.created_at_ns, task.id)
    )


def skipped_task_ids(
    request: ReadLogsRequest, selection: Selection, tasks: list[Task]
) -> frozenset[TaskId]:
    """Return the tasks that `tail` leaves out, as they were not current at the end of the range."""
    if request.tail is None or request.include_replaced:
        return frozenset()
    until_ns = request.until_ns
    later = {task.id for task in tasks if until_ns is not None and task.created_at_ns > until_ns}
    replaced = _replaced_task_ids(task for task in tasks if task.id not in later)
    return (replaced | later) - set(selection.tasks)


def _replaced_task_ids(tasks: Iterable[Task]) -> frozenset[TaskId]:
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
    return node_availability(view, task.node_id)


def node_availability(view: View, node_id: NodeId) -> LogAvailability:
    """Return whether the logs on a node can be retrieved, and if not, why."""
    node = view.get(Node, node_id)
    if node is None:
        return LogAvailability.NODE_GONE
    return LogAvailability.NODE_DOWN if node.state is NodeState.DOWN else LogAvailability.AT_NODE
