"""Selects terminated tasks for deletion.

A task's row is deleted only when the task can no longer be running.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from skep.domain.base import NodeId
from skep.domain.crashes import LOOP_CRASHES, is_crash
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import AddressLease, Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState, TaskState
from skep.manager.database.store.core.tables import View


def reapable_tasks(
    service: Service | None,
    tasks: Iterable[Task],
    nodes: Mapping[NodeId, Node],
    history_limit: int,
    is_exclusive: Callable[[Task], bool] = lambda _: False,
) -> list[Task]:
    """Return the tasks of one service that can be deleted now.

    Each slot retains its latest `history_limit` terminated tasks, or as many as its restart policy
    needs to count attempts. A removed service retains none. Slots of active job runs have separate
    histories, and retain all completed tasks. Exclusive tasks are retained until they are known to
    have terminated.

    `nodes` must include the nodes of all tasks that are no longer desired.
    """
    job = service.job if service is not None and not service.is_removing else None
    active = {run.number for run in job.active} if job is not None else set()
    if service is not None:
        attempts = service.spec.task.restart.max_attempts
        # Always keep the latest task, which shows that its slot has stopped restarting.
        history_limit = max(history_limit, attempts + 1 if attempts else 1)
    reapable: list[Task] = []
    slots: dict[tuple[int, int], list[Task]] = {}
    serving_since_ns: dict[tuple[int, int], int] = {}
    # The scheduler needs a slot's last assigned task to exempt replacements from system memory.
    last_assigned: dict[int, Task] = {}
    reserves_memory = service is not None and bool(service.spec.task.reservations.memory_bytes)
    for task in tasks:
        slot = (task.run if task.run in active else 0, task.slot)
        if reserves_memory and task.node_id and task.desired_state is not DesiredState.REMOVE:
            last_assigned[task.slot] = max(task, last_assigned.get(task.slot, task), key=_age_order)
        if task.is_wanted and task.status.state is TaskState.RUNNING:
            oldest_ns = serving_since_ns.get(slot, task.created_at_ns)
            serving_since_ns[slot] = min(task.created_at_ns, oldest_ns)
        if task.is_wanted:
            continue
        is_finished = task.is_terminal or (
            _is_unreachable(task, nodes) and not (task.node_id and is_exclusive(task))
        )
        if not is_finished:
            continue
        is_counted = (
            task.status.state is TaskState.COMPLETE or task.desired_state is DesiredState.REMOVE
        )
        if task.run in active and task.is_terminal and is_counted:
            continue
        if service is None or task.desired_state is DesiredState.REMOVE:
            reapable.append(task)
        elif task.is_terminal:
            slots.setdefault(slot, []).append(task)
    for slot, history in slots.items():
        history.sort(key=_age_order)
        excess = _excess_history(history, serving_since_ns.get(slot), history_limit)
        reapable += (task for task in excess if task is not last_assigned.get(task.slot))
    return reapable


def _age_order(task: Task) -> tuple[int, int, str]:
    return task.created_at_ns, task.version, task.id


def watched_crashes(view: View, service: Service) -> set[str]:
    """Return the IDs of the terminated tasks that the watch after a release still needs.

    These are the latest crashes, and one successful exit, which reveals a one-shot service.
    """
    stack = view.get(Stack, service.stack_id or "")
    watch = None if stack is None else stack.active_watch
    if watch is None or service.is_removing or service.name not in watch.services:
        return set()
    slots: dict[int, list[Task]] = {}
    completed: set[str] = set()
    for task in sorted(view.tasks_of_service(service.id), key=lambda task: task.created_at_ns):
        if task.status.state is TaskState.COMPLETE:
            completed = {task.id}
        if task.revision == service.task_revision and is_crash(service.spec, task):
            slots.setdefault(task.slot, []).append(task)
    return completed | {task.id for chain in slots.values() for task in chain[-LOOP_CRASHES:]}


def find_last_healthy(view: View, service: Service) -> set[str]:
    """Return a set with the ID of the last healthy task, if the service's stack is updating.

    That task must be retained, because the service's recovery deadline counts from its exit.
    """
    stack = view.get(Stack, service.stack_id or "")
    if stack is None or stack.update is None or not stack.update.state.is_active:
        return set()
    healthy = (
        task
        for task in view.tasks_of_service(service.id)
        if task.healthy_at_ns is not None and task.desired_state is not DesiredState.REMOVE
    )
    last = max(healthy, key=lambda task: task.finished_at_ns or 0, default=None)
    return set() if last is None or service.is_removing else {last.id}


def find_awaited(view: View, service: Service) -> set[str]:
    """Return the IDs of the removed tasks that were still stopping when their slot was refilled.

    They are retained during an update, because the slot's healthy deadline counts from their exit.
    """
    is_updating = service.update is not None and service.update.state.is_active
    tasks = view.tasks_of_service(service.id) if is_updating else ()
    filled_at_ns = {task.slot: task.created_at_ns for task in tasks if task.is_wanted}
    return {
        task.id
        for task in tasks
        if task.desired_state is DesiredState.REMOVE
        if task.created_at_ns < filled_at_ns.get(task.slot, 0) <= (task.finished_at_ns or 0)
    }


def is_needed_by_group(view: View, task: Task) -> bool:
    """Return whether the row of a finished task is needed for a binding.

    An owner is retained while its dependents may run. A dependent's last task in an instance is
    retained while its owners run, because it shows that the dependent is not restarted there.
    """
    for dependent in view.tasks_bound_to(task.id):
        node = view.get(Node, dependent.node_id or "")
        if not dependent.is_terminal and node is not None and node.state is not NodeState.DOWN:
            return True
    if not task.owner_task_ids or task.desired_state is DesiredState.REMOVE:
        return False
    owners = (view.get(Task, task_id) for task_id in task.owner_task_ids)
    if not all(owner is not None and owner.is_wanted for owner in owners):
        return False
    bound = view.tasks_bound_to(task.owner_task_ids[0])
    peers = (
        other
        for other in bound
        if (other.service_id, other.owner_task_ids) == (task.service_id, task.owner_task_ids)
    )
    return max(peers, key=_age_order).id == task.id


def _excess_history(history: list[Task], since_ns: int | None, limit: int) -> list[Task]:
    """Return a slot's terminated tasks that exceed the limit, oldest first.

    The first task created after a running task is retained, because it shows when the replacement
    of that task started. So is the latest task with the slot's addresses, which reserves them.
    """
    first = next((task for task in history if since_ns and task.created_at_ns > since_ns), None)
    holder = next((t for t in reversed(history) if t.address_lease is AddressLease.SLOT), None)
    excess = history[: max(len(history) - limit, 0)]
    return [task for task in excess if task is not first and task is not holder]


def _is_unreachable(task: Task, nodes: Mapping[NodeId, Node]) -> bool:
    """Return whether a task's node is lost.

    If the node recovers, it finds that the task is no longer assigned to it and stops the task.
    """
    if task.node_id is None:
        return task.status.state is not TaskState.RUNNING
    node = nodes.get(task.node_id)
    return node is None or node.state is NodeState.DOWN
