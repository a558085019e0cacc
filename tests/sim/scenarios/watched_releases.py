"""Releases that crash only after their rollout has completed, while leaders and machines are lost.

Each of them must be rolled back, but not while the database that it depends on is down. A good
release must stay deployed.
"""

from __future__ import annotations

import asyncio

from skep.client import Cluster
from skep.domain.base import SECOND_NS
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import RunSpec, ServiceSpec, StackSpec, TaskSpec, UpdatePolicy
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.environment.world import World
from tests.sim.scenarios.stacks import check_stack_consistent, inject_random_outage, wait_for_update
from tests.sim.scenarios.updates import start_cluster

# Several times as long as it takes to detect and confirm a crash loop.
OBSERVED_S = 90.0
ROLLED_BACK_WITHIN_S = 300.0


async def watched_releases(world: World) -> None:
    """Deploy two good releases and a bad one, and stop the database for a while."""
    rng = world.rng("watched releases")
    with errors_are_problems(world):
        cluster = SimCluster(world)
        client = await start_cluster(cluster)
        for number in (1, 2):
            await _deploy(world, cluster, client, _release(number, None))
        inject_random_outage(world, cluster, rng)
        await asyncio.sleep(OBSERVED_S)
        if (await client.stacks.get("shop")).revision != 2:
            world.problem("violation: a good release was rolled back")
        if (await _deploy(world, cluster, client, _release(3, Bad.LATE))).revision == 3:
            await client.services.scale("db", 0)
            await asyncio.sleep(OBSERVED_S)
            if (await client.stacks.get("shop")).revision != 3:
                world.problem("violation: a release was rolled back while its dependency was down")
            await client.services.scale("db", 1)
        inject_random_outage(world, cluster, rng)

        def is_rolled_back() -> bool:
            leader = cluster.leader()
            stack = None if leader is None else leader.store.tables.named(Stack, "shop")
            update = None if stack is None else stack.update
            return update is not None and update.state is UpdateState.ROLLBACK_COMPLETED

        what = "the crashing release is rolled back"
        await world.eventually(what, is_rolled_back, within_s=ROLLED_BACK_WITHIN_S)
        check_stack_consistent(world, cluster)


async def _deploy(world: World, cluster: SimCluster, client: Cluster, spec: StackSpec) -> Stack:
    await client.stacks.deploy(spec)
    await wait_for_update(world, cluster)
    return await client.stacks.get(spec.name)


def _release(number: int, bad: Bad | None) -> StackSpec:
    """Return a release of the web service that completes as soon as its task has started."""
    db, web = (
        ServiceSpec(
            name=name,
            task=TaskSpec(run=RunSpec(command=(name,), stop_grace_ns=2 * SECOND_NS)),
            update=UpdatePolicy(monitor_ns=0),
        )
        for name in ("db", "web")
    )
    return StackSpec(
        name="shop",
        services=(db, with_release(web, f"r{number}", bad)),
        dependencies=(Dependency(service="web", on="db", condition=Condition.STARTED),),
    )
