"""What nodes learn about services that scale to zero, and what they may report about them."""

from __future__ import annotations

from collections.abc import Callable

from skep.domain.base import NodeId, ServiceId, replace
from skep.domain.messages.endpoints import ServiceEndpoints
from skep.domain.messages.sleep import ActivityReport, ServiceActivity, SleepSettings
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.sleep import SleepStatus, SleepStep
from skep.domain.sleep import wakes_on_connection
from skep.manager.database.store.core.tables import View


def with_sleep(projected: ServiceEndpoints, service: Service) -> ServiceEndpoints:
    """Add a service's sleep settings, and withdraw its endpoints if it is falling asleep."""
    if service.is_removing or (settings := project_sleep(service)) is None:
        return projected
    if not (is_diverted(service) or service.is_sleeping):
        return replace(projected, sleep=settings)
    withdrawn = tuple(replace(task, name_rank=1) for task in projected.endpoints)
    return replace(
        projected,
        sleep=settings,
        endpoints=(),
        inactive_endpoints=projected.inactive_endpoints + withdrawn,
    )


def project_sleep(service: Service) -> SleepSettings | None:
    """Return a service's settings, or None if nodes must not hold its connections."""
    policy = service.spec.autoscale
    if policy is None or service.is_stopped or not wakes_on_connection(service.spec):
        return None
    status = service.sleep or SleepStatus()
    return SleepSettings(
        idle_timeout_ns=policy.idle_timeout_ns,
        wake_timeout_ns=policy.wake_timeout_ns,
        confirmation=status.attempt if status.step is SleepStep.CONFIRMING else 0,
    )


def is_diverted(service: Service) -> bool:
    """Return whether a service is falling asleep, so that its tasks get no new connections."""
    is_attempting = service.sleep is not None and service.sleep.step is not SleepStep.NONE
    return is_attempting and project_sleep(service) is not None


def sanitize_activity(
    view: View, node_id: NodeId, report: ActivityReport, is_visible: Callable[[ServiceId], bool]
) -> tuple[ServiceActivity, ...]:
    """Return the entries that a node is authorized to report.

    A node may wake only the services that it can connect to, and may speak only for its own tasks.
    """

    def is_own(task: Task | None, service_id: ServiceId) -> bool:
        return task is not None and (task.node_id, task.service_id) == (node_id, service_id)

    entries = []
    for service_id, entry in {entry.service_id: entry for entry in report.services}.items():
        service = view.get(Service, service_id)
        if service is not None and service.spec.can_sleep and is_visible(service_id):
            by_id = {task.task_id: task for task in entry.tasks}
            tasks = tuple(by_id[key] for key in by_id if is_own(view.get(Task, key), service_id))
            port = entry.refused_port if 0 < entry.refused_port < 65536 else 0
            entries.append(replace(entry, tasks=tasks, refused_port=port))
    return tuple(entries)
