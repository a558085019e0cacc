"""Automatic canaries while the leader dies and the routers restart in every step.

A good release must be promoted despite an outage, a failing client and a backlog. A bad release
must be rolled back, although the routers are silent for longer than all of its steps.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from skep.domain.base import SECOND_NS
from skep.domain.rows.canary import CanaryPhase, CanaryStatus
from skep.domain.rows.objects import Service
from skep.domain.spec.canary import CanaryPolicy, CanaryStep, UpdateStrategy
from skep.domain.spec.service import HttpRoute, RunSpec, ServiceSpec, TaskSpec, UpdatePolicy
from skep.manager.controllers.analysis.core.judge import PERIOD_S
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.operator_services import with_release
from tests.sim.cluster.routers import ROUTER, SimRouters
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.returning_nodes import inject_fault
from tests.sim.scenarios.updates import start_cluster, wait_for_services

STEPS = tuple(CanaryStep(share=share, duration_ns=10 * SECOND_NS) for share in (10, 25, 50))
SILENT_S, WITHIN_S, BACKLOG_S = 50.0, 120.0, 4.0
GOOD, BAD = 2, 3
WEB = ServiceSpec(
    name="web",
    replicas=2,
    routes=(HttpRoute(host="example.org", port=80),),
    task=TaskSpec(run=RunSpec(command=("web",), stop_grace_ns=SECOND_NS)),
    update=UpdatePolicy(monitor_ns=SECOND_NS),
    canary=CanaryPolicy(
        strategy=UpdateStrategy.CANARY, steps=STEPS, warmup_ns=0, timeout_ns=30 * SECOND_NS
    ),
)


async def judged_canaries(world: World) -> None:
    """Release a good revision and a bad one."""
    rng = world.rng("judged canaries")
    with errors_are_problems(world):
        cluster = SimCluster(world)
        routers, client = SimRouters(cluster), await start_cluster(cluster)
        for spec in (ROUTER, with_release(WEB, "r1")):
            await client.services.create(spec)
        await wait_for_services(cluster)

        await client.services.change("web", lambda spec: with_release(spec, "r2"))
        for step, baseline in enumerate((0.02, 1.0, 0.02)):
            status = await _wait(cluster, GOOD, partial(_has_reached, step))
            if not step:
                await asyncio.sleep(PERIOD_S)
                routers.error_ratio = lambda _, revision, __: float(revision == GOOD)
                await asyncio.sleep(BACKLOG_S)
            routers.error_ratio = partial(_with_failing_client, baseline, status.bucket_order[0])
            await asyncio.sleep(rng.uniform(1.0, 8.0))
            world.after(rng.uniform(0.0, 8.0), routers.reset)
            lose_leader(cluster, rng.choice(("kill", "pause", "cut")))
        status = await _wait(cluster, GOOD)
        if status.phase is not CanaryPhase.PROMOTED or status.analysis is None:
            raise Violation(f"a good canary was not promoted: {status.verdict}")
        if status.analysis.observed_ns < sum(step.duration_ns for step in STEPS):
            raise Violation(f"a verdict does not cover all steps: {status.verdict}")
        await wait_for_services(cluster)

        routers.is_silent = True
        routers.error_ratio = lambda _, revision, __: 1 / 3 if revision == BAD else 0.02
        await client.services.change("web", lambda spec: with_release(spec, "r3"))
        await asyncio.sleep(SILENT_S)
        routers.is_silent = False
        await asyncio.sleep(rng.uniform(0.0, 8.0))
        lose_leader(cluster, "kill")
        status = await _wait(cluster, BAD, lambda status: status.step > 1)
        if status.phase is not CanaryPhase.ABORTED or "requests" not in status.verdict:
            raise Violation(f"a bad canary was not rolled back in time: {status.verdict}")
        await wait_for_services(cluster)


def _has_reached(step: int, status: CanaryStatus) -> bool:
    return status.step >= step and status.phase is CanaryPhase.RUNNING


def _with_failing_client(baseline: float, failing: int, _: str, __: int, bucket: int) -> float:
    return 1.0 if bucket == failing else baseline


def lose_leader(cluster: SimCluster, fault: str) -> None:
    """Inject a fault into the leader, and heal it after 3 s."""
    world = cluster.world
    if (leader := cluster.leader()) is not None:
        world.after(3.0, inject_fault(world, world.nodes[leader.config.node_id], fault))


async def _wait(
    cluster: SimCluster, revision: int, condition: Callable[[CanaryStatus], bool] = lambda _: False
) -> CanaryStatus:
    """Wait until a release meets a condition or is decided, and return its status."""
    matches: list[CanaryStatus] = []

    def is_met() -> bool:
        leader = cluster.leader()
        service = leader.store.tables.named(Service, WEB.name) if leader else None
        status = service.update.canary if service and service.update else None
        if status and status.revision == revision and (status.verdict or condition(status)):
            matches.append(status)
        return bool(matches)

    await cluster.world.eventually("the canary makes progress", is_met, within_s=WITHIN_S)
    return matches[0]
