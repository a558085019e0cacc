"""Operations of all kinds are started and canceled at random, under all kinds of faults.

No task may start without its data, every outcome must match what the machines did, and once the
faults are healed, every operation must end and leave nothing behind.
"""

from __future__ import annotations

import asyncio
import contextlib

from skep.client.errors import ClientError
from skep.domain.messages.restores import RecoveryAction
from skep.domain.rows.nodes import Availability
from tests.sim.cluster.cluster import MANAGERS, calm_workers, make_nemesis
from tests.sim.environment.world import World
from tests.sim.operations.scene import DUMPED, FILES, INCOMING, TARGETS, Scene, open_scene
from tests.sim.operations.starters import MOVE, RESTORE, back_up_all, get_starter, list_kinds
from tests.sim.scenarios.claims import wait_for_operations

STORM_S = 45.0
# Long enough for a node to be marked as down, or to register again.
OUTAGE_S = 15.0
# A phase may wait half an hour for a task that a fault has kept from starting.
ENDED_WITHIN_S = 2000.0


async def operation_storm(world: World) -> None:
    """Run the storm, heal the cluster, and wait for the operations that are left."""
    has_groups = world.rng("groups").random() < 0.5
    async with open_scene(world, managers=MANAGERS, is_calm=False, has_groups=has_groups) as scene:
        await back_up_all(scene)
        nemesis, requests = make_nemesis(scene.cluster), list[asyncio.Task[None]]()
        faults, rng = scene.spawn(nemesis.run(STORM_S)), world.rng("operations")
        while not faults.done():
            requests.append(scene.spawn(request_operation(scene, len(requests))))
            await asyncio.sleep(rng.uniform(0.0, 2.0))
        nemesis.heal()
        calm_workers(scene.cluster)
        await asyncio.gather(*requests)
        await wait_for_operations(scene.cluster, ENDED_WITHIN_S)
        await world.eventually(
            "operations leave nothing behind", lambda: not scene.find_leftover(), within_s=60.0
        )


async def empty_recovery(world: World) -> None:
    """Remove a node during a restore, and start empty although it has returned with the files."""
    async with open_scene(world) as scene:
        client, machines = scene.client, scene.machines
        await back_up_all(scene)
        await client.restores.start(DUMPED.volume)
        await world.eventually(
            "the volume awaits its dump",
            lambda: not machines.list_current_copies(DUMPED.volume),
            within_s=OUTAGE_S,
        )
        await _remove_node(scene, DUMPED.node)
        await wait_for_operations(scene.cluster, OUTAGE_S)
        world.network.heal_all()
        await asyncio.sleep(OUTAGE_S)
        for target in (DUMPED, FILES):
            await client.restores.recover(target.volume, RecoveryAction.EMPTY, node=target.node)
        await scene.settle()


async def restore_after_removal(world: World) -> None:
    """Restore a lost volume and move it, while its old task still writes on a removed node."""
    async with open_scene(world) as scene:
        client = scene.client
        await back_up_all(scene)
        await _remove_node(scene, INCOMING.node)
        scene.watch(await RESTORE.start(scene, INCOMING))
        await asyncio.sleep(OUTAGE_S)
        scene.watch(move := await MOVE.start(scene, INCOMING))
        await client.operations.wait(move.operation.id)
        world.network.heal_all()
        await scene.settle()


async def _remove_node(scene: Scene, name: str) -> None:
    scene.cluster.isolate(name)
    await asyncio.sleep(OUTAGE_S)
    await scene.client.nodes.remove(name, force=True)


async def request_operation(scene: Scene, number: int) -> None:
    """Start or cancel a random operation, or activate a node."""
    rng, client = scene.world.rng(f"request {number}"), scene.client
    names, draw = [worker.name for worker in scene.cluster.workers], rng.random()
    with contextlib.suppress(ClientError):
        if draw < 0.15:
            await client.nodes.update(rng.choice(names), availability=Availability.ACTIVE)
        elif draw < 0.3:
            if operations := await client.operations.list():
                await client.operations.cancel(rng.choice(operations).id)
        else:
            starters = (get_starter(kind) for kind in list_kinds())
            starter = rng.choice([starter for starter in starters if not starter.replaces_cluster])
            target = rng.choice(TARGETS)
            home = scene.machines.homes[target.volume].machine
            target = target._replace(node=home, spare=rng.choice(sorted({*names} - {home})))
            scene.watch(await starter.start(scene, target))
