"""Rejects requests that would stop a task whose copy of a volume has diverged.

The orchestrator never stops such a task, so the request would otherwise appear to hang.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Object, Service, Task
from skep.domain.rows.stacks import Stack
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.scheduler.core.members import list_bound
from skep.manager.orchestration.services.revisions import needs_new_tasks
from skep.manager.orchestration.volumes.copies import why_must_keep


def check_restarts(tx: Transaction) -> None:
    """Raise CallError if the writes of a transaction would stop a task that must keep running."""
    for old, new in tx.rows():
        for task in _list_stopped(tx, old, new):
            for member in (task, *list_bound(tx, task)):
                if reason := why_must_keep(tx, member):
                    raise failed_precondition(reason)


def _list_stopped(view: View, old: Object | None, new: Object | None) -> Iterable[Task]:
    """Return the tasks that a change to a row stops, now or in its later steps."""
    match old, new:
        case Task() as before, Task() as after if not after.is_wanted:
            return (before,)
        case None, Task() as created:
            tasks = view.tasks_of_service(created.service_id)
            return (task for task in tasks if task.slot == created.slot and not created.run)
        case Service() as previous, Service() as service:
            return _list_service_tasks(view, previous, service)
        case Stack() as earlier, Stack() as stack:
            services = (view.named(Service, name) for name in _list_changed(earlier, stack))
            return (task for row in services if row for task in view.tasks_of_service(row.id))
        case Node() as was, Node(availability=Availability.DRAIN) as node:
            return () if was.availability is Availability.DRAIN else view.tasks_of_node(node.id)
    return ()


def _list_service_tasks(view: View, old: Service, new: Service) -> Iterable[Task]:
    if (
        new.is_stopped > old.is_stopped
        or new.is_removing > old.is_removing
        or new.spec.replicas < old.spec.replicas
    ):
        return view.tasks_of_service(new.id)
    if new.task_revision == old.task_revision:
        return ()
    return (task for task in view.tasks_of_service(new.id) if task.revision != new.task_revision)


def _list_changed(old: Stack, new: Stack) -> Iterator[str]:
    """Yield the services whose tasks a stack's new update or its removal is going to stop."""
    before, update = {spec.name: spec for spec in old.spec.services}, new.update
    if new.is_removing > old.is_removing:
        yield from before
    is_new = update and (old.update is None or old.update.started_at_ns != update.started_at_ns)
    if update is None or not is_new or update.state.is_rollback:
        return
    yield from update.removed
    after = {spec.name: spec for spec in new.spec.services}
    for change in update.services:
        previous, spec = before.get(change.name), after.get(change.name)
        is_changed = (
            previous
            and spec
            and (needs_new_tasks(previous, spec) or spec.replicas < previous.replicas)
        )
        if change.is_waiting and (change.is_restarted or is_changed):
            yield change.name
