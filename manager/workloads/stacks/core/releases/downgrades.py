"""Determines which services a rollback would downgrade, for plans and for confirmations."""

from __future__ import annotations

from collections.abc import Collection

from skep.domain.base import replace
from skep.domain.messages.planning import PlannedService
from skep.domain.releases import is_file_edit, is_same_version, step_jobs
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.storage import has_writable_storage
from skep.errors import CallError, Code
from skep.explain.stacks import downgrade_warning
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.orchestrator.core.downgrades import (
    allows_downgrade,
    last_started,
)
from skep.manager.workloads.mounts.core.storage_history import StorageHistory
from skep.manager.workloads.resources.core.stack_revisions import revisions_of


def with_rollback_notes(view: View, old: Stack | None, planned: PlannedService) -> PlannedService:
    """Annotate a planned service with how a rollback would treat it.

    Args:
        view: The cluster state after the planned deploy.
        old: The stack before the deploy. None for a first deploy, which is never rolled back.
        planned: The service's entry in the plan.
    """
    service = view.named(Service, planned.name)
    stack = None if old is None else view.get(Stack, old.id)
    if service is None or old is None or stack is None:
        return planned
    steps = {job.name for spec in stack.spec.services for job in step_jobs(spec)}
    tasks = tuple(view.tasks_of_service(service.id))
    partial = None if old.update is None else old.update.partial
    return replace(
        planned,
        is_retained_on_failure=stack.fallback_revision is not None
        and planned.name not in steps
        and (planned.old is None or not is_same_version(planned.old, service.spec))
        and has_writable_storage(service.spec, tasks)
        and not (planned.old and is_file_edit(planned.old, service.spec, tasks))
        and not allows_downgrade(service.spec),
        was_retained=partial is not None and planned.name in partial.services,
    )


def downgraded_services(
    view: View, stack: Stack | None, spec: StackSpec, written: Collection[str] | None = None
) -> tuple[str, ...]:
    """Return the services whose data a manual rollback to `spec` would downgrade.

    `written` names the services that the rollback applies, and defaults to all.
    """
    if stack is None:
        return ()
    history = [row.spec for row in revisions_of(view, stack)]
    later = StorageHistory(view, history[: history.index(spec)] if spec in history else history)
    return tuple(
        target.name
        for target in spec.services
        if written is None or target.name in written
        # A rollback does not run jobs, but scheduled jobs will still run later.
        if (not target.mode.is_job or target.schedule is not None)
        and _is_downgrade(view, target, later)
    )


def reject_downgrades(
    view: View, stack: Stack | None, spec: StackSpec, written: Collection[str] | None
) -> None:
    """Raise CallError if a manual rollback to `spec` would downgrade any service's data."""
    if names := downgraded_services(view, stack, spec, written):
        message = f"{downgrade_warning(names)}; use force to roll back anyway"
        raise CallError(Code.FAILED_PRECONDITION, message, {"downgrades": ",".join(names)})


def _is_downgrade(view: View, target: ServiceSpec, later: StorageHistory) -> bool:
    """Return whether `target` would run on data that another version has written.

    `later` holds the stack specs that the rollback undoes.
    """
    service = view.named(Service, target.name)
    if service is None or service.is_removing:
        # It was removed or renamed, so only the stack's history shows what has used its storage.
        return later.has_other_writer(target)
    started = last_started(view, service)
    if started is None or any(is_same_version(s, target) for s in (service.spec, started.spec)):
        return False
    if is_file_edit(target, started.spec, view.tasks_of_service(service.id)):
        return False
    # The service may have dropped its storage since then.
    return is_same_version(started.spec, service.spec) or any(
        has_writable_storage(spec, view.tasks_of_service(service.id))
        for spec in (service.spec, target)
    )
