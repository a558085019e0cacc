"""Derives the restriction that a copy of data takes over from its source.

The source may be changed or removed later, so the result is stored with the copy: in a backup, in
any volume that the backup is restored into, and in a retained copy.
"""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import NodeId, replace
from skep.domain.options.confinement import find_unsafe_mount
from skep.domain.options.templates import may_expand_to
from skep.domain.principal import ADMIN_ONLY, DataRestriction, merge_restrictions
from skep.domain.rows.objects import Service, Volume
from skep.manager.database.store.core.authors import find_author
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.principals import is_in_preview, revision_principal
from skep.manager.orchestration.services.revisions import (
    latest_revision,
    list_fallback_revisions,
    specs_needed,
    stack_name,
)
from skep.manager.workloads.authorization.core.ownership import (
    Owners,
    as_mount,
    named_volumes,
    stack_deployer,
)
from skep.manager.workloads.authorization.core.restrictions import list_restrictions
from skep.manager.workloads.resources.core.volume_users import VolumeUsers


def restriction_of_volume(view: View, volume: Volume) -> DataRestriction | None:
    """Return what keeps a deployer of a volume's stack from mounting it."""
    backing = find_unsafe_mount(as_mount(volume)) or Owners(view).find_admin_backing(volume.name)
    return ADMIN_ONLY if backing else volume.restriction


def restriction_of_files(view: View, volume: Volume, node_id: NodeId) -> DataRestriction | None:
    """Return the restriction of whatever a node has under a volume's name.

    The files are only for admins unless the record shows that they are, or were, the volume's.
    """
    if unknown := [copy for copy in volume.ledger.unknown if copy.node_id == node_id]:
        is_own = all(map(volume.ledger.was_current, unknown))
    else:
        is_used = volume.ledger.is_usable_on(node_id) or not volume.is_per_node
        is_own = is_used or volume.ledger.old_copy_on(node_id) is not None
    return restriction_of_volume(view, volume) if is_own else ADMIN_ONLY


def restriction_of_services(
    view: View, stack: str, services: Iterable[Service]
) -> DataRestriction | None:
    """Return what keeps a deployer of `stack` from deploying these services."""
    owners, user, restrictions = Owners(view), stack_deployer(stack), list[DataRestriction]()
    for service in services:
        if (own_stack := owners.stack_of(service) or "") != stack:
            restrictions.append(DataRestriction(stacks=(own_stack,)))
        restrictions += (item.data for item in list_restrictions(owners, user, service))
    return merge_restrictions(*restrictions)


def list_readers(view: View, volume: Volume) -> list[Service]:
    """Return the services and unfinished runs that may mount a volume."""
    implicit = () if volume.anonymous is None else volume.anonymous.services
    names = VolumeUsers(view).find(volume.name).union(implicit)
    # An update that has not succeeded may return to an earlier spec.
    names |= {row.name for row in view.all(Service) if row.update and row.update.state.is_on_trial}
    return [
        service
        for name in sorted(names)
        if (service := view.named(Service, name))
        and not (service.one_off and service.one_off.finished_at_ns)
        and (name in implicit or _may_mount(view, service, volume.name))
    ]


def _may_mount(view: View, service: Service, name: str) -> bool:
    stack = stack_name(view, service)
    return any(
        may_expand_to(source, name)
        for spec, _ in specs_needed(view, service)
        for source, _ in named_volumes(replace(service, spec=spec), stack)
    )


def may_receive(view: View, service: Service, restriction: DataRestriction) -> bool:
    """Return whether everyone who defined a service's tasks and commands may read some data.

    That is never the case for a preview, because its spec comes from a pull request.
    """
    if is_in_preview(view, service):
        return False
    tasks = view.tasks_of_service(service.id, include_extra=True)
    numbers = {service.task_revision, *(task.revision for task in tasks if task.is_wanted)}
    for number in numbers | list_fallback_revisions(view, service):
        principal = revision_principal(view, latest_revision(view, service.id, number))
        user = find_author(view, principal)
        if not (principal.is_admin or (user is not None and restriction.allows(user.covers))):
            return False
    return True
