"""The API reads for restores."""

from __future__ import annotations

from skep.domain.messages.control import GetRequest
from skep.domain.messages.restores import ListRestoresRequest, ListRestoresResponse, RecoveryPlan
from skep.domain.rows.restores import Restore
from skep.manager.cluster.context import ApiContext
from skep.manager.operations.restores.core.recovery import build_plan


def list_restores(context: ApiContext, request: ListRestoresRequest) -> ListRestoresResponse:
    """Return the restores in the caller's stacks. Their output needs the same access as logs."""
    user = context.user
    restores = (
        restore
        for restore in context.store.tables.all(Restore)
        if restore.id.startswith(request.ref) and (user is None or user.covers(restore.stack))
    )
    return ListRestoresResponse(restores=tuple(sorted(restores, key=lambda r: r.created_at_ns)))


def plan_recovery(context: ApiContext, request: GetRequest) -> RecoveryPlan:
    """Return the ways to recover a service. Raises CallError if it has nothing to recover."""
    return build_plan(context.store.tables, request.ref, context.user)
