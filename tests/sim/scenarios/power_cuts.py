"""Power cuts of a whole cluster and of single machines.

After a cut, the machines return in any order, and the managers may have no quorum at first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from functools import partial

from skep.domain.base import SECOND_NS
from skep.domain.messages.session import Assignment
from skep.domain.rows.nodes import Availability
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import (
    HealthCheck,
    Placement,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    StackSpec,
    TaskSpec,
)
from skep.manager.operations.schedules import SPREAD_INTERVAL_NS
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment.world import World
from tests.sim.scenarios.reboots import crash_leaders
from tests.sim.scenarios.returning_nodes import all_converged
from tests.sim.scenarios.updates import start_cluster, wait_for_services

STARTED_EARLY = "a task has started before its dependency"
SPREAD = "a replica moves back"
MOVED_TOO_MUCH = "more than one task was moved after a failover"
CUTS = 3
RECOVERED_WITHIN_S = 120.0
NEEDS = {"shop_web": "shop_api", "shop_api": "shop_db"}
_OnStart = Callable[[Assignment, Mapping[str, bytes]], None]


async def boot_order(world: World) -> None:
    """No task of a chain may start before its dependency, or run out of restart attempts."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        client = await start_cluster(cluster)
        run = RunSpec(command=("serve",), health=HealthCheck(test=("CMD", "true")))
        task = TaskSpec(run=run, restart=RestartPolicy(max_attempts=1))
        pinned = TaskSpec(run=run, placement=Placement(constraints=("node.hostname==w1",)))
        specs = (
            ServiceSpec(name="shop_db", task=pinned),
            *(ServiceSpec(name=name, task=task, replicas=2) for name in NEEDS),
        )
        order = (Dependency(service=a, on=b, condition=Condition.HEALTHY) for a, b in NEEDS.items())
        await client.stacks.deploy(StackSpec(name="shop", services=specs, dependencies=(*order,)))
        await client.stacks.wait("shop", timeout_s=120)

        def list_running() -> list[str]:
            return [process.assignment.spec.name for process in cluster.list_running()]

        def check(start: _OnStart, assignment: Assignment, given: Mapping[str, bytes]) -> None:
            start(assignment, given)
            needed = NEEDS.get(assignment.spec.name)
            if needed and needed not in list_running():
                world.problem(f"violation: {STARTED_EARLY}: {assignment.task.name}")

        for worker in cluster.workers:
            worker.host.on_start = partial(check, worker.host.on_start)
        rng, machines = world.rng("power"), sorted({item.machine for item in cluster.processes})
        for _ in range(CUTS):
            cut_power(cluster, machines)
            for machine in rng.sample(machines, len(machines)):
                await asyncio.sleep(rng.choice((0.0, 1.0, 10.0)))
                restore_power(cluster, machine)
            await world.eventually(
                "all tasks run again",
                lambda: len(list_running()) == 5 and all_converged(cluster),
                within_s=RECOVERED_WITHIN_S,
            )


async def spreading(world: World) -> None:
    """After a failover, one replica must move back while leaders crash, and nothing else may."""
    with errors_are_problems(world):
        cluster = SimCluster(world, workers=2)
        client = await start_cluster(cluster)
        task = TaskSpec(run=RunSpec(command=("serve",)))
        await client.nodes.update("w2", availability=Availability.PAUSE)
        await client.services.create(ServiceSpec(name="together", task=task, replicas=2))
        await wait_for_services(cluster)
        await client.nodes.update("w2", availability=Availability.ACTIVE)
        await client.services.create(ServiceSpec(name="web", task=task, replicas=4))
        await wait_for_services(cluster)

        def count(name: str) -> list[int]:
            tasks = (worker.host.assignments() for worker in cluster.workers)
            return [sum(item.spec.name == name for item in items) for items in tasks]

        cut_power(cluster, ["w2"])
        await world.eventually("a failover", lambda: count("web") == [4, 0], within_s=60.0)
        crash_leaders(cluster)
        restore_power(cluster, "w2")
        await world.eventually(SPREAD, lambda: count("web") == [3, 1], within_s=RECOVERED_WITHIN_S)
        await asyncio.sleep(2 * SPREAD_INTERVAL_NS / SECOND_NS)
        if (count("web"), count("together")) != ([3, 1], [2, 0]):
            world.problem(f"violation: {MOVED_TOO_MUCH}")


def cut_power(cluster: SimCluster, machines: Iterable[str]) -> None:
    """Cut the power of machines at the same instant."""
    for machine in machines:
        for process in (item for item in cluster.processes if item.machine == machine):
            process.crash(is_power_lost=True)


def restore_power(cluster: SimCluster, machine: str) -> None:
    """Boot a machine."""
    for process in (item for item in cluster.processes if item.machine == machine):
        process.boot()
