"""Decides which of a stack's services get a new image now, and why the others do not.

Services with the same tag form a group, which moves in one release or not at all, even if only some
of them have `x-auto-update`. A stack releases one group at a time, so that a failure is attributed
to the right image.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from skep.domain.base import replace
from skep.domain.image_platforms import is_same_image
from skep.domain.principal import UNKNOWN_PRINCIPAL, Principal
from skep.domain.releases import step_jobs
from skep.domain.rows.auto_updates import AutoUpdateState, AutoUpdateStatus, FailedImage
from skep.domain.rows.git import GitSource
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Revision, Service, revision_id
from skep.domain.rows.stacks import Stack
from skep.domain.spec.schedules import next_run_ns
from skep.domain.spec.service import RunSpec, ServiceSpec, with_digest_of
from skep.manager.controllers.auto_update.core import blockers, failures, risks
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.images.core import checks
from skep.manager.workloads.images.core.platforms import record_platforms

_Statuses = dict[str, AutoUpdateStatus]


@dataclass(frozen=True)
class Update:
    """A release that is due."""

    specs: tuple[ServiceSpec, ...]
    """The current specs of the services, with the new digest."""
    author: Principal


@dataclass(frozen=True)
class Plan:
    """The state of a stack's automatic updates at one moment."""

    services: Sequence[Service]
    statuses: Mapping[str, AutoUpdateStatus]
    """The pending updates, by service name."""
    failed: tuple[FailedImage, ...]
    update: Update | None = None


def list_services(view: View, stack: Stack) -> list[Service]:
    """Return a stack's services, sorted by name."""
    rows = (row for row in view.all(Service) if row.stack_id == stack.id)
    live = (row for row in rows if not row.is_removing and row.one_off is None)
    return sorted(live, key=lambda row: row.name)


def list_groups(stack: Stack, services: Sequence[Service]) -> list[list[Service]]:
    """Return the services that are updated together. Pre-start steps follow their service."""
    steps = {job.name for service in services for job in step_jobs(service.spec)}
    declared = {spec.name for spec in stack.spec.services} - steps
    groups: dict[str, list[Service]] = {}
    for service in services:
        if service.name in declared or service.spec.auto_update is not None:
            groups.setdefault(failures.get_tag(service.spec), []).append(service)
    return [rows for tag, rows in groups.items() if tag and any(r.spec.auto_update for r in rows)]


def plan_updates(view: View, stack: Stack, now_ns: int) -> Plan:
    """Evaluate the services of a stack that have `x-auto-update`."""
    services = list_services(view, stack)
    if stack.is_removing or stack.expires_at_ns is not None:
        return Plan(services, {}, stack.failed_images)
    planner = _Planner(view, stack, services, now_ns)
    statuses: _Statuses = {}
    for members in list_groups(stack, services):
        statuses |= planner.plan_group(members)
    for service in services:
        if service.name in statuses and (last := _find_last_failure(view, service)):
            status = statuses[service.name]
            statuses[service.name] = replace(
                status, error=last.error, failed_at_ns=last.failed_at_ns
            )
    return Plan(services, statuses, planner.failed, planner.update)


def record_plan(tx: Transaction, stack: Stack, plan: Plan) -> None:
    """Store the statuses and the failed images of a plan."""
    if plan.failed != stack.failed_images:
        tx.update(replace(stack, failed_images=plan.failed))
    for service in plan.services:
        if (status := plan.statuses.get(service.name)) != service.auto_update:
            tx.update(replace(service, auto_update=status))


def record_error(tx: Transaction, update: Update, error: str) -> None:
    """Record why a release was rejected."""
    for service in filter(None, (tx.named(Service, spec.name) for spec in update.specs)):
        status = service.auto_update or AutoUpdateStatus(state=AutoUpdateState.SCHEDULED)
        status = replace(status, error=error, failed_at_ns=tx.now_ns)
        tx.update(replace(service, auto_update=status))


