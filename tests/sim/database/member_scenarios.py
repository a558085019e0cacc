"""Staged scenarios for changes of members, and for going on alone."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace

from skep.manager.raft.core.members import Member
from skep.manager.raft.core.model import Settings
from skep.manager.raft.node import RaftNode
from skep.manager.raft.offline import OfflineNode
from skep.manager.raft.storage.keystore import KeyStore
from skep.runtime.env import Env
from tests.sim.database.members import Machines, Seat
from tests.sim.database.raft import CLUSTER, SMALL, ListState
from tests.sim.environment.nemesis import Nemesis
from tests.sim.environment.world import World


class Quiet:
    """Managers with a leader, without faults but the test's own."""

    def __init__(self, world: World, founders: int, settings: Settings = SMALL) -> None:
        self.world = world
        self.machines = Machines(world, founders, settings)
        self.machines.cluster.are_clients_busy = False

    @property
    def leader(self) -> RaftNode:
        """The node that leads."""
        leader = self.machines.leader()
        assert leader is not None
        return leader

    def leading_seat(self) -> Seat:
        """The leader's machine."""
        seat = self.machines.seat_of(self.leader.me)
        assert seat is not None
        return seat

    def followers(self) -> list[Seat]:
        """The other founders."""
        return [seat for seat in self.machines.founders if seat.raft is not self.leader]

    async def begin(self) -> None:
        """Start them, and wait until the leader knows all journals."""
        for seat in self.machines.founders:
            seat.process.boot()
        await self.until("a leader", lambda: self.machines.leader() is not None)
        await self.until(
            "journals", lambda: all(found.journal for found in self.leader.members.members)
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
        """Make the machine a new manager, start it and add it."""
        new = self.machines.begin_joining(seat)
        seat.process.boot()
        await self.leader.add_member(new, deadline_s=3.0)
        return new

    def votes(self, raft_id: int) -> bool:
        """Whether this is a voter by now."""
        return raft_id in self.leader.members.voters()

    def cut(self, *seats: Seat) -> None:
        """Cut these machines off from all others."""
        for inside in seats:
            for outside in self.machines.seats:
                if outside not in seats:
                    self.world.network.cut(inside.name, outside.name)
                    self.world.network.cut(outside.name, inside.name)

    async def peace(self) -> None:
        """Heal everything; the remaining nodes must agree, and have all that was acknowledged."""
        cluster = self.machines.cluster
        cluster.members = [seat for seat in self.machines.founders if not seat.end]
        cluster.size = len(cluster.members)
        await cluster.heal_and_converge(Nemesis(self.world, cluster.processes, only=frozenset()))


def raft_of(seat: Seat) -> RaftNode:
    assert seat.raft is not None
    return seat.raft


async def two_new_members(world: World) -> None:
    """A leader is cut off from the other founders, with two managers that it has yet to add.

    If both became voters before either change is committed, these three would be a majority of
    five, and the two other founders still one of three.
    """
    calm = Quiet(world, 3, replace(SMALL, dial_delay_s=0.05))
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
    await calm.peace()


async def a_voter_without_its_disk(world: World) -> None:
    """A voter loses its disk, and with it what only the leader has as well, which is cut off."""
    calm = Quiet(world, 3)
    await calm.begin()
    leading, (forgetful, late) = calm.leading_seat(), calm.followers()
    calm.cut(late)
    calm.machines.cluster.are_clients_busy = True
    await asyncio.sleep(2.0)
    calm.machines.empty_disk(forgetful)
    world.network.heal_all()
    calm.cut(leading)
    forgetful.process.boot()
    await asyncio.sleep(5.0)
    await calm.peace()


async def one_goes_on_alone(world: World) -> None:
    """Two founders are lost. The third one goes on alone and gets a new partner; then a lost one
    is started again with its disk."""
    calm = Quiet(world, 3)
    await calm.begin()
    index = await calm.write(b"before")
    await calm.until(
        "all have it",
        lambda: all(s.state and s.state.index >= index for s in calm.machines.founders),
    )
    survivor, lost, found = calm.machines.founders
    for seat in calm.machines.founders:
        seat.process.crash(is_power_lost=True)
        seat.raft = None
    calm.machines.empty_disk(lost)
    lost.end = found.end = "lost"
    await go_on_alone(calm, survivor)
    survivor.process.boot()
    await calm.until("it leads", lambda: calm.machines.leader() is not None)
    await calm.write(b"alone")
    new = await calm.join(calm.machines.seats[3])
    await calm.until("the new one votes", lambda: calm.votes(new.raft_id))
    found.end = ""
    found.process.boot()
    await calm.until("it is refused", lambda: bool(found.end))
    await calm.peace()


async def one_that_lagged_goes_on_alone(world: World) -> None:
    """The survivor has missed elections of the lost managers. One of these is started again with
    it, and must not replace what the survivor has acknowledged since."""
    calm = Quiet(world, 3)
    await calm.begin()
    await calm.write(b"before")
    survivor, *lost = calm.followers()[:1] + [s for s in calm.machines.founders]
    lost.remove(survivor)
    last = await calm.write(b"the last")
    await calm.until("it has all", lambda: raft_of(survivor).applied_index >= last)
    survivor.process.crash(is_power_lost=True)
    survivor.raft = None
    for _ in range(4):
        await calm.leader.transfer_leadership(None, deadline_s=1.0)
        await calm.until("another", lambda: calm.machines.leader() is not None)
    seen = calm.leader.term
    for seat in lost:
        seat.process.crash(is_power_lost=True)
        seat.raft, seat.end = None, "lost"
    await go_on_alone(calm, survivor)
    survivor.process.boot()
    await calm.until("it leads", lambda: calm.machines.leader() is not None)
    assert calm.leader.term > seen
    await calm.write(b"alone")
    survivor.process.crash(is_power_lost=True)
    survivor.raft = None
    for seat in lost:
        seat.end = ""
        seat.process.boot()
    await asyncio.sleep(3.0)
    survivor.process.boot()
    await calm.until("they are refused", lambda: all(seat.end for seat in lost))
    await calm.until("it leads again", lambda: calm.machines.leader() is not None)
    await calm.peace()


async def go_on_alone(calm: Quiet, seat: Seat) -> None:
    """Do what `skep cluster recover` does on a machine."""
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
    await calm.until("it is written", lambda: is_done)
    # All promises are on disk by now.
    seat.process.crash(is_power_lost=True)
    seat.process.main = manager
