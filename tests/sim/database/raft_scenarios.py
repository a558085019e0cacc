"""Scripted Raft scenarios. Each produces the sequence of events that one safeguard handles."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Iterable

from skep.errors import Retryable
from skep.manager.database.raft.core.model import Settings
from skep.manager.database.raft.node import RaftNode
from tests.sim.database.faults import make_nemesis
from tests.sim.database.raft import SMALL, Member, RaftCluster, storm
from tests.sim.database.repeated_frames import FrameReplayer
from tests.sim.environment.nemesis import Nemesis
from tests.sim.environment.world import Scenario, Violation, World


async def start_with_leader(
    world: World, size: int = 3, settings: Settings = SMALL
) -> tuple[RaftCluster, Member]:
    """Start a fault-free cluster with idle clients, and return it with its leader."""
    cluster = RaftCluster(world, size, settings)
    cluster.are_clients_busy = False
    cluster.boot()
    await world.eventually("a leader", lambda: cluster.leader() is not None, within_s=5.0)
    leader = cluster.leader()
    assert leader is not None
    return cluster, leader


def raft_of(member: Member) -> RaftNode:
    assert member.raft is not None
    return member.raft


def is_leading(member: Member) -> bool:
    """Return whether a node believes it is the leader."""
    return member.raft is not None and member.raft.is_leader


def followers(cluster: RaftCluster, leader: Member) -> list[Member]:
    return [member for member in cluster.members if member is not leader]


async def propose(member: Member, command: bytes, deadline_s: float = 3.0) -> object:
    raft = raft_of(member)
    return await raft.propose(command, term=raft.term, deadline_s=deadline_s)


def partition_groups(world: World, some: Iterable[Member], others: Iterable[Member]) -> None:
    """Cut all links between two groups of members."""
    for first, second in itertools.product(some, others):
        world.network.cut(first.name, second.name)
        world.network.cut(second.name, first.name)


# ------------------------------------------------------------------------------------- storms


async def storm_of_five(world: World) -> None:
    await storm(world, size=5)


async def hard(world: World) -> None:
    """Inject all fault types into a cluster of three or five nodes."""
    cluster = RaftCluster(world, 5 if world.seed % 3 == 0 else 3, SMALL)
    world.always(cluster.check_invariants)
    nemesis = make_nemesis(cluster)
    cluster.boot()
    await nemesis.run(for_s=30.0)
    await cluster.heal_and_converge(nemesis)


def only(*families: str) -> Scenario:
    """Return a scenario that injects only these fault types."""

    async def scenario(world: World) -> None:
        cluster = RaftCluster(world, 3, SMALL)
        nemesis = Nemesis(world, cluster.processes, only=frozenset(families))
        cluster.boot()
        await nemesis.run(for_s=30.0)
        await cluster.heal_and_converge(nemesis)

    return scenario


# ------------------------------------------------------------------------ scripted scenarios


async def halves(world: World) -> None:
    """Repeatedly partition off the leader and one follower of five nodes.

    The old leader is then reelected immediately, reaches few other nodes, and receives stale
    frames.
    """
    cluster = RaftCluster(world, 5, SMALL)
    nemesis = Nemesis(world, cluster.processes, only=frozenset())
    rng = world.rng("halves")
    world.network.echoes = FrameReplayer(world.rng("echoes"), 0.5, rng.choice((4, 300)))
    cluster.boot()
    for _ in range(5):
        await world.eventually("a leader", lambda: cluster.leader() is not None, within_s=20.0)
        leader = cluster.leader()
        assert leader is not None
        minority = {leader.name, rng.choice(followers(cluster, leader)).name}
        machines = nemesis.machines
        nemesis.cut(
            "half",
            [(a, b) for a in machines for b in machines if (a in minority) != (b in minority)],
        )
        await asyncio.sleep(rng.uniform(1.5, 3.0))
        world.network.heal_all()
        await asyncio.sleep(rng.uniform(0.5, 1.5))
        new_leader = cluster.leader()
        if new_leader is not None and new_leader is not leader:
            with contextlib.suppress(Retryable):
                await raft_of(new_leader).transfer_leadership(leader.raft_id, deadline_s=1.0)
        unreachable = rng.sample(followers(cluster, leader), 3)
        nemesis.cut("deaf", [(leader.name, member.name) for member in unreachable])
        await asyncio.sleep(rng.uniform(1.0, 2.0))
        world.network.heal_all()
    await cluster.heal_and_converge(nemesis)


async def old_news(world: World) -> None:
    """Deliver a follower's stale response about truncated entries to a reelected leader.

    The leader is then partitioned off, and the follower loses power.
    """
    cluster, leader = await start_with_leader(world, size=5)
    echoes = world.network.echoes = FrameReplayer(world.rng("echoes"), 0.0)
    follower, *others = followers(cluster, leader)
    partition_groups(world, (leader, follower), others)
    doomed = []
    for number in range(20):
        doomed.append(asyncio.ensure_future(propose(leader, b"in vain %d" % number)))
        await asyncio.sleep(0.02)
    await asyncio.gather(*doomed, return_exceptions=True)
    await world.eventually("another leader", lambda: any(map(is_leading, others)), within_s=20.0)
    second = next(filter(is_leading, others))
    world.network.heal_all()
    await propose(second, b"x")
    await world.eventually("equal states", cluster._are_equal, within_s=20.0)
    await raft_of(second).transfer_leadership(leader.raft_id, deadline_s=1.0)
    await world.eventually(
        "the first leader is reelected", lambda: is_leading(leader), within_s=2.0
    )
    late = [member for member in others if member is not second]
    partition_groups(world, (leader,), late)
    follower.process.disk.behavior.mean_sync_s = 100.0
    echoes.share = 1.0
    cluster.are_clients_busy = True
    await asyncio.sleep(0.8)
    echoes.share = 0.0
    partition_groups(world, (leader, second), (follower, *late))
    follower.process.crash(is_power_lost=True)
    follower.process.disk.behavior.mean_sync_s = 0.002
    follower.process.boot()
    await asyncio.sleep(5.0)
    await cluster.heal_and_converge(Nemesis(world, cluster.processes, only=frozenset()))


async def back_again(world: World) -> None:
    """Isolate a follower for a while, and reconnect it to a healthy cluster."""
    cluster, leader = await start_with_leader(world)
    isolated = followers(cluster, leader)[0]
    term = raft_of(leader).term
    partition_groups(world, (isolated,), cluster.members)
    await asyncio.sleep(15.0)
    world.network.heal_all()
    await propose(leader, b"x")
    await world.eventually("equal states", cluster._are_equal, within_s=5.0)
    if [raft_of(member).term for member in cluster.members] != [term] * 3:
        raise Violation("a returning node has deposed the leader")


async def deaf(world: World) -> None:
    """Cut only the link from the leader to one follower."""
    cluster, leader = await start_with_leader(world)
    term = raft_of(leader).term
    world.network.cut(leader.name, followers(cluster, leader)[0].name)
    await asyncio.sleep(15.0)
    if [raft_of(member).term for member in cluster.members] != [term] * 3:
        raise Violation("a node that cannot reach the leader has deposed it")
