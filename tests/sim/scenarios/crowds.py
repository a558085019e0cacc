"""Many unschedulable tasks on slow managers. The leader must stay elected and serve other tasks."""

from __future__ import annotations

import asyncio
from unittest import mock

from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import Placement, RunSpec, ServiceSpec, TaskSpec
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.scheduler import actor as scheduler
from skep.manager.orchestration.scheduler.core.usage import Usage
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.updates import start_cluster

UNSCHEDULABLE_TASKS = 400
# Scheduling cost per task on a busy machine. Processing all tasks would take a second.
COST_PER_TASK_S = 0.0025
TASKS_PER_PASS = 40
ROUNDS = 20
ROUND_S = 0.2
EXPLAINED_WITHIN_S = 30.0
RUNNING_WITHIN_S = 5.0


async def crowds(world: World) -> None:
    """Change a node repeatedly, which changes the pending reason of every unschedulable task."""
    original_take = Usage.take
    processed = 0

    def take(self: Usage, view: Transaction, at_once: int) -> list[Task]:
        nonlocal processed
        tasks = original_take(self, view, at_once)
        processed += len(tasks)
        return tasks

    place = scheduler.Scheduler._place

    def slow(self: scheduler.Scheduler, tx: Transaction) -> object:
        nonlocal processed
        processed = 0
        written = place(self, tx)
        manager = world.nodes[self.env.node]
        if processed and not manager.is_paused:
            manager.pause()
            world.after(processed * COST_PER_TASK_S, manager.resume)
        return written

    with (
        errors_are_problems(world),
        mock.patch.object(Usage, "take", take),
        mock.patch.object(scheduler.Scheduler, "_place", slow),
        mock.patch.object(scheduler, "TASKS_PER_PASS", TASKS_PER_PASS),
    ):
        await _changing_nodes(world, SimCluster(world, is_calm=True))


async def _changing_nodes(world: World, cluster: SimCluster) -> None:
    client = await start_cluster(cluster)
    unschedulable = TaskSpec(
        run=RunSpec(command=("x",)), placement=Placement(constraints=("node.labels.x == y",))
    )
    await client.services.create(
        ServiceSpec(name="crowd", task=unschedulable, replicas=UNSCHEDULABLE_TASKS)
    )

    def tasks(service: str) -> list[Task]:
        leader = cluster.leader()
        rows = () if leader is None else leader.store.tables.all(Task)
        return [task for task in rows if task.service_name == service]

    def are_explained() -> bool:
        return sum(bool(task.status.error) for task in tasks("crowd")) == UNSCHEDULABLE_TASKS

    await world.eventually(
        "all tasks have a pending reason", are_explained, within_s=EXPLAINED_WITHIN_S
    )
    term = (await client.info()).term
    for number in range(ROUNDS):
        await client.nodes.update("w1", labels_set={"round": str(number)})
        await asyncio.sleep(ROUND_S)
    await client.services.create(
        ServiceSpec(name="web", task=TaskSpec(run=RunSpec(command=("web",))))
    )

    def runs() -> bool:
        return any(task.status.state is TaskState.RUNNING for task in tasks("web"))

    await world.eventually("another service's task is running", runs, within_s=RUNNING_WITHIN_S)
    final_term = (await client.info()).term
    if final_term != term:
        raise Violation(
            f"the leader changed {final_term - term} times because of unschedulable tasks"
        )
