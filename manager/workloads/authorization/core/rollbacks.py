"""Authorizes the revisions that automatic rollbacks and aborted releases restore.

A deployer's spec is authorized as if that deployer submitted it now, no matter whose update has
failed, because deployers can make an update fail. An admin's spec is exempt from that, but no spec
may reclaim a hostname that another stack now uses.
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.principal import Principal
from skep.domain.rows.objects import Revision, Service
from skep.domain.rows.users import UserRole
from skep.errors import CallError
from skep.manager.database.store.core.authors import find_author
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.group_rules import list_partners
from skep.manager.workloads.authorization.core.hosts import check_restored_hosts
from skep.manager.workloads.authorization.core.ownership import Owners, denied, stack_deployer
from skep.manager.workloads.authorization.core.permissions import check_spec
from skep.manager.workloads.authorization.core.restrictions import (
    list_data_restrictions,
    list_restrictions,
)


def find_rollback_denial(view: View, service: Service, revision: Revision) -> str:
    """Return why a revision of a service may not be restored, or ""."""
    # A rollback is not on trial, and so starts no further tasks with the current spec.
    restored = replace(service, spec=revision.spec, update=None)
    try:
        check_restored_hosts(Owners(view), service, restored)
    except CallError as error:
        return error.message
    try:
        check_restored(view, service, restored, revision.spec_author)
    except CallError as error:
        return f"revision {revision.number} is a deployer's, and {error.message}"
    return ""


def check_restored(view: View, old: Service | None, new: Service, author: Principal) -> None:
    """Raise CallError unless the author of a restored spec may still give it to a service.

    `old` is None if the rollback recreates the service. The author is then known only for its
    mounts, so only they are checked.
    """
    if author.is_admin:
        return
    owners = Owners(view)
    stack, user = owners.stack_of(new) or "", find_author(view, author)
    if user is None or user.role is UserRole.VIEWER or not user.covers(stack):
        # Rollbacks must keep working after a user has been removed or restricted.
        user = stack_deployer(stack)
    if old is not None:
        check_spec(owners, user, old, new)
        # The members that the same rollback removes or restores never meet the restored spec.
        for partner in list_partners(view, new):
            for restriction in list_restrictions(owners, user, partner):
                raise denied(
                    f"service {new.name!r} has a namespace in common with {partner.name!r}, which "
                    f"has {restriction.description}; ask an admin"
                )
        return
    for restriction in list_data_restrictions(owners, user, new):
        raise denied(restriction.message, restriction.field)
