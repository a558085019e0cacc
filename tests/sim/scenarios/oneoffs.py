"""One-off runs of a database's default command, while leaders and machines are lost.

A run must start at most once, and must never run alongside the database.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.oneoffs import StartOneOffRequest
from skep.domain.rows.objects import Service, Task
from skep.domain.spec.service import RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.domain.spec.storage import Mount, MountKind
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment.world import World
from tests.sim.scenarios.stacks import inject_random_outage
from tests.sim.scenarios.updates import start_cluster

ROUNDS = 3
WITHIN_S = 120.0
# Longer than any outage.
RECOVERY_S = 30


async def one_off_runs(world: World) -> None:
    """Stop the database, run its default command, and start the database again at once.

    In the last round, another service takes over its volume instead.
    """
    rng = world.rng("one-off runs")
    mount = Mount(kind=MountKind.VOLUME, source="data", target="/data")
    run = RunSpec(command=("db",), stop_grace_ns=SECOND_NS, mounts=(mount,))
    db = ServiceSpec(name="db", task=TaskSpec(run=run))
    emptied = replace(db, replicas=0, task=TaskSpec(run=replace(run, mounts=())))
    with errors_are_problems(world):
        cluster = SimCluster(world)
        client = await start_cluster(cluster)
        seen: dict[str, set[str]] = {}

        def processes() -> list[str]:
            hosts = (worker.host for worker in cluster.workers)
            tasks = [row.task for host in hosts for row in host.assignments()]
            for task in tasks:
                seen.setdefault(task.service_name, set()).add(task.id)
            names = [task.service_name for task in tasks]
            if len(names) > 1:
                world.problem(f"violation: {' runs alongside '.join(names)}")
            return names

        def in_store(condition: Callable[[list[Task], list[Service]], bool]) -> bool:
            processes()
            leader = cluster.leader()
            tables = None if leader is None else leader.store.tables
            return tables is not None and condition([*tables.all(Task)], [*tables.all(Service)])

        def is_stopped() -> bool:
            return in_store(lambda tasks, _: all(task.is_terminal for task in tasks))

        def are_runs_finished() -> bool:
            return in_store(
                lambda _, rows: all(row.one_off.finished_at_ns for row in rows if row.one_off)
            )

        # The first run precedes its service.
        stack = StackSpec(name="shop", services=(db,))
        first = StartOneOffRequest(request_id="", ref="db")
        await client.stacks.deploy(stack, partial=True, run=first)
        await client.stacks.deploy(stack)
        for number in range(1, ROUNDS + 1):
            await world.eventually("db runs", lambda: processes() == ["db"], within_s=WITHIN_S)
            await client.services.scale("db", 0)
            await world.eventually("db has stopped", is_stopped, within_s=WITHIN_S)
            started = await client.runs.start("db")
            if number < ROUNDS:
                await client.services.scale("db", 1)
            else:
                services = (emptied, replace(db, name="heir"))
                await client.stacks.deploy(replace(stack, services=services))
            inject_random_outage(world, cluster, rng)
            await world.eventually("the run finishes", are_runs_finished, within_s=WITHIN_S)
            for _ in range(RECOVERY_S):
                await asyncio.sleep(1.0)
                processes()
            if seen.get(started.name, set()) - {started.task.id}:
                world.problem(f"violation: {started.name} was repeated")
        await world.eventually("the heir runs", lambda: processes() == ["heir"], within_s=WITHIN_S)
