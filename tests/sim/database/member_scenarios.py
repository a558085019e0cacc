"""Scripted scenarios for membership changes and for recovery from lost quorum."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace

from skep.manager.database.raft.core.members import Member
from skep.manager.database.raft.core.model import Settings
from skep.manager.database.raft.node import RaftNode
from skep.manager.database.raft.offline import OfflineNode
from skep.manager.database.raft.storage.keystore import KeyStore
from skep.runtime.env import Env
from tests.sim.database.members import Machines, Seat
from tests.sim.database.raft import CLUSTER, SMALL, ListState
from tests.sim.environment.nemesis import Nemesis
from tests.sim.environment.world import World


class QuietCluster:
    """Managers with a leader, and no faults other than those the test injects."""

    def __init__(self, world: World, founders: int, settings: Settings = SMALL) -> None:
        self.world = world
        self.machines = Machines(world, founders, settings)
        self.machines.cluster.are_clients_busy = False

    @property
    def leader(self) -> RaftNode:
        """The current leader."""
        leader = self.machines.leader()
        assert leader is not None
        return leader

    def leading_seat(self) -> Seat:
        """Return the leader's machine."""
        seat = self.machines.seat_of(self.leader.me)
        assert seat is not None
        return seat

    def followers(self) -> list[Seat]:
        """Return the initial members other than the leader."""
        return [seat for seat in self.machines.founders if seat.raft is not self.leader]

    async def begin(self) -> None:
        """Start the managers, and wait until each of them knows all journal IDs."""
        for seat in self.machines.founders:
            seat.process.boot()
        await self.until("a leader", lambda: self.machines.leader() is not None)
        await self.until(
            "journals",
            lambda: all(
                seat.raft and all(member.journal for member in seat.raft.members.members)
                for seat in self.machines.founders
            ),
        )

    async def until(self, what: str, is_true: Callable[[], bool], within_s: float = 5.0) -> None:
        """Wait for a condition."""
        await self.world.eventually(what, is_true, within_s=within_s)

    async def write(self, command: bytes = b"x") -> int:
        """Commit a command."""
        leader = self.leader
        index = await leader.propose(command, term=leader.term, deadline_s=3.0)
        assert isinstance(index, int)
        return index

    async def remove(self, seat: Seat) -> None:
        """Remove a manager."""
        await self.leader.remove_member(seat.raft_id, deadline_s=3.0)

    async def join(self, seat: Seat) -> Member:
        """Start a new manager on the machine, and add it to the cluster."""
        new = self.machines.begin_joining(seat)
        seat.process.boot()
        await self.leader.add_member(new, deadline_s=3.0)
        return new

    def votes(self, raft_id: int) -> bool:
        """Return whether the member is a voter."""
        return raft_id in self.leader.members.voters()

    def cut(self, *seats: Seat) -> None:
        """Partition these machines from all other machines."""
        for inside in seats:
            for outside in self.machines.seats:
                if outside not in seats:
                    self.world.network.cut(inside.name, outside.name)
                    self.world.network.cut(outside.name, inside.name)

    async def heal_and_check(self) -> None:
        """Heal all faults, and check that the remaining nodes agree and have every acknowledged
        write.
        """
        cluster = self.machines.cluster
        cluster.members = [seat for seat in self.machines.founders if not seat.end]
        cluster.size = len(cluster.members)
        await cluster.heal_and_converge(Nemesis(self.world, cluster.processes, only=frozenset()))


def raft_of(seat: Seat) -> RaftNode:
    assert seat.raft is not None
    return seat.raft


async def two_new_members(world: World) -> None:
    """Partition the leader and two joining managers from the other initial members.

    If both new managers became voters before either change was committed, these three would be a
    majority of five, while the other two would still be a majority of three.
    """
    calm = QuietCluster(world, 3, replace(SMALL, dial_delay_s=0.05))
    await calm.begin()
    leader, seats = calm.leader, calm.machines.seats[3:5]
    joining = [calm.machines.begin_joining(seat) for seat in seats]
    for seat in seats:
        seat.process.boot()
    calm.cut(*calm.followers())
    calm.machines.cluster.are_clients_busy = True
    adding = [asyncio.ensure_future(leader.add_member(new, deadline_s=3.0)) for new in joining]
    await asyncio.gather(*adding, return_exceptions=True)
    await asyncio.sleep(3.0)
    await calm.heal_and_check()


