"""Authorizes requests that start tasks from a spec that is already stored.

Deployers may operate an admin's spec, whatever it uses. A limited user's spec was authorized only
for that user at that time, so whoever starts its tasks needs the access that the spec needs.
Stopping, scaling down and removing are always allowed.
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.revisions import is_same_definition
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.users import User
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core.ownership import Owners, denied, describe_user
from skep.manager.workloads.authorization.core.restrictions import list_restrictions


def check_writes(tx: Transaction, user: User, owners: Owners) -> None:
    """Raise CallError if a transaction starts tasks that the user may not start."""
    for before, after in tx.rows():
        if isinstance(before, Service) and isinstance(after, Service):
            if not after.one_off and _starts_tasks(before, after):
                _check_revisions(owners, user, after)
        elif isinstance(after, Task) and (not isinstance(before, Task) or before.is_wanted):
            # A task that is stopped on its own gets a replacement.
            service = owners.before.get(Service, after.service_id)
            if service and not service.one_off and service == tx.get(Service, service.id):
                _check_revisions(owners, user, service, after.revision)


def check_stored(owners: Owners, user: User, service: Service | None, spec: ServiceSpec) -> None:
    """Raise CallError if a later step of a stack update would be denied for scaling a service."""
    if service is None or not is_same_definition(service.spec, spec):
        return
    # The autoscaler's replica count takes precedence over the stack's.
    replicas = service.spec.replicas if spec.autoscale else spec.replicas
    if _scales_up(service.spec, replace(spec, replicas=replicas)):
        _check_revisions(owners, user, service)


def _starts_tasks(old: Service, new: Service) -> bool:
    if new.is_stopped or new.is_removing:
        return False
    if old.is_stopped or _scales_up(old.spec, new.spec):
        return True
    # Replacing the spec must remain possible, and `spec_permissions` authorizes the new one.
    if not is_same_definition(old.spec, new.spec):
        return False
    return (
        new.task_revision != old.task_revision
        or _count_runs(new) > _count_runs(old)
        or any(was and not now for was, now in zip(_pauses(old), _pauses(new), strict=True))
    )


def _scales_up(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Return whether a change adds replicas, or may cause the autoscaler to add them."""
    if new.replicas > old.replicas:
        return True
    if old.autoscale is None or new.autoscale is None:
        return new.autoscale is not None
    return new.autoscale != replace(
        old.autoscale,
        min_replicas=min(old.autoscale.min_replicas, new.autoscale.min_replicas),
        max_replicas=min(old.autoscale.max_replicas, new.autoscale.max_replicas),
    )


def _count_runs(service: Service) -> int:
    return max((run.number for run in service.job.runs), default=0) if service.job else 0


def _pauses(service: Service) -> tuple[bool, bool]:
    """Return whether a service's schedule is paused, and whether its update is."""
    job, update = service.job, service.update
    return job is not None and job.is_paused, update is not None and update.state.is_paused


def _check_revisions(
    owners: Owners, user: User, service: Service, task_revision: int | None = None
) -> None:
    """Check each revision that new tasks may get, including an outdated `task_revision`."""
    update = service.update
    # Until an update has succeeded, new slots may get an earlier spec.
    first = update.base_revision if update and update.state.is_on_trial else service.revision
    outdated = None if task_revision == service.task_revision else task_revision
    for row in owners.after.revisions_of(service.id):
        if row.spec_author.is_admin or (row.number < first and row.number != outdated):
            continue
        for restriction in list_restrictions(owners, user, replace(service, spec=row.spec)):
            raise denied(
                f"{describe_user(user)} may not start tasks of service {service.name!r} because "
                f"its revision {row.number}, which no admin wrote, has {restriction.description}; "
                "ask an admin, or remove the service and deploy it without that"
            )
