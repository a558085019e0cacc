"""An operator moves the volume of a database that writes until it exits.

`tests.sim.checkers.data` verifies that every task finds the last write of its predecessor, and that
there is never a second writer. Only the copying of files is replaced with a model.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial

from skep.client import Cluster
from skep.client.errors import ClientError
from skep.domain.messages.execution import ExecOutput
from skep.domain.messages.peers import PEER_PORT_ATTRIBUTE
from skep.domain.rows.objects import Task, Volume
from skep.domain.rows.operations import Operation
from skep.domain.spec.service import RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.worker.engine.adapters.generator_execution import GeneratorExecution, Outputs
from skep.worker.engine.protocol import Execution
from skep.worker.volumes.core import jobs
from skep.worker.volumes.core.jobs import Job
from tests.sim.cluster.cluster import SimCluster, errors_are_problems, make_nemesis
from tests.sim.cluster.engine import TaskBehavior
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.volumes import Directory
from tests.sim.environment.world import World
from tests.sim.scenarios.updates import start_cluster, wait_for_services

VOLUME = "shop_data"
WRITE_INTERVAL_S = 0.1
STORM_S = 60.0


async def moves(world: World) -> None:
    """Move the volume once, and lose the leader at a random step."""
    with errors_are_problems(world):
        cluster, client = await start_database(world)
        source = cluster.list_running()[0].machine
        target = next(worker.name for worker in cluster.workers if worker.name != source)
        move, leader = await client.moves.start(VOLUME, target), cluster.leader()
        assert leader is not None
        world.after(world.rng("moves").uniform(0, 5), world.nodes[leader.config.node_id].crash)
        await client.operations.wait(move.id)
        assert [process.machine for process in cluster.list_running()] == [target]


async def move_storm(world: World) -> None:
    """Move, cancel, and delete old copies at random, under all kinds of faults."""
    with errors_are_problems(world):
        cluster, client = await start_database(world)
        nemesis, rng = make_nemesis(cluster), world.rng("moves")

        async def operate() -> None:
            until = world.now() + STORM_S
            while world.now() < until:
                node = rng.choice(cluster.workers).name
                with contextlib.suppress(ClientError):
                    if rng.random() < 0.05:
                        for operation in await client.operations.list():
                            await client.operations.cancel(operation.id)
                    if rng.random() < 0.2:
                        await client.volumes.remove_retained(VOLUME, node)
                    await client.moves.start(VOLUME, node, overwrite=True)
                await asyncio.sleep(1.0)

        await asyncio.gather(nemesis.run(STORM_S), operate())
        nemesis.heal()
        for worker in cluster.workers:
            worker.host.behavior = TaskBehavior()
        await world.eventually("all moves end", partial(_is_idle, cluster), within_s=2000.0)
        await wait_for_services(cluster)


def _is_idle(cluster: SimCluster) -> bool:
    if (leader := cluster.leader()) is None:
        return False
    view = leader.store.tables
    return (
        all(move.is_finished for move in view.all(Operation))
        and not any(volume.lock for volume in view.all(Volume))
        and not any(task.is_extra for task in view.all(Task))
        and bool(cluster.list_running())
    )


async def start_database(world: World) -> tuple[SimCluster, Cluster]:
    cluster = SimCluster(world)
    for worker in cluster.workers:
        worker.volumes.notes = ((PEER_PORT_ATTRIBUTE, "7400"),)
        worker.work_on_volume = partial(start_transfer, cluster, worker)
        worker.host.behavior = TaskBehavior(ignores_signal=1.0)
    client = await start_cluster(cluster)
    mount = Mount(kind=MountKind.VOLUME, source=VOLUME, target="/data")
    run = RunSpec(command=("db",), mounts=(mount,), stop_grace_ns=2_000_000_000)
    spec = ServiceSpec(name="shop_db", task=TaskSpec(run=run))
    await client.stacks.deploy(StackSpec(name="shop", services=(spec,)))
    await wait_for_services(cluster)

    def write() -> None:
        for process in cluster.list_running():
            cluster.checker.data.write(process, is_single=True)
        world.after(WRITE_INTERVAL_S, write)

    write()
    return cluster, client


async def start_transfer(cluster: SimCluster, worker: Worker, job: Job) -> Execution:
    """Run one step of a volume's transfer on a worker."""

    async def run(stdin: AsyncIterator[bytes]) -> Outputs:
        transfer, env = job.action, worker.agent.env
        yield ExecOutput(data=b"0")
        if isinstance(transfer, jobs.Receive):
            source = next(peer for peer in cluster.workers if peer.name == transfer.link.node_id)
            files = set(source.volumes.local[job.volume.name].generations)
            copy = worker.volumes.local.setdefault(
                job.volume.name, Directory(worker.name, job.volume.name)
            )
            # An interrupted pass leaves files that are neither the old nor the new ones.
            copy.generations = set()
            await env.clock.sleep(env.rng.uniform(0.2, 1.0))
            copy.generations = files
        yield ExecOutput(exit_code=0)

    return GeneratorExecution(run)
