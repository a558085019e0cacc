"""A Raft cluster with constantly changing membership.

An operator adds managers, removes them (including the leader), and loses and replaces their disks.
It occasionally makes typical user mistakes: it starts a removed manager, or starts a manager with a
wiped disk under its old ID. The operator only ensures that a majority of disks survives. Skep must
handle the rest.
"""

from __future__ import annotations

import asyncio
import functools
import itertools
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from skep.errors import Rejected, Retryable
from skep.manager.database.raft.core.log import MEMBERS, LogEntry
from skep.manager.database.raft.core.members import NO_MEMBERS, Members, decode, is_one_step
from skep.manager.database.raft.core.members import Member as Manager
from skep.manager.database.raft.core.model import (
    DiskFailed,
    Leadership,
    RemovedFromCluster,
    Settings,
)
from skep.manager.database.raft.node import RaftNode
from skep.runtime.env import Env
from tests.sim.database.faults import make_nemesis
from tests.sim.database.raft import CLUSTER, HEALED_WITHIN_S, SMALL, ListState, Member, RaftCluster
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.world import Violation, World
from tests.support.members import member, voters_at

MACHINES = 7
MAX_MEMBERS = 5
STORM_S = 30.0
REQUEST_DEADLINE_S = 3.0
# Time for a leader to detect a lost member. See `Settings.leader_fallback_s`.
NOTICED_S = 2.0


@dataclass
class Seat(Member):
    """A machine and its current manager. `raft_id` is 0 if it has no manager."""

    initial_members: Members = NO_MEMBERS
    end: str = ""
    """Why the cluster permanently rejected this manager, or empty."""


class Machines:
    """All machines, and the committed membership changes."""

    def __init__(self, world: World, founders: int = 3, settings: Settings = SMALL) -> None:
        self.world = world
        self.settings = settings
        # Reuse its clients, ledger and checks, but with this class's members.
        self.cluster = RaftCluster(world, 0, settings)
        self.seats = [self._seat(f"m{number}") for number in range(1, MACHINES + 1)]
        self.committed: dict[int, bytes] = {}
        self._rng = world.rng("machines")
        self.founders = self.seats[:founders]
        for seat in self.founders:
            seat.raft_id = self.new_id()
        initial_members = voters_at({seat.raft_id: f"{seat.name}:7000" for seat in self.founders})
        for seat in self.founders:
            seat.initial_members = initial_members
        self.cluster.members = list(self.seats)

    def _seat(self, name: str) -> Seat:
        process = self.world.node(name)
        seat = Seat(name, 0, process)
        process.main = lambda env: self._live(env, seat)
        process.tolerated = (OSError, DiskFailed)
        return seat

    def new_id(self) -> int:
        """Return an unused Raft ID."""
        return self._rng.getrandbits(62) + 1

    def seat_of(self, raft_id: int) -> Seat | None:
        """Return the machine that currently runs this manager, if any."""
        return next((seat for seat in self.seats if seat.raft_id == raft_id), None)

    def leader(self) -> RaftNode | None:
        """Return a node that believes it is the leader, if any."""
        leader = self.cluster.leader()
        return None if leader is None else leader.raft

    def should_leave(self, seat: Seat, now: Members) -> bool:
        """Return whether a manager was removed and can reach a node that rejects it.

        A manager that was removed before any node contacted it knows no addresses, and waits
        forever.
        """
        is_removed = seat.raft_id in now.removed
        return is_removed and (seat.raft is None or bool(seat.raft.members.voters()))

    def empty_disk(self, seat: Seat) -> None:
        """Cut the machine's power, and give it a new disk."""
        self.world.trace.fault("new_disk", seat.name)
        seat.process.crash(is_power_lost=True)
        behavior = seat.process.disk.behavior
        seat.process.disk = SimDisk(seat.name, self._rng, self.world.trace)
        seat.process.disk.behavior = behavior

    def begin_joining(self, seat: Seat) -> Manager:
        """Wipe the machine, and configure it as a new manager that has yet to join."""
        self.empty_disk(seat)
        seat.raft_id, seat.end = self.new_id(), ""
        return self.write_joining(seat)

    def write_joining(self, seat: Seat) -> Manager:
        """Configure the machine's manager to join a cluster and never bootstrap one."""
        joining_manager = member(seat.raft_id, f"{seat.name}:7000", is_voter=False)
        seat.initial_members = Members((joining_manager,))
        return joining_manager

    async def _live(self, env: Env, seat: Seat) -> None:
        seat.raft = None
        if not seat.raft_id:
            return
        died: asyncio.Future[BaseException] = asyncio.Future()
        seat.state = ListState(seat.name, self.cluster.ledger)
        raft = RaftNode(
            env,
            env.transport,
            seat.raft_id,
            seat.initial_members,
            seat.state,
            cluster=CLUSTER,
            listen=f"{seat.name}:7000",
            settings=self.settings,
            on_leadership=lambda now: self._led(seat, now),
            on_fatal=died.set_result,
        )
        await raft.start()
        self._watch(seat, raft)
        seat.raft = raft
        env.spawn("writer", self.cluster._write(env, raft))
        env.spawn("reader", self.cluster._read(env, raft))
        error = await died
        if not isinstance(error, RemovedFromCluster):
            raise error
        self.world.trace.note("members", f"{seat.name} is rejected: {error}")
        seat.end = str(error)

    def _led(self, seat: Seat, now: Leadership) -> None:
        self.cluster._led(seat, now)

    def _watch(self, seat: Seat, raft: RaftNode) -> None:
        """Check that each committed membership change is identical on all nodes."""
        replica = raft._running
        apply = replica._apply

        def checked_apply(entry: LogEntry) -> None:
            if entry.command[:1] == MEMBERS:
                first = self.committed.setdefault(entry.index, entry.command)
                if first != entry.command:
                    raise Violation(f"{seat.name} has different members at index {entry.index}")
            apply(entry)

        # Replaces the method of this instance only.
        setattr(replica, "_apply", checked_apply)  # noqa: B010

    def check_steps(self) -> None:
        """Check that consecutive memberships differ by at most one voter."""
        in_order = [decode(command[1:]) for _, command in sorted(self.committed.items())]
        for before, after in itertools.pairwise(in_order):
            if not is_one_step(before, after):
                raise Violation(f"{before.voters()} became {after.voters()} in one step")


