"""The principal of the tasks of a revision, and of the commands that it defines."""

from __future__ import annotations

from skep.domain.principal import UNKNOWN_PRINCIPAL, Principal
from skep.domain.rows.objects import Revision, Service
from skep.domain.rows.stacks import Stack
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import stack_name

LOCAL_USER = "(local)"
"""The account of the previews that are deployed without a certificate. No user has this name."""


def revision_principal(view: View, revision: Revision | None) -> Principal:
    """Return the principal of the work that a revision defines, no matter who or what starts it.

    A preview's spec comes from a pull request, so it never has the permissions of the admin who
    deployed it, and is not charged to the account of that user's other services.
    """
    if revision is None:
        return UNKNOWN_PRINCIPAL
    if is_in_preview(view, view.get(Service, revision.service_id)):
        return Principal(user=revision.principal.user or LOCAL_USER, is_preview=True)
    return revision.principal


def is_in_preview(view: View, service: Service | None) -> bool:
    """Return whether a service or a run belongs to a preview."""
    name = stack_name(view, service)
    stack = view.named(Stack, name) if name else None
    return stack is not None and stack.preview is not None