class _Planner:
    """Evaluates the groups of one stack. The first one that is due becomes `update`."""

    def __init__(self, view: View, stack: Stack, services: Sequence[Service], now_ns: int) -> None:
        self._view, self._stack, self._services, self._now_ns = view, stack, services, now_ns
        self.failed = failures.list_failed(view, stack, services)
        self.update: Update | None = None

    def plan_group(self, members: Sequence[Service]) -> _Statuses:
        """Return the statuses of the members that may not run the latest image."""
        view, statuses = self._view, _Statuses()
        check, declared = checks.get_check(view, members[0]), self._stack.spec.services
        moving, unknown = list[Service](), list[Service]()
        for service in members:
            is_behind = self._is_behind(service)
            if is_behind is False:
                continue
            if all(spec.name != service.name for spec in declared):
                # A release would add it to the stack again.
                reason = f"{service.name} is no longer in the stack file"
                statuses[service.name] = _notify_only(reason)
            else:
                (moving if is_behind else unknown).append(service)
        if unknown:
            reason = f"the latest image for {unknown[0].name} is unknown"
            return statuses | {service.name: _waiting(reason) for service in (*moving, *unknown)}
        if not moving:
            return statuses
        resolved = RunSpec(image_digest=check.digest, image_platforms=check.platforms)
        specs = tuple(record_platforms(view, with_digest_of(s.spec, resolved)) for s in moving)
        status = self._find_objection(moving, specs) or self._schedule(members, moving, specs)
        return statuses | {service.name: status for service in moving}

    def _is_behind(self, service: Service) -> bool | None:
        """Return whether a service's tag has another image, or None without a current check."""
        status = checks.get_image_status(self._view, service, self._now_ns)
        digest = service.spec.task.run.image_digest
        if status is None or not (status.digest and digest):
            return None
        check = checks.get_check(self._view, service)
        if check.digest != digest and not check.has_platforms:
            return None
        return not is_same_image(service.spec, check.digest, check.platforms, self._view.all(Node))

    def _find_objection(
        self, moving: Sequence[Service], specs: Sequence[ServiceSpec]
    ) -> AutoUpdateStatus | None:
        """Return why this image is not released at any time, or None."""
        view, stack = self._view, self._stack
        for spec in specs:
            if image := failures.find_failure(view, self.failed, spec):
                reason = f"this image failed or was rolled back in revision {image.revision}"
                return AutoUpdateStatus(state=AutoUpdateState.SKIPPED, reason=reason)
        for service in moving:
            if service.is_stopped:
                return _notify_only(f"{service.name} is stopped")  # A release would start it.
            if reason := risks.find_risk(view, stack, service):
                return _notify_only(reason)
        return None

    def _schedule(
        self, members: Sequence[Service], moving: Sequence[Service], specs: tuple[ServiceSpec, ...]
    ) -> AutoUpdateStatus:
        """Return when an update is due, or what it waits for. Select it if it can start."""
        view, now_ns = self._view, self._now_ns
        check = checks.get_check(view, moving[0])
        followers = [service for service in members if service.spec.auto_update]
        settings = [item for service in followers if (item := service.spec.auto_update)]
        after_ns = max(
            check.changed_at_ns,
            min(_find_enabled_at_ns(view, service) for service in followers),
            *(last.failed_at_ns for s in moving if (last := _find_last_failure(view, s))),
            *(now_ns - item.deadline_ns for item in settings if item.deadline_ns is not None),
        )
        times = (next_run_ns(item.schedule, item.timezone, after_ns) for item in settings)
        due_at_ns = min(filter(None, times), default=None)
        if due_at_ns is None or due_at_ns > now_ns:
            return AutoUpdateStatus(state=AutoUpdateState.SCHEDULED, due_at_ns=due_at_ns or 0)
        # Only a check shows that the tag has not moved again.
        stable_for_ns = check.checked_at_ns - check.changed_at_ns
        reason = blockers.find_blocker(view, self._stack, self._services, moving)
        for service in moving:
            reason = reason or blockers.find_missing_platform(view, service, check.platforms)
        if not reason and stable_for_ns < max(item.stable_for_ns for item in settings):
            reason = "the tag has moved too recently (see stable_for)"
        if not reason and self.update is not None:
            reason = f"the update of {self.update.specs[0].name} comes first"
        if reason:
            return replace(_waiting(reason), due_at_ns=due_at_ns)
        self.update = Update(specs, _find_author(view, self._stack, moving))
        return AutoUpdateStatus(state=AutoUpdateState.SCHEDULED, due_at_ns=due_at_ns)


def _waiting(reason: str) -> AutoUpdateStatus:
    return AutoUpdateStatus(state=AutoUpdateState.WAITING, reason=reason)


def _notify_only(reason: str) -> AutoUpdateStatus:
    return AutoUpdateStatus(state=AutoUpdateState.NOTIFY_ONLY, reason=reason)


def _get_revision(view: View, service: Service) -> Revision | None:
    return view.get(Revision, revision_id(service.id, service.revision))


def _find_last_failure(view: View, service: Service) -> AutoUpdateStatus | None:
    """Return a status with an error, unless the service has been changed since."""
    status, revision = service.auto_update, _get_revision(view, service)
    if status is None or not status.error:
        return None
    return status if status.failed_at_ns >= (revision or service).created_at_ns else None


def _find_enabled_at_ns(view: View, service: Service) -> int:
    """Return since when a service has had its settings. Earlier times were not missed."""
    since_ns, spec = service.created_at_ns, service.spec
    for row in sorted(view.revisions_of(service.id), key=lambda row: -row.number):
        if (row.spec.auto_update, row.spec.task.run.image) != (
            spec.auto_update,
            spec.task.run.image,
        ):
            break
        since_ns = row.created_at_ns
    return since_ns


def _find_author(view: View, stack: Stack, moving: Sequence[Service]) -> Principal:
    """Return who last deployed one of the services. A deployer takes precedence over an admin.

    This is the author of the whole spec, because `Revision.principal` stays with a user who has
    been removed, and does not record who added the key. While a repository defines the services,
    the stack is the author, so an update has the permissions of the current grant.
    From a pause until the next release, a deployer's spec keeps that deployer's permissions. An
    admin's spec may then still be a commit's, and so keeps the limit.
    """
    rows = filter(None, (_get_revision(view, service) for service in moving))
    authors = [row.spec_author for row in sorted(rows, key=lambda row: -row.number)]
    limited = (author for author in authors if not author.is_admin)
    author = next(limited, authors[0] if authors else UNKNOWN_PRINCIPAL)
    source = view.get(GitSource, stack.name)
    if source is None or (not author.is_admin and (source.paused_by or not source.current_release)):
        return author
    return source.principal
