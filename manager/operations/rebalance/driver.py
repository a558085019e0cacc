"""The driver of rebalancing. Its job is to plan the next move, which can take a while."""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.rows.operations import OperationPlan
from skep.domain.rows.rebalance import Rebalance, RebalancePlan, TaskMove
from skep.manager.database.store.core.tables import View
from skep.manager.operations.driver import Driver, Job, Routine
from skep.manager.operations.rebalance.core import runs
from skep.manager.operations.rebalance.core.planner import Planner
from skep.runtime.env import Clock

PLANNED_LIMIT = 200
# How long planning may block the leader at a time.
_SLICE_S = 0.01


async def _plan(view: View, now_ns: int, clock: Clock) -> OperationPlan:
    planner = Planner(view, now_ns)
    moves = await _collect_moves(planner.plan(), clock, PLANNED_LIMIT + 1)
    plan = RebalancePlan(
        moves=tuple(moves[:PLANNED_LIMIT]),
        skipped=tuple(planner.skipped),
        has_more=len(moves) > PLANNED_LIMIT,
    )
    return OperationPlan(rebalance=plan)


async def _has_work(view: View, now_ns: int, clock: Clock) -> bool:
    return await find_move(view, now_ns, clock, Rebalance(is_scheduled=True)) is not None


async def _run_job(job: Job[Rebalance]) -> None:
    store = job.execs.store
    move = await find_move(store.tables, store.wall_ns, job.execs.env.clock, job.state)
    await job.commit(lambda step: runs.record_plan(step, move))


async def find_move(view: View, now_ns: int, clock: Clock, run: Rebalance) -> TaskMove | None:
    """Return the next move of a run, or None if it has nothing left to do."""
    failures = runs.list_failures(view, now_ns, run)
    if len(failures) >= runs.FAILURES_LIMIT:
        return None
    planner = Planner(view, now_ns, {(move.service_id, move.destination_id) for move in failures})
    is_limited = run.is_scheduled and not runs.has_schedule(view)
    plan = planner.plan_after_failover() if is_limited else planner.plan()
    return next(iter(await _collect_moves(plan, clock, 1)), None)


async def _collect_moves(
    plan: Iterator[TaskMove | None], clock: Clock, limit: int
) -> list[TaskMove]:
    """Return the first `limit` moves of a plan, without blocking the event loop for long."""
    moves, resumed_at = [], clock.now()
    for move in plan:
        if move is not None:
            moves.append(move)
        if len(moves) == limit:
            break
        if clock.now() - resumed_at >= _SLICE_S:
            await clock.sleep(0.0)
            resumed_at = clock.now()
    return moves


REBALANCE = Driver(
    phases=runs.PHASES,
    advance=runs.advance,
    fail=runs.fail,
    cancel=runs.cancel,
    find_job=runs.find_job,
    run_job=_run_job,
    routine=Routine(start=runs.start, plan=_plan, has_work=_has_work),
    recheck_s=0.5,
)
