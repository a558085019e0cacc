"""A task's own name must resolve on every machine of its network from its start to its exit."""

from __future__ import annotations

import asyncio

from skep.domain.base import SECOND_NS
from skep.domain.spec.service import (
    HealthCheck,
    NetworkSpec,
    NetworkUse,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.netproxy.network.core.names import lookup
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.attachments import POLL_INTERVAL_S, wait_for_networks
from tests.sim.scenarios.updates import READY_WITHIN_S, start_cluster

REPLICAS = 2


async def own_names(world: World) -> None:
    """Update members that are slow to become healthy and to stop, while checking their names."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        client = await start_cluster(cluster)
        await client.networks.create(NetworkSpec(name="net"))
        health = HealthCheck(test=("CMD", "true"), interval_ns=SECOND_NS)
        run = RunSpec(command=("db",), health=health, stop_grace_ns=2 * SECOND_NS)
        spec = ServiceSpec(
            name="db",
            replicas=REPLICAS,
            task=TaskSpec(run=run, networks=(NetworkUse(network="net"),)),
            update=UpdatePolicy(order=UpdateOrder.STOP_FIRST, monitor_ns=0),
        )
        await client.services.create(with_release(spec, "first", Bad.STOP))
        await wait_for_networks(cluster)
        await client.services.update("db", with_release(spec, "second"))
        deadline = world.now() + READY_WITHIN_S
        missing: set[str] = set()
        while cluster.starts["db.1"] + cluster.starts["db.2"] < 2 * REPLICAS:
            await asyncio.sleep(POLL_INTERVAL_S)
            # Other machines may learn of a change a few milliseconds after the task's own.
            before, missing = missing, _find_missing_names(cluster)
            if lasting := before & missing:
                raise Violation("; ".join(sorted(lasting)))
            if world.now() > deadline:
                raise Violation("the update did not finish")
        await wait_for_networks(cluster)


def _find_missing_names(cluster: SimCluster) -> set[str]:
    """Describe each name of a running process that does not lead to it on some machine."""
    machines = [worker for worker in cluster.workers if worker.host.assignments()]
    tasks = [assignment.task for worker in machines for assignment in worker.host.assignments()]
    return {
        f"{name} does not resolve to the running task {task.id}"
        for worker in machines
        for task in tasks
        for attachment in task.attachments
        for name in (task.name, "members.db")
        if (match := lookup(worker.kernel.zones, [attachment.network_id], name)) is None
        or attachment.address not in match[1].addresses
    }
