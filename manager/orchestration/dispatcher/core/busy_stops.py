"""Records the tasks that were stopped while they had busy connections."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.busy_stops import BusyStops
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import TaskState
from skep.manager.database.store.core.transaction import Transaction

# More than a task can have. It keeps a worker from overflowing the total.
CONNECTIONS_LIMIT = 1_000_000
NAMES_LIMIT = 3


def record_busy_stop(tx: Transaction, task: Task) -> None:
    """Add a task to its service's record, if the managers stopped it and it was still busy.

    A final status is accepted only once, so no task is counted twice.
    """
    count = min(task.status.busy_connections, CONNECTIONS_LIMIT)
    if count <= 0 or task.status.state is not TaskState.SHUTDOWN or task.is_wanted:
        return
    service = tx.get(Service, task.service_id)
    if service is None or service.is_removing:
        return
    before = service.busy_stops or BusyStops()
    record = BusyStops(
        tasks=before.tasks + 1,
        connections=before.connections + count,
        latest_tasks=(*before.latest_tasks, task.name)[-NAMES_LIMIT:],
    )
    tx.update(replace(service, busy_stops=record))
