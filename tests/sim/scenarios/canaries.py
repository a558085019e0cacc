"""Manual canary and blue-green releases, while machines are drained and lost and leaders change.

Until a user decides, every slot must get its stable task back. The traffic checker verifies that no
machine routes to a revision that has no share.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from random import Random

from skep.client import Cluster, FailedPrecondition
from skep.domain.base import SECOND_NS, replace
from skep.domain.canary_tasks import count_canary_tasks
from skep.domain.messages.endpoints import is_serving
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service
from skep.domain.spec.canary import CanaryPolicy, UpdateStrategy
from skep.domain.spec.service import (
    NetworkSpec,
    NetworkUse,
    Port,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdatePolicy,
)
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.environment.world import World
from tests.sim.scenarios.stacks import inject_random_outage
from tests.sim.scenarios.updates import start_cluster

SETTLED_S = 120.0
POLICIES = (
    CanaryPolicy(strategy=UpdateStrategy.BLUE_GREEN, keep_old_ns=3 * SECOND_NS),
    CanaryPolicy(strategy=UpdateStrategy.CANARY, share=50),
    CanaryPolicy(strategy=UpdateStrategy.CANARY, share=0),
)
SPEC = ServiceSpec(
    name="web",
    replicas=3,
    task=TaskSpec(
        run=RunSpec(command=("web",), stop_grace_ns=SECOND_NS),
        networks=(NetworkUse(network="front"),),
    ),
    ports=(Port(target=80, published=8080),),
    update=UpdatePolicy(monitor_ns=2 * SECOND_NS),
)


async def canaries(world: World) -> None:
    """Disturb and then decide a release with each policy, and finally try one that crashes."""
    rng = world.rng("canaries")
    with errors_are_problems(world):
        cluster = SimCluster(world)
        client = await start_cluster(cluster)
        await client.networks.create(NetworkSpec(name="front"))
        stable = (await client.services.create(SPEC)).task_revision
        await _wait_until_released(cluster, stable)
        for number, policy in enumerate(POLICIES):
            new = await start_release(client, SPEC.name, f"r{number}", policy)
            await _disturb(cluster, client, rng)
            if rng.random() < 0.3:
                new = await start_release(client, SPEC.name, f"r{number}b", policy)
            await _wait_for_both(cluster, stable, new)
            inject_random_outage(world, cluster, rng)
            if await decide(client, SPEC.name, rng):
                stable = new
            await _wait_until_released(cluster, stable)
        await start_release(client, SPEC.name, "last", rng.choice(POLICIES), Bad.CRASH)
        await _wait_until_released(cluster, stable)


async def replaced_canary(world: World) -> None:
    """Replace a canary that is slow to stop. Without faults, no slot may stop serving."""
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True, managers=1)
        client = await start_cluster(cluster)
        await client.networks.create(NetworkSpec(name="front"))
        stable = (await client.services.create(SPEC)).task_revision
        await _wait_until_released(cluster, stable)
        for release in ("r1", "r2"):
            new = await start_release(client, SPEC.name, release, POLICIES[1], Bad.STOP)
            await _wait_for_both(cluster, stable, new)
            # On the same node, the next canary would wait for this one to exit.
            for process in (row for row in cluster.list_running() if row.task.revision == new):
                await client.nodes.update(process.machine, availability=Availability.PAUSE)


async def start_release(
    client: Cluster, name: str, release: str, policy: CanaryPolicy, bad: Bad | None = None
) -> int:
    """Start a release of a service, and return its task revision."""
    service = await client.services.change(
        name, lambda spec: replace(with_release(spec, release, bad), canary=policy)
    )
    return service.task_revision


async def decide(client: Cluster, name: str, rng: Random) -> bool:
    """Promote or abort a service's release, if it has one. Return whether it was promoted."""
    with contextlib.suppress(FailedPrecondition):
        if rng.random() < 0.6:
            await client.services.promote(name)
            return True
    with contextlib.suppress(FailedPrecondition):
        await client.services.abort(name)
    return False


async def _disturb(cluster: SimCluster, client: Cluster, rng: Random) -> None:
    await asyncio.sleep(rng.uniform(0.0, 4.0))
    node = rng.choice(cluster.workers).name
    await client.nodes.update(node, availability=Availability.DRAIN)
    await client.services.scale(SPEC.name, rng.randint(1, 4))
    inject_random_outage(cluster.world, cluster, rng)
    await asyncio.sleep(rng.uniform(0.0, 8.0))
    await client.nodes.update(node, availability=Availability.ACTIVE)


def _observe(cluster: SimCluster) -> tuple[Service | None, Counter[int]]:
    """Return the service and its number of serving tasks by revision."""
    leader = cluster.leader()
    service = None if leader is None else leader.store.tables.named(Service, SPEC.name)
    tasks = leader.store.tables.tasks_of_service(service.id) if leader and service else ()
    return service, Counter(task.revision for task in tasks if is_serving(task))


async def _wait_for_both(cluster: SimCluster, stable: int, new: int) -> None:
    def is_ready() -> bool:
        service, counts = _observe(cluster)
        if service is None or not service.is_awaiting_promotion:
            return False
        replicas = service.spec.replicas
        return counts == {stable: replicas, new: count_canary_tasks(service.spec, replicas, 0)}

    await cluster.world.eventually("both revisions have their tasks", is_ready, within_s=SETTLED_S)


async def _wait_until_released(cluster: SimCluster, revision: int) -> None:
    def is_released() -> bool:
        service, counts = _observe(cluster)
        if service is None or (service.update is not None and service.update.state.is_active):
            return False
        return counts == {revision: service.spec.replicas}

    await cluster.world.eventually(
        f"only revision {revision} runs", is_released, within_s=SETTLED_S
    )
