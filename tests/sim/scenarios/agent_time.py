"""A preview asks a node for many times its share of health checks, next to an admin's service."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from skep.domain.base import SECOND_NS, TaskId
from skep.domain.fairness import BURST_S, PREVIEW_WEIGHT
from skep.domain.node_limits import COMMANDS_PER_S
from skep.domain.spec.preview import PreviewSpec
from skep.domain.spec.service import HealthCheck, RunSpec, ServiceSpec, StackSpec, TaskSpec
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.engine import FakeEngine
from tests.sim.environment.world import World
from tests.sim.scenarios.updates import start_cluster, wait_for_services

SPAN_S = 10.0


async def eager_checks(world: World) -> None:
    """Count the checks of both services on the only worker."""
    counts = Counter[str]()

    async def probe(engine: FakeEngine, task_id: TaskId, health: HealthCheck) -> None:
        counts[health.test[-1]] += 1

    with errors_are_problems(world), pytest.MonkeyPatch.context() as patch:
        patch.setattr(FakeEngine, "probe", probe)
        cluster = SimCluster(world, is_calm=True, workers=1)
        client = await start_cluster(cluster)
        await client.services.create(_checking("web", 1))
        await client.stacks.deploy(
            StackSpec(name="shop-pr1", services=(_checking("shop-pr1_web", 8),)),
            preview=PreviewSpec(stack="shop", name="pr1", allow=("all",)),
            lifetime_s=3600.0,
        )
        await wait_for_services(cluster)
        counts.clear()
        await asyncio.sleep(SPAN_S)
        if counts["shop-pr1_web"] > COMMANDS_PER_S / PREVIEW_WEIGHT * (SPAN_S + BURST_S):
            world.problem(f"violation: a preview took more than its share of checks: {counts}")
        if min(counts["web"], counts["shop-pr1_web"] * PREVIEW_WEIGHT) < 5 * SPAN_S:
            world.problem(f"violation: checks were starved: {counts}")


def _checking(name: str, replicas: int) -> ServiceSpec:
    health = HealthCheck(test=("CMD", name), interval_ns=SECOND_NS // 10)
    task = TaskSpec(run=RunSpec(command=("serve",), health=health))
    return ServiceSpec(name=name, task=task, replicas=replicas)
