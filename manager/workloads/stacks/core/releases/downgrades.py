"""Determines whose data a rollback would downgrade, for plans, confirmations and pauses."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import cached_property
from typing import NamedTuple

from skep.domain.base import replace
from skep.domain.messages.planning import PlannedService
from skep.domain.releases import is_file_edit, is_same_version, step_jobs
from skep.domain.revisions import by_name
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.storage import (
    find_storage_roots,
    has_writable_storage,
    write_same_storage,
)
from skep.errors import CallError, Code
from skep.explain.stacks import downgrade_warning
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.orchestrator.core.downgrades import (
    allows_downgrade,
    last_started,
)
from skep.manager.orchestration.orchestrator.core.slots import is_running
from skep.manager.workloads.resources.core.stack_revisions import revisions_of
from skep.manager.workloads.stacks.core.releases import records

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
    history = StorageHistory(view, stack)
    return tuple(
        target.name
        for target in spec.services
        if written is None or target.name in written
        # A rollback does not run jobs, but scheduled jobs will still run later.
        if not target.mode.is_job or target.schedule is not None
        if _has_started_other_version(view, target) or history.find_later_writer(target)
    )


def reject_downgrades(
    view: View, stack: Stack | None, spec: StackSpec, written: Collection[str] | None
) -> None:
    """Raise CallError if a manual rollback to `spec` would downgrade any service's data."""
    if names := downgraded_services(view, stack, spec, written):
        message = f"{downgrade_warning(names)}; use force to roll back anyway"
        raise CallError(Code.FAILED_PRECONDITION, message, {"downgrades": ",".join(names)})


def _has_started_other_version(view: View, target: ServiceSpec) -> bool:
    """Return whether an existing service has last written its data with another version."""
    service = view.named(Service, target.name)
    if service is None or service.is_removing:
        return False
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


def record_update(tx: Transaction, stack: Stack, service: Service) -> None:
    """Record that a service has got a new version outside a deploy, if it has storage."""
    row = revisions_of(tx, stack)[0]
    is_known = service.name in row.updated_writers or any(
        spec.name == service.name and is_same_version(spec, service.spec)
        for spec in row.spec.services
    )
    if not is_known and has_writable_storage(service.spec, tx.tasks_of_service(service.id)):
        tx.update(replace(row, updated_writers=(*row.updated_writers, service.name)))


class _Use(NamedTuple):
    """A spec that a service was given in revision `number`."""

    number: int
    spec: ServiceSpec
    is_known: bool = True
    """False if it stands for an update of `spec` whose own spec may no longer be stored."""


class StorageHistory:
    """The specs that may have written to a stack's storage, valid for a single decision.

    A service knows which of its versions have started. That is lost when it is removed, so every
    spec that the stack has recorded for it then counts as started.
    """

    def __init__(self, view: View, stack: Stack, *, is_automatic: bool = False) -> None:
        self._view, self._stack, self._is_automatic = view, stack, is_automatic
        self._work = 0

    def find_later_writer(self, target: ServiceSpec, since: int = 0) -> str:
        """Return a service that may have written to a spec's storage since the spec did, or "".

        Revisions before `since` are ignored. For the versions that the target's existing service
        has started, see `last_started`. Once `WORK_LIMIT` is exceeded, a writer is assumed.
        """
        heirs = self._heirs.get(target.name, set())
        keys = (*find_storage_roots(target), *((Volume, name) for name in sorted(heirs)))
        service = records.find_service(self._view, self._stack.id, target.name)
        if not keys or (service and is_same_version(service.spec, target)):
            return ""
        if self._size > WORK_LIMIT:
            return target.name
        if started := None if service is None else last_started(self._view, service):
            tasks = filter(is_running, self._view.tasks_of_service(started.service_id))
            if any(task.revision == started.task_revision for task in tasks):
                return ""
            since = max(since, started.number)
        else:
            own = self._uses.get((Volume, target.name), ())
            numbers = (use.number for use in own if is_same_version(use.spec, target))
            since = max(since, min(numbers, default=0))
        for use in (use for key in keys for use in self._uses.get(key, ())):
            spec = use.spec
            if use.number < since or (started and spec.name == target.name):
                continue
            if self._is_automatic and (spec.mode.is_job or allows_downgrade(spec)):
                continue
            self._work += 1 + len(spec.task.run.mounts) + len(target.task.run.mounts)
            if self._work > WORK_LIMIT or (
                not (use.is_known and is_same_version(target, spec))
                and self.is_shared(target, spec)
                and not self._are_peers(target.name, spec.name)
                and self._may_have_started(use)
            ):
                return spec.name
        return ""

    def is_shared(self, first: ServiceSpec, second: ServiceSpec) -> bool:
        """Return whether two services share writable storage or an inherited anonymous volume."""
        return second.name in self._heirs.get(first.name, ()) or write_same_storage(first, second)

    def _are_peers(self, name: str, other: str) -> bool:
        """Return whether two services share storage on purpose. If they no longer do, Skep asks."""
        return name != other and any(
            name in specs and other in specs and write_same_storage(specs[name], specs[other])
            for specs in (self.deployed if self._is_automatic else self.deployed[:1])
        )

    def _may_have_started(self, use: _Use) -> bool:
        view, update = self._view, self._stack.update
        service = records.find_service(view, self._stack.id, use.spec.name)
        if service is None:
            waiting = (c for c in (update.services if update else ()) if c.is_pending)
            return all(use.number < c.revision for c in waiting if c.name == use.spec.name)
        if started := last_started(view, service):
            return use.number <= started.number
        return all(use.number < row.number for row in view.revisions_of(service.id))

    @cached_property
    def _size(self) -> int:
        return sum(len(use.spec.task.run.mounts) for use in self._list_uses())

    @cached_property
    def deployed(self) -> list[dict[str, ServiceSpec]]:
        """The specs of each stored revision by name, latest revision first."""
        return [by_name(row.spec.services) for row in revisions_of(self._view, self._stack)]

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
    def _uses(self) -> dict[object, list[_Use]]:
        """The recorded specs, by the roots of their storage and by the name of their service."""
        uses: dict[object, list[_Use]] = {}
        for use in self._list_uses():
            for key in (*find_storage_roots(use.spec), (Volume, use.spec.name)):
                uses.setdefault(key, []).append(use)
        return uses

    def _list_uses(self) -> Iterator[_Use]:
        listed: dict[str, ServiceSpec] = {}
        for row in reversed(revisions_of(self._view, self._stack)):
            listed |= by_name(row.spec.services)
            updated = (listed[name] for name in row.updated_writers if name in listed)
            yield from (_Use(row.number, spec, is_known=False) for spec in updated)
            specs = (spec for spec in row.spec.services if spec.name not in row.skipped)
            yield from (_Use(row.number, spec) for spec in specs)
        # Only releases hold the specs of single updates.
        for release in records.list_releases(self._view, self._stack.id):
            for change in release.changes:
                if change.before and change.revision and not change.after:
                    yield _Use(change.revision, change.before)
                if change.after:
                    yield _Use(release.number, change.after, change.after != change.before)
