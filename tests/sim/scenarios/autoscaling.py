"""Two services scale on CPU and on a queue, while nodes fall silent and leaders are lost."""

from __future__ import annotations

import asyncio

from skep.domain.base import SECOND_NS
from skep.domain.rows.objects import Service
from skep.domain.spec.autoscale import AutoscaleSpec, QueueSpec
from skep.domain.spec.service import Placement, RunSpec, ServiceSpec, TaskSpec
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.load import Load
from tests.sim.environment.world import World
from tests.sim.scenarios.stacks import inject_random_outage
from tests.sim.scenarios.updates import start_cluster

QUEUE_URL = "http://broker/length"
DELAY_NS = 10 * SECOND_NS
ON_CPU = AutoscaleSpec(max_replicas=8, cpu_percent=50, scale_down_delay_ns=DELAY_NS, warmup_ns=0)
ON_QUEUE = AutoscaleSpec(
    min_replicas=0,
    max_replicas=3,
    queue=QueueSpec(url=QUEUE_URL, target=10, interval_ns=5 * SECOND_NS),
    scale_down_delay_ns=DELAY_NS,
    idle_timeout_ns=DELAY_NS,
)
SCALED_WITHIN_S = 120.0


async def wait_for_counts(cluster: SimCluster, **counts: int) -> None:
    """Wait until each named service has a replica count, and that many processes."""

    def has_count(name: str, count: int) -> bool:
        leader = cluster.leader()
        service = leader.store.tables.named(Service, name) if leader else None
        running = sum(process.task.service_name == name for process in cluster.list_running())
        return service is not None and service.spec.replicas == count == running

    await cluster.world.eventually(
        f"the counts are {counts}",
        lambda: all(has_count(*item) for item in counts.items()),
        within_s=SCALED_WITHIN_S,
    )


async def autoscaling(world: World) -> None:
    """Scale up to the capacity, lose the metrics, scale down to zero, and wake again."""
    rng, run = world.rng("autoscaling"), RunSpec(command=("serve",), stop_grace_ns=SECOND_NS)
    task = TaskSpec(run=run, placement=Placement(max_replicas_per_node=1))
    with errors_are_problems(world):
        cluster = SimCluster(world)
        load = Load(cluster)
        load.cpus["web"], load.queues[QUEUE_URL] = 2.4, 25
        client = await start_cluster(cluster)
        await client.services.create(ServiceSpec(name="web", task=task, autoscale=ON_CPU))
        await client.services.create(ServiceSpec(name="mail", task=task, autoscale=ON_QUEUE))
        await wait_for_counts(cluster, web=5, mail=3)

        # The silent node's task keeps working, and no other node has capacity to replace it.
        silent = rng.choice(cluster.workers)
        silent.agent.pause()
        del load.queues[QUEUE_URL]
        await asyncio.sleep(30.0)
        silent.agent.resume()

        inject_random_outage(world, cluster, rng)
        load.cpus["web"], load.queues[QUEUE_URL] = 0.7, 0
        await wait_for_counts(cluster, web=2, mail=0)
        load.queues[QUEUE_URL] = 15
        await wait_for_counts(cluster, mail=2)
        for name in ("web", "mail"):
            assert len(await client.services.history(name)) == 1
