"""Scripted scenarios for the store."""

from __future__ import annotations

import asyncio
import contextlib

from skep.domain.rows.nodes import Node
from skep.errors import CallError, Code, Retryable
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import NotLeading
from tests.sim.database.raft_scenarios import is_leading
from tests.sim.database.store import StoreCluster
from tests.sim.environment.nemesis import Nemesis
from tests.sim.environment.world import Violation, World

HANDOVER_S = 0.4


async def deposed(world: World) -> None:
    """Check that a deposed, isolated leader does not reject a call based on its stale state."""

    def remove(tx: Transaction) -> None:
        tx.remove(Node, "k1")

    def take_name(tx: Transaction) -> None:
        if tx.get(Node, "k1") is not None:
            raise CallError(Code.ALREADY_EXISTS, "k1 is there")

    cluster = StoreCluster(world)
    old = await cluster.found()
    others = [member for member in cluster.raft.members if member is not old]
    for other in others:
        world.network.cut(old.name, other.name)
        world.network.cut(other.name, old.name)
    await world.eventually("a new leader", lambda: any(map(is_leading, others)), within_s=5.0)
    new = next(filter(is_leading, others))
    await cluster.stores[new.name].update(remove)
    if not is_leading(old):
        return
    world.trace.note("deposed", "asked")
    for fn in (take_name, lambda tx: tx.get(Node, "k1")):
        try:
            await cluster.stores[old.name].update(fn)
        except NotLeading:
            continue
        except CallError as error:
            raise Violation(f"rejected based on stale state: {error}") from error
        raise Violation("served from stale state")


async def carousel(world: World) -> None:
    """Transfer leadership repeatedly, without faults."""
    cluster = StoreCluster(world)
    nemesis = Nemesis(world, cluster.raft.processes, only=frozenset())
    rng = world.rng("carousel")
    await cluster.found()
    cluster.start_clients()
    for _ in range(40):
        await asyncio.sleep(rng.expovariate(1.0 / HANDOVER_S))
        leader = cluster.raft.leader()
        if leader is not None and leader.raft is not None:
            with contextlib.suppress(Retryable):
                await leader.raft.transfer_leadership(None, deadline_s=1.0)
    await cluster.heal_and_converge(nemesis)


async def molasses(world: World) -> None:
    """Make all syncs take seconds, so that writes have unknown outcomes under a stable leader."""
    cluster = StoreCluster(world)
    nemesis = Nemesis(world, cluster.raft.processes, only=frozenset())
    await cluster.found()
    cluster.start_clients()
    for _ in range(3):
        for slowness in (1.0, 3.0):
            for process in cluster.raft.processes:
                process.disk.behavior.mean_sync_s = 0.002 if slowness == 1.0 else slowness
            await asyncio.sleep(3.0 * slowness)
    await cluster.heal_and_converge(nemesis)
