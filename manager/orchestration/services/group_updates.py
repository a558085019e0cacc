"""Determines how a service's dependents affect an update of the service that is about to start."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import TaskState
from skep.domain.updates import Obstacle, find_overlap_obstacle, has_state
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.groups import group_of


def find_dependent_obstacle(view: View, service: Service) -> Obstacle | None:
    """Return why a dependent, direct or not, should not run in two instances of a slot at once."""
    group = group_of(view, service)
    if group is None:
        return None
    for name in (names := list(group.dependents_of(service.name))):
        names += group.dependents_of(name)
        row = view.named(Service, name)
        if row is None or row.is_stopped:
            continue
        tasks = tuple(view.tasks_of_service(row.id))
        is_declared = row.spec.update.order is not None
        if not is_declared and (
            has_state(row.spec, tasks) or find_overlap_obstacle(row.spec, tasks)
        ):
            return Obstacle(f"the dependent {name}, which must not run twice")
    return None


def list_failing_dependents(view: View, tasks: Iterable[Task]) -> tuple[str, ...]:
    """Return the dependents that have tasks next to the healthy `tasks`, but no available one."""
    healthy = (task for task in tasks if task.is_wanted and task.status.may_be_available)
    bound = [dependent for task in healthy for dependent in view.tasks_bound_to(task.id)]
    working = (t for t in bound if t.may_be_available or t.status.state is TaskState.COMPLETE)
    return tuple(sorted({t.service_name for t in bound} - {t.service_name for t in working}))
