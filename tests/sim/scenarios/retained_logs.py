"""Tasks that write logs are removed in several ways, and so are the owners of their logs.

The log of every removed task must be retained until its owner is removed, and no longer.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from skep.client import Cluster
from skep.domain.base import SECOND_NS, TaskId
from skep.domain.logs import LogFilter
from skep.domain.rows.nodes import Node, NodeDescription
from skep.domain.spec.service import RunSpec, ServiceSpec, StackSpec, TaskSpec, UpdatePolicy
from skep.runtime.env import Env
from skep.worker.agent.agent import Agent
from skep.worker.agent.log_capture import COPY_DEADLINE_S
from skep.worker.logs.protocol import LogStore, LossReason
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.lifecycle import read_tables
from tests.sim.cluster.logs import SimLogs
from tests.sim.cluster.reverts import revert, take_snapshot
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.returning_nodes import inject_fault
from tests.sim.scenarios.updates import start_cluster, wait_for_services

RELEASES = 8
WITHIN_S = 30.0
# Enough for a node to register, and to act on what the leader sends.
SETTLED_S = 5.0


@dataclass
class _Scene:
    """A cluster with one worker. `started` has the service name of every task that it has run."""

    cluster: SimCluster
    logs: SimLogs = field(default_factory=SimLogs)
    started: dict[TaskId, str] = field(default_factory=dict)
    agent: Agent = field(init=False)

    def __post_init__(self) -> None:
        [self.worker] = self.cluster.workers
        self.worker.host.logs, self.worker.equip = self.logs, self._equip
        self.cluster.world.always(self._record_starts)

    def _equip(self, env: Env, agent: Agent, _: NodeDescription) -> None:
        self.agent = agent

    def _record_starts(self) -> None:
        tasks = (assignment.task for assignment in self.worker.host.assignments())
        self.started.update((task.id, task.service_name) for task in tasks)

    @property
    def store(self) -> LogStore:
        return self.agent.retained_logs.store

    async def check(self, *service_names: str) -> None:
        """Check that the store has exactly the logs of these services' removed tasks."""
        await asyncio.sleep(SETTLED_S)
        held, store = self.worker.host.all_held(), self.store
        expected = {id_ for id_, name in self.started.items() if name in service_names} - held
        assert {self.started[task_id] for task_id in expected} == set(service_names)
        owner_ids = await store.list_owners()
        retained = {log.origin.task_id for log in await store.list_logs(owner_ids)}
        if missing := sorted(expected - retained):
            raise Violation(f"the logs of removed tasks are not retained: {missing}")
        names = {loss.service_name for loss in await store.list_losses(owner_ids)}
        names |= {self.started[task_id] for task_id in retained}
        if others := sorted(names - set(service_names)):
            raise Violation(f"the logs of removed owners are still retained: {others}")
        for task_id in sorted(retained):
            reader = await store.open(task_id, LogFilter())
            assert [line.text for line in (await reader.read()).lines] == [task_id.encode()]
            reader.close()


def _build_service(name: str, release: int = 0) -> ServiceSpec:
    run = RunSpec(command=(name, str(release)), stop_grace_ns=SECOND_NS)
    return ServiceSpec(name=name, task=TaskSpec(run=run), update=UpdatePolicy(monitor_ns=0))


async def _deploy(client: Cluster, stack: str, release: int = 0) -> None:
    service = _build_service(f"{stack}_web", release)
    await client.stacks.deploy(StackSpec(name=stack, services=(service,)))
    await client.stacks.wait(stack, timeout_s=WITHIN_S)


async def retained_logs(world: World) -> None:
    """Remove tasks and owners while copies hang, the agent is down, or the managers are behind."""
    with errors_are_problems(world):
        cluster = SimCluster(world, managers=1, workers=1)
        scene = _Scene(cluster)
        client, agent = await start_cluster(cluster), scene.worker.agent
        for release in range(RELEASES):
            await _deploy(client, "shop", release)
        await scene.check("shop_web")
        await _replace_during_hanging_copy(scene, client)

        # Without its state, the agent removes the finished tasks as orphans.
        agent.crash()
        agent.disk.damage("state", lambda _: b"")
        agent.boot()
        await scene.check("shop_web", "solo")

        copied = len(scene.logs.read)
        await client.services.remove("solo")
        await scene.check("shop_web")
        if len(scene.logs.read) > copied:
            raise Violation("a log was copied although its owner was removed")

        await client.wait_removed((await client.stacks.down("shop")).changed, timeout_s=WITHIN_S)
        await scene.check("shop_web")
        heal = inject_fault(world, agent, "cut")
        if world.seed % 2:
            agent.crash(is_power_lost=True)
            agent.boot()
        await client.stacks.remove("shop")
        await asyncio.sleep(2 * SETTLED_S)
        heal()
        await scene.check()
        await _revert_managers(scene, client)


async def _replace_during_hanging_copy(scene: _Scene, client: Cluster) -> None:
    world, host = scene.cluster.world, scene.worker.host
    await client.services.create(_build_service("solo"))
    await wait_for_services(scene.cluster)
    [task] = await client.tasks.list(service="solo")
    scene.logs.is_hanging = True
    await client.services.scale("solo", 0)
    await world.eventually("a copy starts", lambda: task.id in scene.logs.read, within_s=WITHIN_S)
    if not scene.agent.log_capture.list_pending((task.service_id,)):
        raise Violation("readers cannot find a log that is being copied")
    await client.services.scale("solo", 1)
    await world.eventually(
        "the replacement starts", lambda: scene.cluster.starts["solo.1"] == 2, within_s=SETTLED_S
    )
    await world.eventually(
        "the task is removed although its copy hangs",
        lambda: task.id not in host.all_held(),
        within_s=COPY_DEADLINE_S + SETTLED_S,
    )
    scene.logs.is_hanging = False
    losses = await scene.store.list_losses((task.service_id,))
    if [(loss.reason, loss.task_count) for loss in losses] != [(LossReason.NOT_COPIED, 1)]:
        raise Violation(f"the failed copy is not recorded exactly once: {losses}")
    await client.services.update("solo", _build_service("solo", 1))
    await wait_for_services(scene.cluster)


async def _revert_managers(scene: _Scene, client: Cluster) -> None:
    cluster = scene.cluster
    snapshot = take_snapshot(cluster)
    await _deploy(client, "blog")
    await client.services.scale("blog_web", 0)
    await scene.check("blog_web")
    revert(cluster, snapshot)
    await cluster.world.eventually(
        "the node is ahead",
        lambda: bool(cluster.leader()) and any(n.is_ahead for n in read_tables(cluster).all(Node)),
        within_s=WITHIN_S,
    )
    # A large store may finish loading, and query its owners, only after the node has registered.
    scene.agent.retained_logs.open_session()
    await scene.check("blog_web")
