"""Determines which services a rollback would downgrade, for plans and for confirmations."""

from __future__ import annotations

from collections.abc import Collection
from functools import cached_property

from skep.domain.base import replace
from skep.domain.messages.planning import PlannedService
from skep.domain.releases import is_file_edit, is_same_version, step_jobs
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.releases import ReleaseKind
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.storage import (
    find_storage_roots,
    has_writable_storage,
    writable_storage_of,
    write_same_storage,
)
from skep.errors import CallError, Code
from skep.explain.stacks import downgrade_warning
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.orchestrator.core.downgrades import (
    allows_downgrade,
    last_started,
)
from skep.manager.workloads.resources.core.stack_revisions import revisions_of

# Maximum number of mounts that one search may inspect, which takes about 0.1 s.
WORK_LIMIT = 20_000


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
    history = revisions_of(view, stack)
    number = next((row.number for row in history if row.spec == spec), 0)
    specs = [item for row in history if row.number > number for item in row.spec.services]
    for release in view.releases_of(stack.id):
        if release.kind is ReleaseKind.UPDATE and release.number > number:
            specs += (change.after for change in release.changes if change.after)
    later = _StorageHistory(view, specs)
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


def _is_downgrade(view: View, target: ServiceSpec, later: _StorageHistory) -> bool:
    """Return whether `target` would run on data that another version has written.

    `later` holds the specs that the rollback undoes.
    """
    service = view.named(Service, target.name)
    if service is None or service.is_removing:
        # It was removed or renamed, so only the stack's history shows what has used its storage.
        return later.has_other_writer(target)
    regained = {*writable_storage_of(target)} - {*writable_storage_of(service.spec)}
    if regained and later.has_other_writer(target):
        return True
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


class _StorageHistory:
    """An index of service specs by storage, valid for a single request."""

    def __init__(self, view: View, specs: Collection[ServiceSpec]) -> None:
        self._view = view
        self._specs = specs
        self._work = sum(len(spec.task.run.mounts) for spec in self._specs)

    def has_other_writer(self, target: ServiceSpec) -> bool:
        """Return whether another version has written to the storage of `target`.

        This includes inherited anonymous volumes. Once `WORK_LIMIT` is exceeded, the result is True
        for every target that has storage.
        """
        roots, heirs = find_storage_roots(target), self._heirs.get(target.name, set())
        if self._work > WORK_LIMIT:
            return bool(roots or heirs)
        for key in (*roots, *((Volume, name) for name in heirs)):
            for spec in self._specs_by_key.get(key, ()):
                self._work += 1 + len(spec.task.run.mounts) + len(target.task.run.mounts)
                if self._work > WORK_LIMIT:
                    return True
                if not is_same_version(target, spec) and (
                    spec.name in heirs or write_same_storage(target, spec)
                ):
                    return True
        return False

    @cached_property
    def _heirs(self) -> dict[str, set[str]]:
        """Service names mapped to the services that share an anonymous volume with them."""
        heirs: dict[str, set[str]] = {}
        for volume in self._view.all(Volume):
            if volume.anonymous is not None:
                names = {*volume.anonymous.services, *volume.anonymous.former_services}
                for name in names:
                    heirs.setdefault(name, set()).update(names)
        return heirs

    @cached_property
    def _specs_by_key(self) -> dict[object, list[ServiceSpec]]:
        specs: dict[object, list[ServiceSpec]] = {}
        for spec in self._specs:
            for key in (*find_storage_roots(spec), (Volume, spec.name)):
                specs.setdefault(key, []).append(spec)
        return specs
