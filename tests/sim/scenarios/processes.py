"""The Docker daemon is stopped, hung or forgetful, while its containers run, exit or must stop."""

from __future__ import annotations

import asyncio

from skep.domain.base import TaskId
from skep.domain.messages.endpoints import is_serving
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import DOCKER, RunSpec, ServiceMode, ServiceSpec, TaskSpec
from tests.sim.cluster import lifecycle
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.database_stacks import Databases
from tests.sim.cluster.databases import Kind
from tests.sim.cluster.engine import WORK_S
from tests.sim.environment.world import World
from tests.sim.scenarios.updates import start_cluster

DEAD_BUT_SERVING = "a task without processes is still serving"
ALIVE_BUT_FINISHED = "a task with processes is reported as finished"
NOT_STOPPED = "a task that must stop is still running"
REPEATED = "a job that had succeeded was not completed"
REPORTED_S = 1.0
# Longer than the databases' grace period, and than their replacement takes.
STOPPED_S = 15.0
RUN = TaskSpec(run=RunSpec(image="app:1"), engine=DOCKER)


async def unavailable_engine(world: World) -> None:
    """While the daemon is stopped or hung, one task dies, one is removed and a job succeeds."""
    with errors_are_problems(world):
        cluster = SimCluster(world, has_storage=True, workers=1)
        client, host = await start_cluster(cluster), cluster.workers[0].host
        for name in ("dies", "removed"):
            await client.services.create(ServiceSpec(name=name, task=RUN))
        job = ServiceSpec(name="job", mode=ServiceMode.REPLICATED_JOB, task=RUN)
        await client.services.create(job)
        await world.eventually("all tasks run", lambda: len(host.running()) == 3, within_s=30.0)
        ids = {row.task.service_name: row.task.id for row in host.assignments()}
        await asyncio.sleep(WORK_S[0] / 2)

        world.rng("fault").choice((host.daemon.stop, host.daemon.hang))()
        host.crash(ids["dies"])
        await asyncio.sleep(REPORTED_S)
        if is_serving(_read_task(cluster, ids["dies"])):
            world.problem(f"violation: {DEAD_BUT_SERVING}")
        await client.services.remove("removed")
        await asyncio.sleep(WORK_S[1])
        if ids["removed"] in host.running():
            world.problem(f"violation: {NOT_STOPPED}")
        if is_serving(_read_task(cluster, ids["job"])):
            world.problem(f"violation: {DEAD_BUT_SERVING}")

        host.daemon.resume()
        await asyncio.sleep(3 * REPORTED_S)
        is_complete = _read_task(cluster, ids["job"]).status.state is TaskState.COMPLETE
        if not is_complete or cluster.starts["job.0"] != 1:
            world.problem(f"violation: {REPEATED}")


async def forgetful_engine(world: World) -> None:
    """The daemon forgets a running database, which must then be replaced without an overlap.

    It also forgets the task of a global service, which is not replaced and must keep its state.
    """
    with errors_are_problems(world):
        databases, old = await _create_database(world)
        host = databases.home.host
        spec = ServiceSpec(name="everywhere", mode=ServiceMode.GLOBAL, task=RUN)
        await databases.client.services.create(spec)
        await world.eventually("both tasks run", lambda: len(host.running()) == 2, within_s=30.0)
        await asyncio.sleep(REPORTED_S)
        host.daemon.forget()
        await asyncio.sleep(REPORTED_S)
        if any(_read_task(databases.cluster, task_id).is_terminal for task_id in host.running()):
            world.problem(f"violation: {ALIVE_BUT_FINISHED}")
        await databases.client.services.remove(spec.name)
        await asyncio.sleep(STOPPED_S)
        await _expect_replacement(databases, old)


async def stray_writers(world: World) -> None:
    """A user restarts a database's exited container. Later, every record of another one is lost."""
    with errors_are_problems(world):
        databases, old = await _create_database(world)
        home = databases.home
        home.host.crash(old)
        # The agent sees the exit at once, and the replacement takes longer to start.
        await asyncio.sleep(0.01)
        home.host.revive(old)
        await asyncio.sleep(STOPPED_S)
        home.host.crash(old)
        await _expect_replacement(databases, old)

        (old,) = home.host.running()
        home.host.lose_record(old)
        home.host.daemon.forget()
        home.agent.crash()
        home.agent.boot()
        await asyncio.sleep(STOPPED_S)
        home.host.crash(old)
        await _expect_replacement(databases, old)


async def _create_database(world: World) -> tuple[Databases, TaskId]:
    databases = Databases(world, workers=1)
    databases.keep_only(Kind.LOCAL)
    await databases.create()
    databases.cluster.checker.data.fail = lambda _, text: world.problem(f"violation: {text}")
    (task_id,) = databases.home.host.running()
    return databases, task_id


async def _expect_replacement(databases: Databases, old: TaskId) -> None:
    await databases.settle()
    if old in databases.home.host.running():
        databases.world.problem(f"violation: {NOT_STOPPED}")


def _read_task(cluster: SimCluster, task_id: TaskId) -> Task:
    task = lifecycle.read_tables(cluster).get(Task, task_id)
    assert task is not None, task_id
    return task
