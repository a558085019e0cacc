"""The method of the Control service that plans a reboot."""

from __future__ import annotations

from skep.domain.rows.reboots import (
    Interruption,
    PlanRebootRequest,
    PlanRebootResponse,
)
from skep.manager.cluster.context import ApiContext
from skep.manager.operations.reboots.core.api import select_nodes
from skep.manager.operations.reboots.core.checks import list_interruptions


async def plan_reboot(context: ApiContext, request: PlanRebootRequest) -> PlanRebootResponse:
    """Return what a reboot would interrupt. It runs on the leader, which monitors the managers."""
    view, unreachable = context.store.tables, context.leader.unreachable_managers()
    interruptions: list[Interruption] = []
    for node in select_nodes(view, request.nodes, is_all=request.all):
        interruptions += list_interruptions(view, node, unreachable)
        # Each node takes a pass over all tasks, and the leader must stay responsive.
        await context.env.clock.sleep(0.0)
    return PlanRebootResponse(interruptions=tuple(interruptions))
