"""A node has the recorded copy of a volume, but the latest writes are not in it."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from skep.client import Cluster
from skep.domain.messages.restores import RecoveryAction
from skep.domain.rows.ledger import CopyCondition
from skep.domain.rows.nodes import Node
from skep.manager.operations.recovery.core.database import ClusterBackup
from tests.sim.cluster import lifecycle, reverts
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.database_stacks import Databases
from tests.sim.cluster.databases import Kind
from tests.sim.cluster.machine import Worker
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.moves import VOLUME, start_database

STARTED = "a task started on an older copy"
SETTLED_S = 15.0
WITHIN_S = 60.0


async def reverted_worker(world: World) -> None:
    """Cut a worker's power, and then revert it. Even seeds accept its files, and odd seeds undo."""
    with errors_are_problems(world):
        databases = Databases(world, workers=2)
        databases.keep_only(Kind.LOCAL, Kind.ANONYMOUS)
        await databases.create()
        cluster, client, home = databases.cluster, databases.client, databases.home
        earlier = _Snapshot(home)
        lifecycle.cut_power(home)
        cluster.boot()
        await asyncio.sleep(SETTLED_S)
        await databases.settle()
        databases.write()
        latest = _Snapshot(home)
        earlier.revert(cluster)
        await asyncio.sleep(SETTLED_S)
        if cluster.list_running() or any(cell.violations for cell in databases.cells.values()):
            raise Violation(STARTED)
        volumes = [view.volume for view in await client.volumes.list()]
        assert [lost.condition for row in volumes for lost in row.ledger.losses] == [
            CopyCondition.OUTDATED
        ] * 2
        if world.seed % 2:
            latest.revert(cluster)
        else:
            for volume in volumes:
                await client.restores.recover(volume.name, RecoveryAction.EXISTING, node=home.name)
        await asyncio.sleep(SETTLED_S)
        await databases.settle()
        for name, directory in (latest if world.seed % 2 else earlier).directories.items():
            assert directory.generations < home.volumes.local[name].generations, name


class _Snapshot:
    """A worker's volumes, and the state of its agent."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._disk = reverts.copy_disk(worker.agent, worker.agent.disk)
        self.directories = {
            name: replace(directory, generations=set(directory.generations))
            for name, directory in worker.volumes.local.items()
        }

    def revert(self, cluster: SimCluster) -> None:
        worker = self._worker
        lifecycle.cut_power(worker)
        worker.agent.disk = reverts.copy_disk(worker.agent, self._disk)
        for name, saved in self.directories.items():
            directory = worker.volumes.local[name]
            directory.generations, directory.marker = set(saved.generations), saved.marker
        cluster.boot()


async def forgotten_move(world: World) -> None:
    """Revert the managers to before a move, and resume them while its target is powered off."""
    with errors_are_problems(world):
        cluster, client = await start_database(world)
        snapshot = reverts.take_snapshot(cluster)
        source, target = await _move(cluster, client)
        lifecycle.cut_power(target)
        reverts.revert(cluster, snapshot)
        await _until_ahead(cluster, source)
        await asyncio.sleep(SETTLED_S)
        (warning,) = (await client.recovery.resume()).problems
        assert f"may have newer tasks and data: {target.name}" in warning, warning
        await _expect_no_task(cluster)
        (lost,) = (await client.volumes.get(VOLUME)).volume.ledger.losses
        assert (lost.condition, lost.moved_to) == (CopyCondition.MOVED, target.name), lost
        written = set(target.volumes.local[VOLUME].generations)
        cluster.boot()
        await _until_ahead(cluster, target)
        await client.recovery.resume()
        await asyncio.sleep(SETTLED_S)
        if not cluster.list_running():
            await client.restores.recover(VOLUME, RecoveryAction.EXISTING, node=target.name)
        await _expect_data(cluster, target, written)


async def restored_before_move(world: World) -> None:
    """Restore the managers from before a move, and join its source long before its target."""
    with errors_are_problems(world):
        cluster, client = await start_database(world)
        backup = ClusterBackup(lifecycle.back_up(cluster))
        source, target = await _move(cluster, client)
        cluster.isolate(target.name)
        await lifecycle.restore(cluster, backup, survivor=None)
        written = set(target.volumes.local[VOLUME].generations)
        await _expect_no_task(cluster)
        plan = await client.restores.plan_recovery("shop_db")
        assert plan.notes[0].startswith(f"node {source.name} has a copy"), plan
        assert f"later moved to node {target.name}" in plan.notes[0], plan
        world.network.heal_all()
        await _expect_no_task(cluster)
        await client.restores.recover(VOLUME, RecoveryAction.EXISTING)
        await _expect_data(cluster, target, written)


async def _move(cluster: SimCluster, client: Cluster) -> tuple[Worker, Worker]:
    home = cluster.list_running()[0].machine
    source, target, *_ = sorted(cluster.workers, key=lambda worker: worker.name != home)
    await client.operations.wait((await client.moves.start(VOLUME, target.name)).id)
    await asyncio.sleep(2.0)
    return source, target


async def _until_ahead(cluster: SimCluster, worker: Worker) -> None:
    def is_ahead() -> bool:
        node = lifecycle.read_tables(cluster).named(Node, worker.name) if cluster.leader() else None
        return node is not None and node.is_ahead

    await cluster.world.eventually(f"{worker.name} is ahead", is_ahead, within_s=WITHIN_S)


async def _expect_no_task(cluster: SimCluster) -> None:
    await asyncio.sleep(SETTLED_S)
    if cluster.list_running():
        raise Violation(STARTED)


async def _expect_data(cluster: SimCluster, worker: Worker, written: set[int]) -> None:
    await cluster.world.eventually(
        "the database runs", lambda: bool(cluster.list_running()), within_s=WITHIN_S
    )
    (process,) = cluster.list_running()
    assert process.machine == worker.name, process.machine
    assert written <= process.mounts[0].directory.generations