async def a_voter_without_its_disk(world: World) -> None:
    """Wipe a voter's disk, and isolate the leader, which has the only other copy of some
    entries.
    """
    calm = QuietCluster(world, 3)
    await calm.begin()
    leading, (wiped, lagging) = calm.leading_seat(), calm.followers()
    calm.cut(lagging)
    calm.machines.cluster.are_clients_busy = True
    await asyncio.sleep(2.0)
    calm.machines.empty_disk(wiped)
    world.network.heal_all()
    calm.cut(leading)
    wiped.process.boot()
    await asyncio.sleep(5.0)
    await calm.heal_and_check()


async def one_goes_on_alone(world: World) -> None:
    """Lose two of three managers, force a new cluster, add a member, and restart a lost manager.

    The lost manager still has its old disk.
    """
    calm = QuietCluster(world, 3)
    await calm.begin()
    index = await calm.write(b"before")
    await calm.until(
        "all members have applied the write",
        lambda: all(s.state and s.state.index >= index for s in calm.machines.founders),
    )
    survivor, lost, returning = calm.machines.founders
    for seat in calm.machines.founders:
        seat.process.crash(is_power_lost=True)
        seat.raft = None
    calm.machines.empty_disk(lost)
    lost.end = returning.end = "lost"
    await force_new_cluster_on(calm, survivor)
    survivor.process.boot()
    await calm.until("the survivor is the leader", lambda: calm.machines.leader() is not None)
    await calm.write(b"alone")
    new = await calm.join(calm.machines.seats[3])
    await calm.until("the new member is a voter", lambda: calm.votes(new.raft_id))
    returning.end = ""
    returning.process.boot()
    await calm.until("the old member is rejected", lambda: bool(returning.end))
    await calm.heal_and_check()


async def recover_lagging_survivor(world: World) -> None:
    """Force a new cluster on a survivor that missed the lost managers' elections.

    The lost managers are then restarted, and must not overwrite what the survivor has acknowledged
    since.
    """
    calm = QuietCluster(world, 3)
    await calm.begin()
    await calm.write(b"before")
    survivor, *lost = calm.followers()[:1] + [s for s in calm.machines.founders]
    lost.remove(survivor)
    last = await calm.write(b"the last")
    await calm.until("the survivor has caught up", lambda: raft_of(survivor).applied_index >= last)
    survivor.process.crash(is_power_lost=True)
    survivor.raft = None
    for _ in range(4):
        await calm.leader.transfer_leadership(None, deadline_s=1.0)
        await calm.until("another leader", lambda: calm.machines.leader() is not None)
    last_term = calm.leader.term
    for seat in lost:
        seat.process.crash(is_power_lost=True)
        seat.raft, seat.end = None, "lost"
    await force_new_cluster_on(calm, survivor)
    survivor.process.boot()
    await calm.until("the survivor is the leader", lambda: calm.machines.leader() is not None)
    assert calm.leader.term > last_term
    await calm.write(b"alone")
    survivor.process.crash(is_power_lost=True)
    survivor.raft = None
    for seat in lost:
        seat.end = ""
        seat.process.boot()
    await asyncio.sleep(3.0)
    survivor.process.boot()
    await calm.until("the old members are rejected", lambda: all(seat.end for seat in lost))
    await calm.until("the survivor is the leader again", lambda: calm.machines.leader() is not None)
    await calm.heal_and_check()


async def force_new_cluster_on(calm: QuietCluster, seat: Seat) -> None:
    """Perform the equivalent of `skep cluster force-new` on a machine."""
    is_done = False

    async def recover(env: Env) -> None:
        nonlocal is_done
        state = ListState(seat.name, calm.machines.cluster.ledger)
        keys = KeyStore(env.disk, env.rng)
        disk = OfflineNode(env, CLUSTER, seat.raft_id, seat.initial_members, state, keys)
        await disk.open()
        assert len(disk.members.voters()) == 3
        await disk.force_new_cluster()
        disk.close()
        is_done = True

    manager, seat.process.main = seat.process.main, recover
    seat.process.boot()
    await calm.until("recovery has finished", lambda: is_done)
    # Everything must be durable by now.
    seat.process.crash(is_power_lost=True)
    seat.process.main = manager
