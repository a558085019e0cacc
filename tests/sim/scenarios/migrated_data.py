"""Failing releases of a stack with a database, while leaders and machines are lost.

Each release upgrades the database, which migrates its files as soon as its process starts. Some
releases are deployed before the previous one has finished. No process of an earlier release may
ever start on the migrated files.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from functools import partial
from random import Random

from skep.client.errors import ClientError
from skep.domain.base import SECOND_NS
from skep.domain.messages.session import Assignment
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import (
    HealthCheck,
    RunSpec,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.environment.world import World
from tests.sim.scenarios.stacks import check_stack_consistent, inject_random_outage, wait_for_update
from tests.sim.scenarios.updates import start_cluster

RELEASES = 5
POLICY = UpdatePolicy(monitor_ns=SECOND_NS, healthy_deadline_ns=20 * SECOND_NS)
# Failure modes of the database and the web service.
FAILURES = ((None, Bad.CRASH), (None, Bad.IMAGE), (Bad.CRASH, None), (Bad.IMAGE, None))

OnStart = Callable[[Assignment, Mapping[str, bytes]], None]


class DataFormat:
    """Tracks the latest release that has started on the database's files."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._release = 0

    def start(self, check: OnStart, assignment: Assignment, files: Mapping[str, bytes]) -> None:
        """Run the cluster's `check` on a starting process, and check for a downgrade."""
        check(assignment, files)
        if assignment.task.service_name != "db":
            return
        release = int(assignment.spec.task.run.command[1])
        if release < self._release:
            problem = f"release {release} of db starts on data of release {self._release}"
            self._world.problem(f"violation: {problem}")
        self._release = max(release, self._release)


async def migrated_data(world: World) -> None:
    """Deploy one good release, several bad ones, and a good one."""
    rng = world.rng("migrated data")
    with errors_are_problems(world):
        cluster = SimCluster(world)
        data = DataFormat(world)
        for worker in cluster.workers:
            worker.host.on_start = partial(data.start, worker.host.on_start)
        client = await start_cluster(cluster)
        await client.stacks.deploy(_draw_release(rng, 0, None, None))
        await wait_for_update(world, cluster)
        for number in range(1, RELEASES):
            with contextlib.suppress(ClientError):
                await client.stacks.deploy(_draw_release(rng, number, *rng.choice(FAILURES)))
            await asyncio.sleep(rng.uniform(0.0, 2.0))
            inject_random_outage(world, cluster, rng)
            if rng.random() < 0.7:
                await wait_for_update(world, cluster)
                check_stack_consistent(world, cluster)
        await client.stacks.deploy(_draw_release(rng, RELEASES, None, None))
        await wait_for_update(world, cluster)
        check_stack_consistent(world, cluster)


def _draw_release(rng: Random, number: int, db: Bad | None, web: Bad | None) -> StackSpec:
    """Return a release of both services. Without a dependency, rollback races the database's
    start.
    """
    volume = Mount(kind=MountKind.VOLUME, source="data", target="/data")
    services = (_service("db", number, db, volume), _service("web", number, web))
    order = (Dependency(service="web", on="db", condition=Condition.HEALTHY),)
    return StackSpec(name="shop", services=services, dependencies=rng.choice((order, ())))


def _service(name: str, number: int, bad: Bad | None, *mounts: Mount) -> ServiceSpec:
    health = HealthCheck(test=("CMD", "true"), interval_ns=SECOND_NS, timeout_ns=SECOND_NS)
    run = RunSpec(
        command=(name, str(number)), health=health, mounts=mounts, stop_grace_ns=2 * SECOND_NS
    )
    spec = ServiceSpec(name=name, task=TaskSpec(run=run), update=POLICY, rollback=POLICY)
    return with_release(spec, f"r{number}", bad)