Request = Callable[[], Coroutine[Any, Any, object]]
Action = Callable[[RaftNode, Members], Coroutine[Any, Any, None]]


class Operator:
    """Changes the membership randomly, and only ensures that a majority of disks survives."""

    def __init__(self, machines: Machines) -> None:
        self._machines = machines
        self._world = machines.world
        self._rng = machines.world.rng("operator")
        self.done = 0

    async def run(self, for_s: float) -> None:
        """Perform random actions in sequence for this many seconds."""
        end = self._world.now() + for_s
        while self._world.now() < end:
            await asyncio.sleep(self._rng.expovariate(1.0 / 0.7))
            view = await self._view()
            if view is None:
                continue
            raft, members = view
            await self._rng.choice(self._actions(members))(raft, members)

    def _actions(self, now: Members) -> list[Action]:
        actions: list[Action] = [self._start_non_members]
        if len(now.members) < MAX_MEMBERS:
            actions += [self._add, self._add_two, self._add]
        if len(now.voters()) > 1:
            actions += [self._remove]
        if len(now.voters()) > 2 and not self.lost(now):
            actions += [self._lose_disk]
        if self.lost(now):
            actions += [self._remove_lost] * 3
        return actions

    def lost(self, now: Members) -> list[int]:
        """Return the Raft IDs of the members that have lost their disk."""
        return [
            manager.raft_id
            for manager in now.members
            if (seat := self._machines.seat_of(manager.raft_id)) is None or seat.end
        ]

    async def _view(self) -> tuple[RaftNode, Members] | None:
        """Return a confirmed leader and the membership, or None if unavailable or changing."""
        raft = self._machines.leader()
        if raft is None or not await self._ask(raft, lambda: raft.read_index(deadline_s=1.0)):
            return None
        log = raft._journal.log
        return (raft, log.members) if log.members_index <= raft.commit_index else None

    async def _ask(self, raft: RaftNode, *requests: Request) -> bool:
        """Run requests in a node's process, and return whether all succeeded.

        Waits until each request has completed or the process has died.
        """
        seat = self._machines.seat_of(raft.me)
        if seat is None or not seat.process.is_up or seat.raft is not raft:
            return False
        env = seat.process.env
        tasks = [env.spawn("request", succeeds(request)) for request in requests]
        incarnation = seat.process.lives
        while not all(task.done() for task in tasks):
            if seat.process.lives != incarnation or not seat.process.is_up:
                return False
            await asyncio.sleep(0.05)
        return all(not task.cancelled() and task.result() for task in tasks)

    # ---------------------------------------------------------------------------------- actions

    async def _add(self, raft: RaftNode, now: Members) -> None:
        await self._add_some(raft, now, 1)

    async def _add_two(self, raft: RaftNode, now: Members) -> None:
        await self._add_some(raft, now, 2)

    async def _add_some(self, raft: RaftNode, now: Members, count: int) -> None:
        free = [seat for seat in self._machines.seats if now.get(seat.raft_id) is None]
        chosen = self._rng.sample(free, count)
        is_early = self._rng.random() < 0.5
        joining = [self._machines.begin_joining(seat) for seat in chosen]
        if is_early:
            self._boot(chosen)
        self._note(f"add {' '.join(seat.name for seat in chosen)}")
        add = functools.partial(raft.add_member, deadline_s=REQUEST_DEADLINE_S)
        await self._ask(raft, *(functools.partial(add, new) for new in joining))
        self._boot(chosen)

    def _boot(self, seats: list[Seat]) -> None:
        for seat in seats:
            seat.process.boot()

    async def _remove(self, raft: RaftNode, now: Members) -> None:
        await self._remove_one(raft, self._rng.choice(now.members).raft_id)

    async def _remove_lost(self, raft: RaftNode, now: Members) -> None:
        await self._remove_one(raft, self.lost(now)[0])

    async def _remove_one(self, raft: RaftNode, raft_id: int) -> None:
        seat = self._machines.seat_of(raft_id)
        self._note(f"remove {raft_id} {seat.name if seat else 'lost'}")
        await self._ask(raft, lambda: raft.remove_member(raft_id, deadline_s=REQUEST_DEADLINE_S))

    async def _lose_disk(self, _raft: RaftNode, now: Members) -> None:
        """Wipe a voter's disk. Half of the time, restart the manager under its old ID."""
        seat = self._machines.seat_of(self._rng.choice(now.voters()))
        assert seat is not None
        is_mistaken = self._rng.random() < 0.5 and self._is_known_to_all(seat, now)
        self._note(f"wipe the disk of {seat.name}, restart: {is_mistaken}")
        self._machines.empty_disk(seat)
        if is_mistaken:
            seat.end = "its disk is lost"
            # Two isolated initial members with empty disks would otherwise bootstrap the cluster
            # again.
            self._machines.write_joining(seat)
            seat.process.boot()
        else:
            seat.raft_id = 0
        await asyncio.sleep(NOTICED_S)

    def _is_known_to_all(self, seat: Seat, now: Members) -> bool:
        """Return whether every member has durably recorded this manager's journal ID.

        Until then, a node without the ID may accept a manager that has lost its votes and log.
        """
        for manager in now.members:
            peer = self._machines.seat_of(manager.raft_id)
            if peer is None or peer.raft is None or not peer.process.is_up:
                return False
            journal, entry = peer.raft._journal, peer.raft.members.get(seat.raft_id)
            if entry is None or not entry.journal:
                return False
            if journal.durable_index < journal.log.members_index:
                return False
        return True

    async def _start_non_members(self, _raft: RaftNode, now: Members) -> None:
        """Start the machines with a manager that was removed or never joined."""
        for seat in self._machines.seats:
            if not seat.process.is_up and now.get(seat.raft_id) is None:
                seat.process.boot()

    def _note(self, text: str) -> None:
        self.done += 1
        self._world.trace.note("operator", text)

    # ----------------------------------------------------------------------------- final checks

    async def tidy_up(self) -> Members:
        """Remove lost members, and wait until all other members are voters."""
        end = self._world.now() + HEALED_WITHIN_S
        while self._world.now() < end:
            view = await self._view()
            if view is not None:
                raft, members = view
                if lost := self.lost(members):
                    await self._remove_one(raft, lost[0])
                elif not members.learners():
                    return members
            await asyncio.sleep(0.2)
        raise Violation(f"membership did not stabilize within {HEALED_WITHIN_S} s")


async def succeeds(request: Request) -> bool:
    """Run a request, and return whether it succeeded."""
    try:
        await request()
    except (Retryable, Rejected):
        return False
    return True


async def storm(world: World) -> None:
    """Change the membership during faults, then heal and check that the remaining nodes agree."""
    machines = Machines(world)
    operator = Operator(machines)
    nemesis = make_nemesis(machines.cluster)
    for seat in machines.seats:
        seat.process.boot()
    operating = asyncio.ensure_future(operator.run(STORM_S))
    await nemesis.run(for_s=STORM_S)
    nemesis.heal()
    await operating
    members = await operator.tidy_up()
    machines.check_steps()
    cluster = machines.cluster
    remaining = [seat for seat in machines.seats if members.get(seat.raft_id) is not None]
    cluster.members, cluster.size = list(remaining), len(remaining)
    await cluster.heal_and_converge(nemesis)
    await world.eventually(
        "removed members are rejected",
        lambda: all(seat.end for seat in machines.seats if machines.should_leave(seat, members)),
        within_s=HEALED_WITHIN_S,
    )
    ledger = cluster.ledger
    world.trace.note(
        "end", f"acked={len(ledger.acked)} deeds={operator.done} changes={len(machines.committed)}"
    )
