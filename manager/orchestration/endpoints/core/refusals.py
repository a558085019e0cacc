"""Refuses the requests for protected routes that a release has left without a service.

A handover with downtime removes a service before the release ends, and its rollback recreates the
service later. In between, a broader route would get these requests, without the protection.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from skep.domain.base import ServiceId
from skep.domain.claims import drop_requests
from skep.domain.exposure import find_served
from skep.domain.messages.endpoints import ServiceEndpoints
from skep.domain.protection import refuse_protected
from skep.domain.rows.objects import Service
from skep.domain.rows.releases import ReleaseKind
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.store.core.tables import View

# The age of the claims. A refusal never takes requests from an equal route of another stack.
_YOUNGEST_NS = 2**63 - 1


def project_refusals(
    view: View, stack_id: str, predecessors: Collection[Service]
) -> ServiceEndpoints | None:
    """Return an entry with the stack's ID that has only refusing routers, or None if none are due.

    `predecessors` must include all services of the stack that have a handover.
    """
    labels = refuse_protected(_list_absent(view, stack_id))
    if not labels or (stack := view.get(Stack, stack_id)) is None:
        return None
    rows = (row for row in view.all(Service) if row.stack_id == stack_id and not row.is_removing)
    served = {key for row in rows for key in find_served(row, predecessors).requests}
    if not (labels := drop_requests(labels, served)):
        return None
    return ServiceEndpoints(
        service_id=ServiceId(stack_id),
        # No service can have this name.
        name=f"{stack.name}/refusals",
        stack=stack.name,
        router_labels=labels,
        created_at_ns=_YOUNGEST_NS,
    )


def _list_absent(view: View, stack_id: str) -> Iterator[ServiceSpec]:
    """Yield the committed specs of the services that do not exist during an open release."""
    for release in (row for row in view.releases_of(stack_id) if row.is_open):
        for change in release.changes:
            spec = change.after if release.kind is ReleaseKind.ROLLBACK else change.before
            service = view.named(Service, change.name)
            if spec is not None and (service is None or service.is_removing):
                yield spec
