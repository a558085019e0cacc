"""A chain of services whose monitor periods overlap, and a job that must wait for all of them.

The first service has the longest monitor period, so the job cannot rely on its direct dependency.
"""

from __future__ import annotations

import asyncio
from itertools import pairwise

from skep.domain.base import SECOND_NS
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import (
    HealthCheck,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    UpdatePolicy,
)
from skep.manager.database.store.core.tables import Tables
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.operator_services import with_release
from tests.sim.environment.world import World
from tests.sim.scenarios.stacks import check_stack_consistent, wait_for_update
from tests.sim.scenarios.updates import start_cluster

MONITOR_S = {"api": 10, "web": 1, "proxy": 1}
JOB = "report"


async def monitor_periods(world: World) -> None:
    """Deploy a good release, and then one whose first service crashes after the others have it."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        client = await start_cluster(cluster)
        for release in ("r1", "r2"):
            await client.stacks.deploy(_build_stack(release))
            await wait_for_update(world, cluster)
        await client.stacks.deploy(_build_stack("r3"))
        await world.eventually(
            "proxy has the release while api is monitored",
            lambda: _is_overlapping(_get_tables(cluster)),
            within_s=MONITOR_S["api"],
        )
        await asyncio.sleep(2 * MONITOR_S["proxy"])
        crashing = _find_latest_task(_get_tables(cluster), "api")
        for worker in cluster.workers:
            worker.host.crash(crashing.id)
        await wait_for_update(world, cluster)
        check_stack_consistent(world, cluster)
        _check_rollback(world, _get_tables(cluster))


def _build_stack(release: str) -> StackSpec:
    health = HealthCheck(test=("CMD", "true"), interval_ns=5 * SECOND_NS)
    services = [
        ServiceSpec(
            name=name,
            task=TaskSpec(run=RunSpec(command=(name,), health=health)),
            update=UpdatePolicy(monitor_ns=monitor_s * SECOND_NS),
        )
        for name, monitor_s in MONITOR_S.items()
    ]
    task = TaskSpec(run=RunSpec(command=(JOB,)))
    services.append(ServiceSpec(name=JOB, mode=ServiceMode.REPLICATED_JOB, task=task))
    return StackSpec(
        name="shop",
        services=tuple(with_release(spec, release) for spec in services),
        dependencies=tuple(
            Dependency(service=name, on=on, condition=Condition.HEALTHY)
            for on, name in pairwise((*MONITOR_S, JOB))
        ),
    )


def _get_tables(cluster: SimCluster) -> Tables:
    leader = cluster.leader()
    assert leader is not None
    return leader.store.tables


def _find_latest_task(tables: Tables, name: str) -> Task:
    tasks = (task for task in tables.all(Task) if task.service_name == name)
    return max(tasks, key=lambda task: task.created_at_ns)


def _is_overlapping(tables: Tables) -> bool:
    services = (tables.named(Service, name) for name in ("api", "proxy"))
    return all(row and row.update and row.update.state is UpdateState.UPDATING for row in services)


def _check_rollback(world: World, tables: Tables) -> None:
    stack = tables.named(Stack, "shop")
    if not (stack and stack.update and stack.update.state is UpdateState.ROLLBACK_COMPLETED):
        world.problem("violation: the stack was not rolled back")
    for on, name in pairwise(MONITOR_S):
        healthy_at_ns = _find_latest_task(tables, on).healthy_at_ns
        if healthy_at_ns is None or _find_latest_task(tables, name).created_at_ns < healthy_at_ns:
            world.problem(f"violation: {name} is restored before {on} is healthy again")
