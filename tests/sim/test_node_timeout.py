"""Nodes that may be silent for longer than the default before they are marked down."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial

import pytest

from skep.client import Cluster
from skep.client.errors import InvalidArgument
from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.execution import ExecOutput
from skep.domain.spec.service import RunSpec, ServiceMode, ServiceSpec, TaskSpec, UpdatePolicy
from skep.worker.engine.adapters.generator_execution import Outputs
from tests.sim.cluster.cluster import WORKERS, SimCluster, errors_are_problems
from tests.sim.cluster.machine import Worker
from tests.sim.environment.world import World, simulate
from tests.sim.operations.machines import execute
from tests.sim.scenarios.updates import start_cluster, wait_for_services


def run(
    script: Callable[[SimCluster, Cluster], Awaitable[None]],
    equip: Callable[[Worker], None] = lambda _: None,
) -> None:
    async def scenario(world: World) -> None:
        with errors_are_problems(world):
            cluster = SimCluster(world)
            for worker in cluster.workers:
                equip(worker)
            await script(cluster, await start_cluster(cluster))

    simulate("node timeout", scenario, 0)


async def start_service(cluster: SimCluster, client: Cluster, stop_after_s: int = 0) -> str:
    """Create a service with one task, and return the task's machine."""
    task = TaskSpec(
        run=RunSpec(command=("serve",), stop_grace_ns=SECOND_NS),
        stop_after_disconnect_ns=stop_after_s * SECOND_NS or None,
    )
    await client.services.create(ServiceSpec(name="web", task=task))
    await wait_for_services(cluster)
    return cluster.list_running()[0].machine


def test_node_keeps_its_task_through_an_outage_and_a_leader_change() -> None:
    async def script(cluster: SimCluster, client: Cluster) -> None:
        await client.update(node_timeout_s=40)
        home = await start_service(cluster, client)
        cluster.isolate(home)
        await asyncio.sleep(15)
        assert (await client.nodes.get(home)).status == "unresponsive"
        leader = cluster.leader()
        assert leader is not None
        cluster.world.nodes[leader.config.node_id].crash()
        await asyncio.sleep(15)
        assert (await client.nodes.get(home)).status == "unresponsive"
        cluster.world.network.heal_all()
        await asyncio.sleep(15)
        assert (await client.nodes.get(home)).status == "ready"
        assert cluster.starts == {"web.1": 1}

    run(script)


def test_override_applies_to_one_node_and_does_not_revive_a_lost_node() -> None:
    async def script(cluster: SimCluster, client: Cluster) -> None:
        async def statuses() -> list[str]:
            return [(await client.nodes.get(name)).status for name in ("w1", "w2")]

        for timeout_s in (5.9, 601, -1):
            with pytest.raises(InvalidArgument, match="between 6s and 10m"):
                await client.nodes.update("w1", node_timeout_s=timeout_s)
        await client.nodes.update("w1", node_timeout_s=20)
        cluster.isolate("w1")
        cluster.isolate("w2")
        await asyncio.sleep(10)
        assert await statuses() == ["unresponsive", "down"]
        await client.update(node_timeout_s=600)
        await asyncio.sleep(12)
        assert await statuses() == ["down", "down"]

    run(script)


@pytest.mark.parametrize(("silent_s", "starts"), [(45, 1), (75, 2)])
def test_node_has_a_minute_to_restart_for_an_upgrade(silent_s: int, starts: int) -> None:
    async def install(_worker: Worker, _package: object, stdin: AsyncIterator[bytes]) -> Outputs:
        yield ExecOutput()
        assert [chunk async for chunk in stdin]
        yield ExecOutput(exit_code=0)

    async def script(cluster: SimCluster, client: Cluster) -> None:
        home = await start_service(cluster, client)
        packages = {(await client.nodes.get(home)).description.arch: b"package"}
        operation = await client.nodes.upgrade("9.0.0", packages, nodes=[home])
        await asyncio.sleep(5)
        upgrade = (await client.operations.get(operation.id)).upgrade
        assert upgrade is not None
        await client.nodes.upload_package(upgrade, packages)
        other = next(worker.name for worker in cluster.workers if worker.name != home)
        cluster.isolate(home)
        cluster.isolate(other)
        await asyncio.sleep(10)
        assert (await client.nodes.get(other)).status == "down"
        leader = cluster.leader()
        assert leader is not None
        cluster.world.nodes[leader.config.node_id].crash()
        await asyncio.sleep(silent_s)
        assert cluster.starts == {"web.1": starts}

    def equip(worker: Worker) -> None:
        worker.install = partial(execute, install, worker)

    run(script, equip)


def test_fenced_task_never_runs_twice() -> None:
    async def script(cluster: SimCluster, client: Cluster) -> None:
        await client.update(node_timeout_s=15)
        home = await start_service(cluster, client, stop_after_s=25)
        cluster.isolate(home)

        def has_moved() -> bool:
            machines = [process.machine for process in cluster.list_running()]
            assert len(machines) <= 1
            return machines not in ([], [home])

        await cluster.world.eventually("the task is replaced", has_moved, within_s=45)

    run(script)


@pytest.mark.parametrize(
    ("mode", "delay_s"),
    [(ServiceMode.REPLICATED, 0), (ServiceMode.GLOBAL, 0), (ServiceMode.GLOBAL, 8)],
)
def test_update_is_not_rolled_back_because_of_an_unresponsive_node(
    mode: ServiceMode, delay_s: int
) -> None:
    def release(version: str) -> ServiceSpec:
        task = TaskSpec(run=RunSpec(command=("serve", version)))
        update = UpdatePolicy(parallelism=0, healthy_deadline_ns=10 * SECOND_NS)
        spec = ServiceSpec(name="web", task=task, mode=mode, update=update)
        return replace(spec, replicas=WORKERS) if mode is ServiceMode.REPLICATED else spec

    async def script(cluster: SimCluster, client: Cluster) -> None:
        await client.update(node_timeout_s=600)
        await client.services.create(release("1"))
        await wait_for_services(cluster)
        cluster.isolate("w1")
        await asyncio.sleep(delay_s)
        await client.services.change("web", lambda _: release("2"))
        await asyncio.sleep(100)
        cluster.world.network.heal_all()
        await asyncio.sleep(40)
        commands = [p.assignment.spec.task.run.command for p in cluster.list_running()]
        assert commands == [("serve", "2")] * WORKERS

    run(script)
