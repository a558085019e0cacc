"""An administrator changes a node's disk without telling Skep, and then takes Skep's advice."""

from __future__ import annotations

import asyncio

from skep.client.errors import FailedPrecondition
from skep.domain.base import replace
from skep.domain.messages.restores import RecoveryAction
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Volume
from skep.manager.database.store.core.transaction import Transaction
from tests.sim.cluster import lifecycle
from tests.sim.cluster.cluster import errors_are_problems
from tests.sim.cluster.database_stacks import Databases
from tests.sim.cluster.databases import Kind
from tests.sim.environment.world import World

# A node inspects its copies every five seconds.
NOTICED_S = 8.0


async def late_disk(world: World) -> None:
    """Start databases while their disk is not mounted, and mount it later."""
    with errors_are_problems(world):
        databases = Databases(world)
        databases.keep_only(Kind.LOCAL, Kind.ANONYMOUS, Kind.BIND)
        await databases.create()
        await databases.scale(0)
        await databases.settle(replicas=0)
        databases.home.volumes.unmount_disk()
        # For some seeds, the tasks are assigned before the node has noticed.
        await asyncio.sleep(world.rng("disk").choice((0.0, NOTICED_S)))
        await databases.scale(1)
        await asyncio.sleep(NOTICED_S)
        if databases.cluster.list_running():
            world.problem("violation: a task started without its disk")
        databases.home.volumes.remount_disk()
        await _check_data(databases)


async def moved_data_root(world: World) -> None:
    """Copy Docker's data root under running databases, and keep what they write afterward."""
    with errors_are_problems(world):
        databases = Databases(world)
        databases.keep_only(Kind.LOCAL, Kind.ANONYMOUS)
        await databases.create()
        cluster, client, home = databases.cluster, databases.client, databases.home
        live, processes = dict(home.volumes.local), cluster.list_running()
        home.volumes.move_data_root()
        for process in processes:
            cluster.checker.data.write(process, is_single=True)
        await asyncio.sleep(NOTICED_S)
        try:
            await databases.scale(0)
            world.problem("violation: a request to stop a diverged task was accepted")
        except FailedPrecondition:
            pass
        await _drain_without_request(databases)
        if len(cluster.list_running()) < len(processes):
            world.problem("violation: a diverged task was stopped")
        await client.nodes.update(home.name, availability=Availability.ACTIVE)
        names = [volume.name for volume in lifecycle.read_tables(cluster).all(Volume)]
        for name in names:
            await client.restores.recover(name, RecoveryAction.STOP, node=home.name)
        await asyncio.sleep(NOTICED_S)
        for name in names:
            home.volumes.local[name].generations |= live[name].generations
            await client.restores.recover(name, RecoveryAction.EXISTING, node=home.name)
        await _check_data(databases)


async def _drain_without_request(databases: Databases) -> None:
    """Act like a drain that was accepted before the copies diverged."""

    def drain(tx: Transaction) -> None:
        node = tx.named(Node, databases.home.name)
        assert node is not None
        tx.update(replace(node, availability=Availability.DRAIN))

    leader = databases.cluster.leader()
    assert leader is not None
    await leader.store.update(drain)
    await asyncio.sleep(NOTICED_S)


async def _check_data(databases: Databases) -> None:
    await databases.settle()
    databases.observe()
    for cell in databases.cells.values():
        for violation in cell.violations:
            databases.world.problem(f"violation: {violation}")
