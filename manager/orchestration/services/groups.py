"""Finds the group of a service in the database; see `skep.domain.groups`."""

from __future__ import annotations

from skep.domain.groups import Group, build_group, owner_of
from skep.domain.rows.objects import Service
from skep.manager.database.store.core.tables import View


def group_of(view: View, service: Service) -> Group | None:
    """Return a service's group according to the current specs, or None if it shares nothing.

    Services of other stacks are never members.
    """
    members = [service]
    names = {service.name}
    for member in members:
        for other in (view.named(Service, owner_of(member.spec)), *view.dependents_of(member.name)):
            if other and other.name not in names and other.stack_id == service.stack_id:
                names.add(other.name)
                members.append(other)
    return build_group(member.spec for member in members) if len(members) > 1 else None
