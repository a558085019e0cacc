"""A crowded cluster is rebalanced while leaders crash, and one empty node cannot start tasks.

No service may ever run fewer tasks than it has replicas. Once the node is repaired, one run must
even out the nodes, and a second run must move nothing.
"""

from __future__ import annotations

from collections import Counter

import pytest

from skep.client import Cluster
from skep.client.errors import FailedPrecondition
from skep.domain.rows.nodes import Availability
from skep.domain.rows.operations import OperationKind
from skep.domain.spec.service import DisruptionBudget, RunSpec, ServiceSpec, StackSpec, TaskSpec
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.engine import TaskBehavior
from tests.sim.environment.world import World
from tests.sim.scenarios.reboots import crash_leaders
from tests.sim.scenarios.updates import start_cluster, wait_for_services

REPLICA_LOST = "rebalancing has reduced the number of running replicas"


async def rebalance(world: World) -> None:
    """Fill two empty nodes, one of which is broken at first."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        client = await start_cluster(cluster)
        empty = cluster.workers[:2]
        for worker in empty:
            await client.nodes.update(worker.name, availability=Availability.PAUSE)
        replicas = {"shop_web": len(cluster.workers), "shop_api": 2, "shop_cron": 1}
        task = TaskSpec(run=RunSpec(command=("web",)))
        budgets = {"shop_web": DisruptionBudget(max_unavailable=0)}
        specs = (
            ServiceSpec(name=name, task=task, replicas=n, disruption_budget=budgets.get(name))
            for name, n in replicas.items()
        )
        await client.stacks.deploy(StackSpec(name="shop", services=tuple(specs)))
        await client.stacks.wait("shop", timeout_s=120)
        for worker in empty:
            await client.nodes.update(worker.name, availability=Availability.ACTIVE)

        def check() -> None:
            running = Counter(process.assignment.spec.name for process in cluster.list_running())
            if Counter(replicas) - running:
                world.problem(f"violation: {REPLICA_LOST}")
            world.after(0.2, check)

        check()
        crash_leaders(cluster)
        empty[0].host.behavior = TaskBehavior(start_error=1.0, is_final=1.0, mean_call_s=1.0)
        with pytest.raises(FailedPrecondition, match=f"was not moved to {empty[0].name}"):
            await run_rebalance(client)
        empty[0].host.behavior = TaskBehavior()
        await run_rebalance(client)
        await wait_for_services(cluster)
        nodes = Counter(process.assignment.task.node_id for process in cluster.list_running())
        assert len(nodes) == len(cluster.workers), nodes
        assert max(nodes.values()) - min(nodes.values()) <= 1, nodes
        assert await run_rebalance(client) == 0


async def run_rebalance(client: Cluster) -> int:
    """Rebalance the cluster, and return the number of tasks that were moved."""
    started = await client.operations.start(OperationKind.REBALANCE)
    run = (await client.operations.wait(started.id)).rebalance
    assert run is not None
    return run.moved
