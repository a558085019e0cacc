"""Serves Control/PlanRecovery."""

from __future__ import annotations

from skep.domain.messages.control import GetRequest
from skep.domain.messages.restores import RecoveryPlan
from skep.manager.cluster.context import ApiContext
from skep.manager.operations.restores.core.recovery import build_plan


def plan_recovery(context: ApiContext, request: GetRequest) -> RecoveryPlan:
    """Return the ways to recover a service. Raises CallError if it has nothing to recover."""
    return build_plan(context.store.tables, request.ref, context.user)
