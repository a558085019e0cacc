"""Docker daemons restart, stop and hang, and a disk fills up, while the agents send heartbeats."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from skep.client import Cluster
from skep.domain.base import TaskId, replace
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task
from skep.domain.rows.problems import ProblemCode
from skep.domain.rows.states import FAILURES
from skep.domain.spec.service import (
    DOCKER,
    Placement,
    Port,
    RestartPolicy,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from skep.domain.spec.storage import Mount, MountKind
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.engine import READY_CHECK
from tests.sim.cluster.machine import Worker
from tests.sim.environment.world import World
from tests.sim.scenarios.updates import start_cluster, wait_for_services

RESTART_S = 12.0
# The documented limits for READY_CHECK, with a second for the report.
UNKNOWN_WITHIN_S, STALLED_WITHIN_S = 29.0, 11.0
LASTING_S = 70.0
TASK = TaskSpec(
    run=RunSpec(image="web", ready=READY_CHECK), engine=DOCKER, restart=RestartPolicy(delay_ns=0)
)
WEB = ServiceSpec(name="web", task=TASK, ports=(Port(target=80, published=8080),))


class _Site:
    """A cluster with one task of `WEB` on each worker."""

    def __init__(self, cluster: SimCluster, client: Cluster) -> None:
        self.cluster, self.client, self.world = cluster, client, cluster.world

    def tasks(self, name: str = WEB.name) -> list[Task]:
        leader = self.cluster.leader()
        tasks = () if leader is None else leader.store.tables.all(Task)
        return [task for task in tasks if task.service_name == name]

    def processes(self, *workers: Worker) -> set[TaskId]:
        hosts = (worker.host for worker in workers or self.cluster.workers)
        return {a.task.id for h in hosts for a in h.assignments() if a.spec.name == WEB.name}

    def backends(self) -> set[TaskId]:
        """Return the tasks to which any node forwards the published port."""
        plans = (worker.kernel.plan for worker in self.cluster.workers)
        return {c.task_id for p in plans for item in p.listeners for c in item.candidates}

    def busiest(self) -> Worker:
        return max(self.cluster.workers, key=lambda worker: len(self.processes(worker)))

    async def expect(self, what: str, holds: Callable[[], bool], within_s: float) -> None:
        await self.world.eventually(what, holds, within_s=within_s)

    async def expect_problem(self, name: str, code: ProblemCode) -> None:
        view = await self.client.services.get(name)
        is_green = view.is_converged and code is ProblemCode.DEGRADED
        if is_green or all(problem.cause.code is not code for problem in view.problems):
            self.world.problem(f"violation: {name} is not shown as {code.value}")

    @contextmanager
    def without_losses(self) -> Iterator[None]:
        """Check that the service never has fewer processes than now."""
        count, is_active = len(self.processes()), True

        def check() -> None:
            if is_active and len(self.processes()) < count:
                self.world.problem("violation: a task stopped before its replacement was ready")

        self.world.always(check)
        yield
        is_active = False


async def _start(world: World) -> _Site:
    cluster = SimCluster(world, managers=1, workers=3)
    for worker in cluster.workers:
        worker.engines = (DOCKER,)
    site = _Site(cluster, await start_cluster(cluster))
    await site.client.services.create(replace(WEB, replicas=len(cluster.workers)))
    await wait_for_services(cluster)
    return site


async def brief_engine_outages(world: World) -> None:
    """Restart all engines, and then place tasks while one engine has only just failed."""
    with errors_are_problems(world):
        site = await _start(world)
        await _restart_all(site)
        worker = world.rng("outages").choice(site.cluster.workers)
        for fault in (worker.host.daemon.hang, worker.host.daemon.stop):
            await _crash_without_engine(site, worker, fault)
        await _assign_to_hung_engine(site, worker)
        await _wait_for_engine(site, worker)


async def _restart_all(site: _Site) -> None:
    before = site.tasks()
    for worker in site.cluster.workers:
        worker.host.daemon.stop()
    await asyncio.sleep(RESTART_S)
    is_converged = (await site.client.services.get(WEB.name)).is_converged
    for worker in site.cluster.workers:
        worker.host.daemon.resume()
    await asyncio.sleep(RESTART_S)
    if not is_converged or not {t.id for t in before} == site.backends() == site.processes():
        site.world.problem("violation: an engine's restart disturbed the service")


async def _crash_without_engine(site: _Site, worker: Worker, fault: Callable[[], None]) -> None:
    (task_id,) = site.processes(worker)
    fault()
    worker.host.crash(task_id)
    await site.expect("the replacement avoids the engine", lambda: len(site.processes()) == 3, 2.0)
    worker.host.daemon.resume()
    await asyncio.sleep(2.0)
    for replicas in (2, 3):
        # This moves a task back to the worker.
        await site.client.services.scale(WEB.name, replicas)
        await wait_for_services(site.cluster)


async def _assign_to_hung_engine(site: _Site, worker: Worker) -> None:
    worker.host.daemon.hang()
    await site.client.services.scale(WEB.name, 6)
    await site.expect("an unstarted task moves", lambda: len(site.backends()) == 6, 9.0)
    worker.host.daemon.resume()
    await wait_for_services(site.cluster)
    await asyncio.sleep(2.0)


async def _wait_for_engine(site: _Site, worker: Worker) -> None:
    worker.host.daemon.stop()
    await site.client.services.create(ServiceSpec(name="agent", task=TASK, mode=ServiceMode.GLOBAL))
    await asyncio.sleep(25.0)
    if any(task.status.state in FAILURES for task in site.tasks("agent")):
        site.world.problem("violation: an outage used up a task's attempts")
    await site.expect_problem("agent", ProblemCode.ENGINE_UNAVAILABLE)
    worker.host.daemon.resume()
    await wait_for_services(site.cluster)


async def lasting_engine_outages(world: World) -> None:
    """Lose one engine and then all of them for more than a minute, and stall an agent."""
    with errors_are_problems(world):
        site = await _start(world)
        worker = world.rng("outages").choice(site.cluster.workers)
        run = RunSpec(
            image="db", mounts=(Mount(kind=MountKind.VOLUME, source="data", target="/data"),)
        )
        placement = Placement(constraints=(f"node.hostname == {worker.name}",))
        task = TaskSpec(run=run, engine=DOCKER, placement=placement)
        await site.client.services.create(ServiceSpec(name="db", task=task))
        await wait_for_services(site.cluster)
        with site.without_losses():
            await _lose_one(site, worker)
            await _lose_all(site)
    # From here on, an agent logs errors because it cannot save its state.
    await _stall_agent(site, site.busiest())


async def _lose_one(site: _Site, worker: Worker) -> None:
    (task_id,), databases = site.processes(worker), site.tasks("db")
    site.world.rng("faults").choice((worker.host.daemon.stop, worker.host.daemon.hang))()
    await asyncio.sleep(UNKNOWN_WITHIN_S)
    await site.expect_problem(WEB.name, ProblemCode.DEGRADED)
    if task_id in site.backends():
        site.world.problem("violation: a task of unknown health is preferred to healthy tasks")

    def is_replaced() -> bool:
        return len(site.backends()) == 3 and not any(
            task.is_wanted for task in site.tasks() if task.id == task_id
        )

    await site.expect("a stateless task is replaced", is_replaced, LASTING_S - UNKNOWN_WITHIN_S)
    await site.expect_problem("db", ProblemCode.ENGINE_UNAVAILABLE)
    if [task for task in site.tasks("db") if task.is_wanted] != databases:
        site.world.problem("violation: a task with storage was replaced")
    worker.host.daemon.resume()
    await wait_for_services(site.cluster)


async def _lose_all(site: _Site) -> None:
    before, drained = site.processes(), site.busiest()
    for worker in site.cluster.workers:
        worker.host.daemon.stop()
    await asyncio.sleep(UNKNOWN_WITHIN_S)
    await site.client.nodes.update(drained.name, availability=Availability.DRAIN)
    await asyncio.sleep(10.0)
    await site.client.nodes.update(drained.name, availability=Availability.ACTIVE)
    await asyncio.sleep(LASTING_S - UNKNOWN_WITHIN_S)
    if site.backends() != before:
        site.world.problem("violation: no task gets traffic although none is known to have failed")
    for worker in site.cluster.workers:
        worker.host.daemon.resume()
    await asyncio.sleep(10.0)
    await wait_for_services(site.cluster)


async def _stall_agent(site: _Site, worker: Worker) -> None:
    task_id = min(site.processes(worker))
    worker.agent.disk.behavior.is_full = True
    worker.host.crash(task_id)
    await asyncio.sleep(STALLED_WITHIN_S)
    await site.expect_problem(WEB.name, ProblemCode.DEGRADED)
    if task_id in site.backends():
        site.world.problem("violation: a task of unknown health is preferred to healthy tasks")
    worker.agent.disk.behavior.make_room()
    await site.expect("the exit is reported", lambda: len(site.backends()) == 3, 20.0)
