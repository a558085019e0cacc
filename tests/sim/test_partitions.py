"""Partitions that last longer than those of a storm, or coincide with another fault."""

from __future__ import annotations

import asyncio

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.spec.service import (
    NetworkSpec,
    NetworkUse,
    Placement,
    RunSpec,
    ServiceSpec,
    TaskSpec,
)
from tests.sim.checkers.clients import DEGRADED_WITHIN_S
from tests.sim.cluster.cluster import SimCluster
from tests.sim.cluster.engine import TaskBehavior
from tests.sim.cluster.watchdog import start_watchdog
from tests.sim.environment.world import World, simulate
from tests.sim.scenarios.updates import start_cluster, wait_for_services

TASK = TaskSpec(run=RunSpec(command=("serve",), stop_grace_ns=SECOND_NS))
UNKILLABLE = TaskBehavior(ignores_signal=1.0, unkillable_s=60.0)


def test_netproxy_leaves_a_manager_that_is_cut_off_from_the_others() -> None:
    async def scenario(world: World) -> None:
        cluster = SimCluster(world, workers=1)
        client = await start_cluster(cluster)
        progress = cluster.workers[0].progress
        await world.eventually("it connects", lambda: progress.applied_version > 0, within_s=10.0)
        managers = cluster.managers.items()
        (name,) = (name for name, node in managers if node.endpoints.list_netproxies())
        for other in ("operator", *sorted(cluster.managers.keys() - {name})):
            world.network.cut(name, other)
            world.network.cut(other, name)
        await client.services.create(ServiceSpec(name="web", task=TASK))
        await world.eventually(
            "it gets newer endpoints",
            lambda: progress.applied_version > cluster.managers[name].store.version,
            within_s=DEGRADED_WITHIN_S,
        )

    simulate("manager without a leader", scenario, 0)


@pytest.mark.parametrize("fault", ["dead agent", "unkillable process"])
def test_watchdog_fences_a_task_that_the_agent_does_not_stop(fault: str) -> None:
    async def scenario(world: World) -> None:
        cluster = SimCluster(world, managers=1, workers=2)
        client = await start_cluster(cluster)
        for worker in cluster.workers:
            start_watchdog(worker)
        task = replace(TASK, stop_after_disconnect_ns=8 * SECOND_NS)
        await client.services.create(ServiceSpec(name="db", task=task))
        await asyncio.sleep(15.0)
        assert cluster.starts["db.1"] == 1
        (home,) = (worker for worker in cluster.workers if worker.host.running())
        cluster.isolate(home.name)
        if fault == "dead agent":
            home.agent.crash()
        else:
            home.host.behavior = UNKILLABLE
        await world.eventually("it is replaced", lambda: cluster.starts["db.1"] == 2, within_s=30.0)

    simulate("watchdog", scenario, 0)


def test_process_of_a_deleted_task_is_not_a_client() -> None:
    async def scenario(world: World) -> None:
        cluster = SimCluster(world, managers=1, workers=2)
        client, lost = await start_cluster(cluster), cluster.workers[0]
        await client.networks.create(NetworkSpec(name="net"))
        for name, worker in zip(("web", "db"), cluster.workers, strict=True):
            placement = Placement(constraints=(f"node.hostname=={worker.name}",))
            task = replace(TASK, networks=(NetworkUse(network="net"),), placement=placement)
            await client.services.create(ServiceSpec(name=name, task=task))
        await wait_for_services(cluster)
        lost.host.behavior = UNKILLABLE
        cluster.isolate(lost.name)
        await client.services.remove("web")
        await asyncio.sleep(10.0)
        world.network.heal_all()
        await asyncio.sleep(2 * DEGRADED_WITHIN_S)
        assert lost.host.running()
        assert not lost.kernel.plan.vips

    simulate("deleted client", scenario, 0)
