"""Finds the commands that may have migrated data during a release.

Skep cannot know what a command does. A needless pause is harmless compared with running an old
version on migrated data, so everything that is commonly used for migrations counts.
"""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import StackUpdate
from skep.domain.spec.hooks import per_replica
from skep.domain.spec.service import RestartCondition
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.oneoffs import is_queue_watcher, runs_of


def find_migrations(view: View, stack: Stack, release: StackUpdate) -> tuple[str, ...]:
    """Return the jobs, one-shot services, hooks and one-off runs since a release started."""
    changed = {change.name: change.since_ns for change in release.services}
    # A release inherits the changes of an unfinished earlier release.
    since_ns = min((release.started_at_ns, *filter(None, changed.values())))

    def find(service: Service) -> Iterator[str]:
        is_changed = service.name in changed
        if _has_run(view, service, since_ns, is_changed=is_changed):
            yield service.name
        if is_changed and per_replica(service.spec.task.run.pre_start):
            yield f"the pre_start hook of {service.name}"
        runs = (run for run in runs_of(view, service) if not is_queue_watcher(run))
        if any(run.created_at_ns >= since_ns for run in runs):
            yield describe_run(service)

    services = (view.named(Service, spec.name) for spec in stack.spec.services)
    return tuple(name for service in services if service for name in find(service))


def describe_run(service: Service) -> str:
    """Return the entry in `ReleaseWatch.migrations` for the one-off runs of a service."""
    return f"'skep run {service.name}'"


def _has_run(view: View, service: Service, since_ns: int, *, is_changed: bool) -> bool:
    """Return whether a service is a one-shot service or a job, and has run outside a schedule."""
    spec = service.spec
    if service.job is not None:
        return any(
            run.planned_at_ns is None and run.started_at_ns >= since_ns for run in service.job.runs
        )
    is_restarted = spec.task.restart.condition is RestartCondition.ANY
    if is_restarted and not spec.may_complete:
        return False
    tasks = view.tasks_of_service(service.id)
    completed = [task for task in tasks if task.status.state is TaskState.COMPLETE]
    if is_changed:
        # It may still be running, or have taken too long to count as done.
        return bool(completed or service.done_revision)
    return any(
        task.created_at_ns >= since_ns and (task.is_done or not is_restarted) for task in completed
    )
