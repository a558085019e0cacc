"""Readiness and leadership change at random while agents restart.

Traffic must follow readiness, and leader claims must follow the leader check. No task may ever be
replaced for being unready, and a release that never becomes ready must not displace any task.
"""

from __future__ import annotations

import asyncio

from skep.client import Cluster
from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.members import find_leader
from skep.domain.messages.endpoints import is_serving
from skep.domain.messages.session import Assignment
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import (
    FailureAction,
    Placement,
    Port,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.engine import LEADER_CHECK, READY_CHECK
from tests.sim.environment.world import World
from tests.sim.scenarios.updates import start_cluster

SLOTS = (1, 2, 3)
ROUNDS = 4
DEADLINE_S = 6
REPORTED_WITHIN_S = 20.0
NEVER_READY = ("never-ready",)
SPEC = ServiceSpec(
    name="db",
    replicas=len(SLOTS),
    task=TaskSpec(
        run=RunSpec(command=("db",), ready=READY_CHECK, leader=LEADER_CHECK),
        placement=Placement(constraints=("node.labels.db!=off",)),
    ),
    ports=(Port(target=5432, published=5432),),
    update=UpdatePolicy(healthy_deadline_ns=DEADLINE_S * SECOND_NS, order=UpdateOrder.START_FIRST),
)


class _Database:
    """The scripted state of the service's processes, and the managers' view of it."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.ready: set[int] = set()
        self.leading: set[int] = set()
        for worker in cluster.workers:
            worker.host.is_ready = self._is_ready
            worker.host.is_leader = lambda assignment: assignment.task.slot in self.leading

    def _is_ready(self, assignment: Assignment) -> bool:
        return assignment.task.slot in self.ready and assignment.spec.task.run.args != NEVER_READY

    def service(self) -> Service | None:
        leader = self.cluster.leader()
        return None if leader is None else leader.store.tables.named(Service, SPEC.name)

    def tasks(self) -> list[Task]:
        leader, service = self.cluster.leader(), self.service()
        return list(leader.store.tables.tasks_of_service(service.id)) if leader and service else []

    def processes(self) -> set[TaskId]:
        return {task_id for worker in self.cluster.workers for task_id in worker.host.running()}

    async def wait_until_reported(self) -> None:
        def is_reported() -> bool:
            tasks = self.tasks()
            unready = {task.slot for task in tasks if task.status.is_unready}
            return unready == set(SLOTS) - self.ready and self.leading == {
                task.slot for task in tasks if task.status.is_leader
            }

        world = self.cluster.world
        await world.eventually("the checks are reported", is_reported, within_s=REPORTED_WITHIN_S)
        if {task.slot for task in self.tasks() if is_serving(task)} != self.ready:
            world.problem("violation: traffic does not follow readiness")

    async def check_kept(self, original: set[TaskId], after_s: float) -> None:
        await asyncio.sleep(after_s)
        if self.processes() != original:
            self.cluster.world.problem("violation: a task was replaced for being unready")


async def readiness(world: World) -> None:
    """Start a service that is not ready, change its checks' results, and try a bad release."""
    rng = world.rng("readiness")
    with errors_are_problems(world):
        cluster = SimCluster(world)
        database = _Database(cluster)
        client = await start_cluster(cluster)
        await client.services.create(SPEC)
        await database.wait_until_reported()
        original = database.processes()
        await database.check_kept(original, 2 * DEADLINE_S)
        for number in range(ROUNDS):
            # After the first round, every task has been ready once.
            database.ready = set(rng.sample(SLOTS, rng.randrange(3)) if number else SLOTS)
            database.leading = {rng.choice(SLOTS)}
            agent = rng.choice(cluster.workers).agent
            await asyncio.sleep(rng.uniform(0.0, 1.5))
            agent.crash()
            agent.boot()
            await database.wait_until_reported()
        await _set_label(cluster, client, "off")
        await database.check_kept(original, DEADLINE_S)
        await _set_label(cluster, client, "on")
        database.ready = set(SLOTS)
        await database.wait_until_reported()
        await _release_never_ready(world, client, database)
        await database.check_kept(original, DEADLINE_S)
        await _overlap_claims(world, database)


async def _overlap_claims(world: World, database: _Database) -> None:
    """Let a new leader make its claim while the former leader still claims to lead."""
    for leading in ({1}, {1, 3}):
        database.leading = leading
        await database.wait_until_reported()
    leader = find_leader(database.tasks())
    if leader is None or leader.slot != 3:
        world.problem("violation: a stale claim to lead has won")


async def _set_label(cluster: SimCluster, client: Cluster, value: str) -> None:
    """Make all nodes eligible or ineligible, without ever offering a task another node."""
    names = [worker.name for worker in cluster.workers]
    if value == "off":
        for name in names:
            await client.nodes.update(name, availability=Availability.PAUSE)
    for name in names:
        await client.nodes.update(name, labels_set={"db": value})
    if value == "on":
        await asyncio.sleep(1.0)
        for name in names:
            await client.nodes.update(name, availability=Availability.ACTIVE)


async def _release_never_ready(world: World, client: Cluster, database: _Database) -> None:
    run = replace(SPEC.task.run, args=NEVER_READY)
    policy = replace(SPEC.update, failure_action=FailureAction.ROLLBACK)
    await client.services.update(
        SPEC.name, replace(SPEC, task=replace(SPEC.task, run=run), update=policy)
    )

    def is_rolled_back() -> bool:
        service = database.service()
        update = None if service is None else service.update
        return update is not None and update.state is UpdateState.ROLLBACK_COMPLETED

    await world.eventually("the release is rolled back", is_rolled_back, within_s=60.0)
