"""Authorizes a change to a service's spec.

Users can roll the services in their stacks back to an admin's revision, and `starts` authorizes
scaling and restarts. For any other change, the new spec must be free of `restrictions`.
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.groups import owners_of
from skep.domain.revisions import is_same_definition
from skep.domain.rows.objects import Object, Service
from skep.domain.rows.users import User
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import ServiceSpec, with_digest_of
from skep.manager.database.store.core import rejections
from skep.manager.orchestration.services.revisions import (
    list_fallback_revisions,
    same_tasks,
    spec_of,
)
from skep.manager.workloads.authorization.core.ownership import (
    Owners,
    denied,
)
from skep.manager.workloads.authorization.core.restrictions import (
    list_own_restrictions,
    list_restrictions,
    list_unsafe_targets,
)


def check_spec(
    owners: Owners, user: User, before: Object | None, after: Service, *, is_automatic: bool = False
) -> None:
    """Reject a spec that the user may not give to a service.

    `before` is the service's previous row, or None for a new service. A rollback to an admin's
    spec may keep the service's restrictions, but cannot bring back a privilege that the service has
    lost. A deployer's spec is authorized as if it were new, because the volumes and tasks that it
    would reach may have changed since. With `is_automatic`, the caller checks the service's group.
    """
    old = before if isinstance(before, Service) else None
    if old is not None and is_same_definition(old.spec, after.spec):
        return
    history = () if old is None else owners.before.revisions_of(old.id)
    restored = any(
        row.spec_author.is_admin and is_same_definition(row.spec, after.spec) for row in history
    )
    kept: set[tuple[str, ...]] = set()
    if old is not None and restored:
        kept.update(item.key for item in list_restrictions(owners, user, old))
    if any(row.principal.is_admin and same_tasks(row.spec, after.spec) for row in history):
        # Nodes accept these mount targets in an admin's revision.
        kept.update(list_unsafe_targets(after.spec) if restored else ())
    list_checked = list_own_restrictions if is_automatic else list_restrictions
    denials = [item for item in list_checked(owners, user, after) if item.key not in kept]
    is_operation = restored and old is not None and owners_of(old.spec) == owners_of(after.spec)
    if old is not None and not (denials or is_operation or is_automatic):
        _check_current_group(owners, user, old)
    # Another member's restrictions add nothing to the service's own, or to each other.
    for restriction in [item for item in denials if not item.is_shared] or denials[:1]:
        message = restriction.message + _explain_digest(old, after)
        rejections.reject(owners.after, denied(message, restriction.field))
    if old is not None and not restored and _list_exposure(after.spec) - _list_exposure(old.spec):
        _check_exposed_tasks(owners, user, old, after)


def _check_current_group(owners: Owners, user: User, service: Service) -> None:
    """Reject a change that takes a member out of a restricted group, or drops its privileges.

    The other members may rely on it, for example to keep their traffic in a tunnel.
    """
    if owners.list_partners(service):
        for restriction in list_restrictions(owners, user, service):
            raise denied(
                f"only admins may change service {service.name!r}, because it is in a group and "
                f"has {restriction.description}"
            )


def _explain_digest(old: Service | None, new: Service) -> str:
    """Return advice if a service changes only because its image's tag has moved, or ""."""
    if old is None or not is_same_definition(old.spec, with_digest_of(new.spec, old.spec.task.run)):
        return ""
    return "; only its image's digest has changed: to keep it, pass --resolve-image changed"


def _list_exposure(spec: ServiceSpec) -> set[object]:
    return {*spec.ports, *spec.exposed, *routing_of(spec).labels}


def _check_exposed_tasks(owners: Owners, user: User, service: Service, after: Service) -> None:
    """Reject new ports and routes while a restricted task may run, because they also reach it."""
    view = owners.before
    tasks = view.tasks_of_service(service.id, include_extra=True)
    numbers = {task.revision for task in tasks if not task.is_terminal}
    for number in sorted(numbers | list_fallback_revisions(view, after)):
        running = replace(service, spec=spec_of(view, service.id, number) or service.spec)
        for restriction in list_restrictions(owners, user, running):
            raise denied(
                f"only admins may change the ports or routes of service {service.name!r} while it "
                f"has tasks with {restriction.description}; apply the other changes first"
            )
