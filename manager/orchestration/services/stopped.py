"""The order in which the services of a stack stop, start and restart on request.

A request marks all of its services as queued in one transaction. The orchestrator takes each one
off the queue when it is that service's turn: a service stops after its dependents, and starts or
restarts after its dependencies. After a boot, tasks start in the same order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from skep.domain.base import replace
from skep.domain.rows.holds import ServiceHold
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.stopping import StopTimeout
from skep.errors import CallError, Code
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.group_rules import group_of


def as_started(service: Service, now_ns: int) -> Service:
    """Return the service queued to start if it is stopped, or else the same object."""
    if not service.is_stopped:
        return service
    if service.queued_at_ns is not None:
        service = replace(service, stop_timeout=None)  # Its tasks keep running.
    return replace(
        service, is_stopped=False, started_at_ns=now_ns, queued_at_ns=_queue_time(service, now_ns)
    )


def as_stopped(service: Service, now_ns: int) -> Service:
    """Return the service queued to stop."""
    return replace(service, is_stopped=True, queued_at_ns=_queue_time(service, now_ns))


def with_stop_timeout(service: Service, grace_ns: int | None, now_ns: int) -> Service:
    """Return the service with a grace period for its current tasks, which are about to stop.

    Raises:
        CallError: The grace period is negative, or longer than managers wait for a fenced task.
    """
    if grace_ns is None:
        return service
    if grace_ns < 0:
        raise CallError(Code.INVALID_ARGUMENT, "stop_grace_ns: must not be negative")
    task = service.spec.task
    if task.stop_after_disconnect_ns is not None and grace_ns > task.run.stop_grace_ns:
        raise failed_precondition(
            f"the timeout exceeds the stop_grace_period of {service.name!r}, which must never run "
            "twice, and is replaced after that period if its node is lost; use a shorter timeout, "
            "or increase stop_grace_period"
        )
    return replace(service, stop_timeout=StopTimeout(grace_ns=grace_ns, requested_at_ns=now_ns))


def limit_replaced(tx: Transaction, old: Service, grace_ns: int | None) -> None:
    """Apply `with_stop_timeout` to a service if the change since `old` replaces its tasks."""
    new = tx.get(Service, old.id)
    if grace_ns is not None and new is not None and new.task_revision != old.task_revision:
        tx.update(with_stop_timeout(new, grace_ns, tx.now_ns))


def find_exit_state(view: View, service: Service) -> TaskState | None:
    """Return the state of a service's last task, or None if it is a job or should have tasks."""
    tasks = tuple(view.tasks_of_service(service.id))
    if service.spec.mode.is_job or not tasks or any(task.is_wanted for task in tasks):
        return None
    if service.spec.mode.is_counted and not service.spec.replicas:
        return None
    return max(tasks, key=lambda task: task.created_at_ns).status.state


def start_owners(tx: Transaction, service: Service) -> None:
    """Start the stopped owners of a service that is not stopped, since it cannot run otherwise."""
    group = None if service.is_stopped else group_of(tx, service)
    for name in () if group is None else group.find_owners(service.name):
        if (owner := tx.named(Service, name)) is not None and owner.is_stopped:
            tx.update(as_started(owner, tx.now_ns))


def _queue_time(service: Service, now_ns: int) -> int | None:
    return None if service.spec.mode.is_job else now_ns


def find_blocker(view: View, service: Service, hold: ServiceHold | None = None) -> str:
    """Return the name of a service that a queued service must wait for, or "" if there is none.

    With `hold`, the service is stopping or starting because of that hold.
    """
    is_stop = service.is_stopped if hold is None else not hold.is_released
    stack = view.get(Stack, service.stack_id or "")
    edges: dict[str, list[tuple[str, Condition]]] = {}
    for item in () if stack is None else stack.spec.dependencies:
        source, target = (item.on, item.service) if is_stop else (item.service, item.on)
        edges.setdefault(source, []).append((target, item.condition))
    pending = edges.pop(service.name, [])
    while pending:
        name, condition = pending.pop()
        other = view.named(Service, name)
        if other is None or other.stack_id != service.stack_id:
            continue
        if _is_stopping(view, other) if is_stop else _is_starting(view, other, condition):
            return name
        # The dependency may be indirect, for example through a migration.
        pending += edges.pop(name, [])
    return ""


def find_unmet_dependency(view: View, service: Service, is_current: Callable[[Task], bool]) -> str:
    """Return a required dependency that should be running but does not meet its condition, or "".

    Only the tasks for which `is_current` holds can meet a condition. A dependency that is not meant
    to run, such as a job or a stopped service, stands for its own dependencies. Owners are left to
    the nodes, which start a dependent after them.
    """
    stack, group = view.get(Stack, service.stack_id or ""), group_of(view, service)
    owners = () if group is None else group.find_owners(service.name)
    edges: dict[str, list[Dependency]] = {}
    for item in () if stack is None else stack.spec.dependencies:
        if item.is_required and item.on not in owners:
            edges.setdefault(item.service, []).append(item)
    pending = edges.pop(service.name, [])
    while pending:
        item = pending.pop()
        other = view.named(Service, item.on)
        if other is None or other.stack_id != service.stack_id:
            continue
        tasks = [task for task in view.tasks_of_service(other.id) if task.is_wanted]
        if not tasks or other.is_stopped or other.spec.mode.is_job:
            pending += edges.pop(item.on, [])
        elif not _meets(filter(is_current, tasks), item.condition):
            return item.on
    return ""


def _meets(tasks: Iterable[Task], condition: Condition) -> bool:
    """Return whether one of a service's desired tasks meets a condition."""
    started = (TaskState.STARTING, TaskState.RUNNING) if condition is Condition.STARTED else ()
    return any(task.status.is_available or task.status.state in started for task in tasks)


def _is_stopping(view: View, service: Service) -> bool:
    tasks = view.tasks_of_service(service.id)
    holds = [hold for hold in service.holds if not (hold.is_released or service.spec.mode.is_job)]
    holds = [hold for hold in holds if hold.node_id is None]
    return any(
        (service.is_stopped or any(hold.covers(task.slot) for hold in holds))
        and is_alive(view, task)
        for task in tasks
    )


def is_alive(view: View, task: Task) -> bool:
    """Return whether a task has yet to exit, on a node that is not lost."""
    node = view.get(Node, task.node_id or "")
    return not task.is_terminal and node is not None and node.state is not NodeState.DOWN


def _is_starting(view: View, service: Service, condition: Condition) -> bool:
    if service.is_stopped or service.spec.mode.is_job:
        return False
    if service.queued_at_ns is not None or (service.update and service.update.state.is_active):
        return True
    tasks = tuple(view.tasks_of_service(service.id))
    wanted = [task for task in tasks if task.is_wanted]
    if _meets(wanted, condition):
        return False
    # The replacements of stopped tasks may not have been created yet.
    latest = max(tasks, key=lambda task: task.created_at_ns, default=None)
    return bool(wanted) or (latest is not None and latest.status.state is TaskState.SHUTDOWN)
