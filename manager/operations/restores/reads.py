"""Serves Control/PlanRecovery."""

from __future__ import annotations

from skep.domain.messages.restores import PlanRecoveryRequest, RecoveryPlan
from skep.manager.cluster.context import ApiContext
from skep.manager.operations.restores.core.recovery import build_plan


def plan_recovery(context: ApiContext, request: PlanRecoveryRequest) -> RecoveryPlan:
    """Return the choices for a volume or service. Raises CallError if it has nothing to recover."""
    return build_plan(context.store.tables, request, context.user)
