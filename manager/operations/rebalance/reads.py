"""The calls of the Control service that inspect rebalancing."""

from __future__ import annotations

from skep.domain.rows.rebalance import (
    GetRebalanceRequest,
    PlanRebalanceRequest,
    PlanRebalanceResponse,
    Rebalance,
    TaskMove,
)
from skep.manager.cluster.context import ApiContext
from skep.manager.operations.rebalance.core.api import check_can_start
from skep.manager.operations.rebalance.core.planner import Planner
from skep.manager.operations.rebalance.core.steps import read_state
from skep.runtime.env import Clock

PLANNED_LIMIT = 200
# How long planning may block the leader at a time.
_SLICE_S = 0.01


def get_rebalance(context: ApiContext, request: GetRebalanceRequest) -> Rebalance:
    """Return the settings and progress of rebalancing."""
    return read_state(context.store.tables)


async def plan_rebalance(
    context: ApiContext, request: PlanRebalanceRequest
) -> PlanRebalanceResponse:
    """Return the moves that a run would make. For errors, see `check_can_start`."""
    check_can_start(context.store.tables)
    planner = Planner(context.store.tables, context.store.wall_ns)
    moves = await collect_moves(planner, context.env.clock, PLANNED_LIMIT + 1)
    return PlanRebalanceResponse(
        moves=tuple(moves[:PLANNED_LIMIT]),
        skipped=tuple(planner.skipped),
        has_more=len(moves) > PLANNED_LIMIT,
    )


async def collect_moves(planner: Planner, clock: Clock, limit: int) -> list[TaskMove]:
    """Return the first `limit` moves of a plan, without blocking the event loop for long."""
    moves, resumed_at = [], clock.now()
    for move in planner.plan():
        if move is not None:
            moves.append(move)
        if len(moves) == limit:
            break
        if clock.now() - resumed_at >= _SLICE_S:
            await clock.sleep(0.0)
            resumed_at = clock.now()
    return moves
