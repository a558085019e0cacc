"""Computes the total resources reserved by the tasks on a node."""

from __future__ import annotations

from collections.abc import Callable

from skep.domain.base import NodeId, ServiceId
from skep.domain.rows.states import TaskState, order
from skep.domain.spec.service import Resources
from skep.manager.database.store.core.tables import Tables
from tests.support.networks import task_spec


def reserved(tables: Tables, node_id: NodeId, amount: Callable[[Resources], int | None]) -> int:
    """Return the sum of a node's reservations.

    A task that has not started may take over the reservation of the other tasks in its slot, which
    stop first. In that case only the larger reservation counts.
    """
    started: dict[tuple[ServiceId, tuple[int, int]], int] = {}
    waiting: dict[tuple[ServiceId, tuple[int, int]], int] = {}
    for task in tables.tasks_of_node(node_id):
        spec = task_spec(tables, task)
        if task.is_terminal or spec is None:
            continue
        slot, requested = (task.service_id, task.run_slot), amount(spec.reservations) or 0
        if order(task.status.state) >= order(TaskState.STARTING):
            started[slot] = started.get(slot, 0) + requested
        else:
            waiting[slot] = max(waiting.get(slot, 0), requested)
    return sum(max(started.get(key, 0), waiting.get(key, 0)) for key in started | waiting)
