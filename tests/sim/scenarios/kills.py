"""All replicas of a service fail their health checks at once, with and without managers.

Every task must be killed within a bound, no two kills may coincide, and a task that awaits its kill
must receive no traffic. Ingress routers must survive failures that last less than a minute.
"""

from __future__ import annotations

import asyncio
from itertools import pairwise

from skep.client.router_spec import Router, router_spec
from skep.domain.base import SECOND_NS, TaskId
from skep.domain.messages.endpoints import is_serving
from skep.domain.rows.objects import Task
from skep.domain.spec.service import PROCESS, HealthCheck, Port, RunSpec, ServiceSpec, TaskSpec
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment.world import World
from tests.sim.scenarios.updates import start_cluster

POLL_INTERVAL_S = 0.1
KILLED_WITHIN_S = 20.0
# The check's interval and the latency of a commit are subtracted from the nominal intervals.
MIN_INTERVAL_S = {True: 4.0, False: 1.5}
REPORTED_WITHIN_S = 3.0
ROUTER_SURVIVES_S, ROUTER_KILLED_WITHIN_S = 59.0, 45.0
HEALTH = HealthCheck(test=("CMD", "probe"), interval_ns=SECOND_NS, retries=1)
SPEC = ServiceSpec(
    name="web",
    replicas=3,
    task=TaskSpec(run=RunSpec(command=("serve",), health=HEALTH)),
    ports=(Port(target=80, published=8080),),
)


async def staggered_kills(world: World) -> None:
    """Make all tasks unhealthy, first with a leader and then after all managers have crashed."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        client = await start_cluster(cluster)
        await client.services.create(SPEC)
        for has_leader in (True, False):
            await world.eventually(
                "all tasks serve", lambda: len(_serving(cluster)) == SPEC.replicas, within_s=40.0
            )
            await asyncio.sleep(world.rng("kills").uniform(5.0, 6.0))
            tasks = _serving(cluster)
            for manager in () if has_leader else cluster.managers:
                world.nodes[manager].crash()
            times = await _fail_together(cluster, tasks)
            if any(b - a < MIN_INTERVAL_S[has_leader] for a, b in pairwise(times)):
                world.problem(f"violation: kills are not staggered: {times}")


async def unresponsive_routers(world: World) -> None:
    """All routers stop responding. One stays that way, and the rest recover within a minute."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        client = await start_cluster(cluster)
        await client.services.create(router_spec(Router(PROCESS, "traefik"), shares_machine=False))
        await world.eventually(
            "all routers serve",
            lambda: len(_serving(cluster)) == len(cluster.workers),
            within_s=40.0,
        )
        task_ids = _serving(cluster)
        hung, *slow = (
            process
            for worker in cluster.workers
            for task_id in sorted(task_ids)
            if (process := worker.host.find(task_id)) is not None
        )
        for process in (hung, *slow):
            process.sick_at = world.now()
        await asyncio.sleep(ROUTER_SURVIVES_S)
        for process in slow:
            process.sick_at = None
        await world.eventually(
            "the hung router is killed", lambda: hung.is_stopping, within_s=ROUTER_KILLED_WITHIN_S
        )
        if len(_serving(cluster) & task_ids) < len(slow):
            world.problem("violation: a router was killed within a minute")


def _serving(cluster: SimCluster) -> set[TaskId]:
    leader = cluster.leader()
    tasks = () if leader is None else leader.store.tables.all(Task)
    return {task.id for task in tasks if is_serving(task)}


async def _fail_together(cluster: SimCluster, task_ids: set[TaskId]) -> list[float]:
    """Make tasks unhealthy, and return the times at which they are signaled, in order."""
    world, started_at = cluster.world, cluster.world.now()
    alive = [
        process
        for worker in cluster.workers
        for task_id in sorted(task_ids)
        if (process := worker.host.find(task_id)) is not None
    ]
    for process in alive:
        process.sick_at = started_at
    times: list[float] = []
    while alive:
        await asyncio.sleep(POLL_INTERVAL_S)
        elapsed_s = world.now() - started_at
        times += [elapsed_s for process in alive if process.is_stopping]
        alive = [process for process in alive if not process.is_stopping]
        if elapsed_s > REPORTED_WITHIN_S and _serving(cluster) & task_ids:
            world.problem("violation: a task that awaits its kill receives traffic")
        if elapsed_s > KILLED_WITHIN_S:
            world.problem("violation: a kill was suppressed")
            break
    return times
