"""A Raft-only cluster with reading and writing clients, and its invariants.

The checks use only what a store could observe: which node claims leadership, what is applied, and
what was acknowledged.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field

import msgspec

from skep.errors import Retryable
from skep.manager.database.raft.core.model import DiskFailed, Leadership, Settings, StateMachine
from skep.manager.database.raft.core.records import JournalCorrupt
from skep.manager.database.raft.core.snapshot import SnapshotCorrupt
from skep.manager.database.raft.node import RaftNode
from skep.manager.database.raft.storage.keystore import KeyFileCorrupt
from skep.runtime.env import Env
from tests.sim.environment.nemesis import Fault, Nemesis
from tests.sim.environment.world import SimNode, Violation, World
from tests.support.members import voters_at

CLUSTER = "simulated"
# Large and far apart, like real Raft IDs.
RAFT_IDS = (7_000_000_000_000_000_001, 12, 3_000_000_000_000, 41, 5_000_000_000_000_000_003)
PROPOSE_DEADLINE_S = 3.0
HEALED_WITHIN_S = 60.0
# Fewer rounds than a commit takes, since a commit needs responses from followers.
ROUNDS_PER_CHECK = 4


class Ledger:
    """Records applied and acknowledged entries, and raises `Violation` on a contradiction."""

    def __init__(self) -> None:
        self.leaders: dict[int, int] = {}
        self.history: dict[int, bytes] = {}
        self.acked: dict[bytes, int] = {}
        self.highest_acked = 0
        self.reads = 0
        self.unknown = 0
        self.on_snapshot: Callable[[str], None] = lambda name: None
        """Called with a node's name when it starts to take or install a snapshot."""

    def leadership(self, now: Leadership) -> None:
        """Check that each term has at most one leader."""
        if now.leader is not None:
            first = self.leaders.setdefault(now.term, now.leader)
            if first != now.leader:
                raise Violation(f"term {now.term} has two leaders, {first} and {now.leader}")

    def applied(self, name: str, index: int, command: bytes) -> None:
        """Check that all nodes apply the same command at each index."""
        first = self.history.setdefault(index, command)
        if first != command:
            raise Violation(
                f"{name} applies {command[:20]!r} at {index}, but another node applied "
                f"{first[:20]!r}"
            )

    def acknowledged(self, command: bytes, index: int) -> None:
        """Record that a client's command was acknowledged at `index`."""
        if self.history.get(index) != command:
            raise Violation(f"{command[:20]!r} was acknowledged at {index}, but not applied there")
        self.acked[command] = index
        self.highest_acked = max(self.highest_acked, index)


class ListState:
    """A state machine that stores the list of its commands."""

    def __init__(self, name: str, ledger: Ledger) -> None:
        self.entries: dict[int, bytes] = {}
        self.index = 0
        self._name = name
        self._ledger = ledger

    def apply(self, index: int, command: bytes) -> object:
        if index <= self.index:
            raise Violation(f"{self._name} applies {index} after {self.index}")
        self._ledger.applied(self._name, index, command)
        self.entries[index] = command
        self.index = index
        return index

    def snapshot(self) -> Iterator[bytes]:
        """Return a snapshot in lazily encoded chunks of a few commands each."""
        self._ledger.on_snapshot(self._name)
        entries = list(self.entries.items())
        return self._pieces(self.index, entries)

    @staticmethod
    def _pieces(index: int, entries: list[tuple[int, bytes]]) -> Iterator[bytes]:
        for start in range(0, max(len(entries), 1), 7):
            yield msgspec.msgpack.encode((index, dict(entries[start : start + 7])))

    def start_loading(self) -> LoadingList:
        self._ledger.on_snapshot(self._name)
        return LoadingList(self)

    def restore(self, index: int, held: int, entries: dict[int, bytes]) -> None:
        if held < self.index or held > index:
            raise Violation(f"{self._name} goes from {self.index} to a snapshot of {held}")
        self.index, self.entries = held, entries


@dataclass
class LoadingList:
    """Loads a snapshot into a `ListState`."""

    state: ListState
    index: int = 0
    entries: dict[int, bytes] = field(default_factory=dict)

    def add(self, chunk: bytes) -> None:
        self.index, entries = msgspec.msgpack.decode(chunk, type=tuple[int, dict[int, bytes]])
        self.entries |= entries

    def finish(self, index: int) -> None:
        self.state.restore(index, self.index, self.entries)


@dataclass
class Member:
    """One node of the cluster. `raft` and `state` belong to its current incarnation."""

    name: str
    raft_id: int
    process: SimNode
    raft: RaftNode | None = None
    state: ListState | None = None
    snapshots: int = 0


Begin = Callable[[RaftNode], Awaitable[None]]
Program = Callable[[Env, Member], tuple[StateMachine, Begin]]
"""Builds a node's application: its state machine, and a callback to run once Raft has started."""


@dataclass
class RaftCluster:
    """Raft nodes in a world. Each runs the default clients, or a custom `program`."""

    world: World
    size: int
    settings: Settings
    program: Program | None = None
    ledger: Ledger = field(default_factory=Ledger)
    members: list[Member] = field(default_factory=list)
    are_clients_busy: bool = True

    def __post_init__(self) -> None:
        self._serial = self._rounds = 0
        for number, raft_id in enumerate(RAFT_IDS[: self.size], start=1):
            name = f"m{number}"
            process = self.world.node(name)
            member = Member(name, raft_id, process)
            process.main = lambda env, member=member: self._live(env, member)
            process.tolerated = (OSError, DiskFailed)
            self.members.append(member)

    @property
    def processes(self) -> list[SimNode]:
        return [member.process for member in self.members]

    def addresses(self) -> Mapping[int, str]:
        return {member.raft_id: f"{member.name}:7000" for member in self.members}

    def boot(self) -> None:
        for member in self.members:
            member.process.boot()

    def leader(self) -> Member | None:
        for member in self.members:
            if member.process.is_up and member.raft is not None and member.raft.is_leader:
                return member
        return None

    async def _live(self, env: Env, member: Member) -> None:
        addresses = self.addresses()
        died: asyncio.Future[BaseException] = asyncio.Future()
        member.raft = None
        state, begin = (self.program or self._lists)(env, member)
        raft = RaftNode(
            env,
            env.transport,
            member.raft_id,
            voters_at(addresses),
            state,
            cluster=CLUSTER,
            listen=addresses[member.raft_id],
            settings=self.settings,
            on_leadership=lambda now: self._led(member, now),
            on_fatal=died.set_result,
        )
        await raft.start()
        member.raft = raft
        await begin(raft)
        raise await died

    def _lists(self, env: Env, member: Member) -> tuple[StateMachine, Begin]:
        async def begin(raft: RaftNode) -> None:
            for client in range(3):
                env.spawn(f"writer-{client}", self._write(env, raft))
            env.spawn("reader", self._read(env, raft))

        member.state = ListState(member.name, self.ledger)
        return member.state, begin

    def _led(self, member: Member, now: Leadership) -> None:
        self.world.trace.note("raft", f"{member.name} {now.term} {now.leader} {now.is_leader}")
        self.ledger.leadership(now)

    async def _write(self, env: Env, raft: RaftNode) -> None:
        rng = env.fork_rng("writer")
        while True:
            await env.clock.sleep(rng.expovariate(1.0 / 0.15))
            if not self.are_clients_busy or not raft.is_leader:
                continue
            self._serial += 1
            size = rng.choice((0, 0, 10, 300))
            command = f"{env.node}:{self._serial}:".encode() + b"x" * size
            try:
                index = await raft.propose(command, term=raft.term, deadline_s=PROPOSE_DEADLINE_S)
            except Retryable:
                self.ledger.unknown += 1
                continue
            assert isinstance(index, int)
            self.ledger.acknowledged(command, index)
            self.world.trace.note("raft", f"{env.node} acked {index}")

    async def _read(self, env: Env, raft: RaftNode) -> None:
        rng = env.fork_rng("reader")
        while True:
            await env.clock.sleep(rng.expovariate(1.0 / 0.3))
            if not self.are_clients_busy or not raft.is_leader:
                continue
            acknowledged = self.ledger.highest_acked
            try:
                index = await raft.read_index(deadline_s=2.0)
            except Retryable:
                continue
            self.ledger.reads += 1
            if index < acknowledged or raft.applied_index < index:
                raise Violation(f"{env.node} reads at {index}, {acknowledged} was acknowledged")

    def check_invariants(self) -> None:
        """Check the invariants. Called after every round of callbacks."""
        self._rounds += 1
        if self._rounds % ROUNDS_PER_CHECK:
            return
        for member in self.members:
            if member.raft is not None and member.process.is_up:
                raft = member.raft
                if not raft.applied_index <= raft.commit_index:
                    raise Violation(f"{member.name} applied uncommitted entry {raft.applied_index}")

    async def heal_and_converge(self, nemesis: Nemesis) -> None:
        """Heal all faults, and check that a write succeeds and reaches all nodes."""
        nemesis.heal()
        self.are_clients_busy = False
        await self.world.eventually(
            "a leader", lambda: self.leader() is not None, within_s=HEALED_WITHIN_S
        )
        before = len(self.ledger.acked)
        self.are_clients_busy = True
        await self.world.eventually(
            "a write", lambda: len(self.ledger.acked) > before, within_s=HEALED_WITHIN_S
        )
        self.are_clients_busy = False
        await self.world.eventually("equal states", self._are_equal, within_s=HEALED_WITHIN_S)
        self._check_nothing_lost()

    def _are_equal(self) -> bool:
        states = [member.state for member in self.members if member.raft is not None]
        if len(states) < self.size:
            return False
        highest = max(self.ledger.history)
        return all(state is not None and state.index == highest for state in states)

    def _check_nothing_lost(self) -> None:
        for member in self.members:
            assert member.state is not None
            held = member.state.entries
            for command, index in self.ledger.acked.items():
                if held.get(index) != command:
                    raise Violation(f"{member.name} has lost {command[:20]!r}, acked at {index}")
            if held != self.members[0].state.entries:  # type: ignore[union-attr]
                raise Violation(f"the state of {member.name} differs from the first member's")


SMALL = Settings(
    snapshot_entries=40,
    retained_entries=5,
    expiry_period_s=3.0,
    expiry_min_bytes=100,
    chunk_bytes=700,
    segment_bytes=2_000,
    disk_reserve_bytes=20_000,
)
"""Settings that make snapshots, chunks and segments frequent enough for a one-minute run."""


def filling_disks(world: World, cluster: RaftCluster) -> Mapping[str, Fault]:
    """Return a fault that shrinks a disk's free space to around the reserve or below."""
    rng = world.rng("filling")

    def fill() -> None:
        victim = rng.choice(cluster.processes)
        free_bytes = rng.choice((300, 3_000, 15_000, 30_000))
        victim.disk.behavior.room_bytes = free_bytes
        world.trace.fault("filling_disk", f"{victim.name} {free_bytes}")
        world.after(rng.uniform(1.0, 15.0), lambda: victim.disk.behavior.make_room())

    return {"filling_disk": fill}


async def storm(world: World, *, size: int = 3, settings: Settings = SMALL) -> None:
    """Inject faults for 30 seconds, then heal."""
    cluster = RaftCluster(world, size, settings)
    world.always(cluster.check_invariants)
    nemesis = Nemesis(world, cluster.processes, extra=filling_disks(world, cluster))
    cluster.boot()
    await nemesis.run(for_s=30.0)
    await cluster.heal_and_converge(nemesis)
    ledger = cluster.ledger
    world.trace.note("end", f"acked={len(ledger.acked)} reads={ledger.reads}")


async def blackouts(world: World, *, size: int = 3, settings: Settings = SMALL) -> None:
    """Repeatedly cut the power of all nodes, with disks of different speeds.

    This is the hardest durability test: everything the majority had only in memory is lost at once,
    and the first nodes to return may not have the longest logs.
    """
    cluster = RaftCluster(world, size, settings)
    world.always(cluster.check_invariants)
    nemesis = Nemesis(world, cluster.processes, only=frozenset())
    rng = world.rng("blackouts")
    cluster.boot()
    for _ in range(8):
        for process in cluster.processes:
            process.disk.behavior.mean_sync_s = rng.choice((0.0005, 0.02, 0.3))
        await asyncio.sleep(rng.uniform(1.5, 4.0))
        for process in cluster.processes:
            world.trace.fault("power", process.name)
            process.crash(is_power_lost=True)
        for process in rng.sample(cluster.processes, size):
            await asyncio.sleep(rng.expovariate(1.0 / 0.7))
            process.boot()
    await cluster.heal_and_converge(nemesis)
    ledger = cluster.ledger
    world.trace.note("end", f"acked={len(ledger.acked)} reads={ledger.reads}")


async def bad_bits(world: World, *, settings: Settings = SMALL) -> None:
    """Corrupt a byte on a stopped node's disk. The node must fail to start or lose no data."""
    cluster = RaftCluster(world, 3, settings)
    world.always(cluster.check_invariants)
    rng = world.rng("bits")
    cluster.boot()
    await asyncio.sleep(rng.uniform(2.0, 6.0))
    cluster.are_clients_busy = False
    await asyncio.sleep(2.0)
    victim = rng.choice(cluster.members)
    victim.process.tolerated += (JournalCorrupt, KeyFileCorrupt, SnapshotCorrupt)
    victim.process.crash(is_power_lost=rng.random() < 0.5)
    victim.process.disk.flip(rng, "raft/")
    cluster.are_clients_busy = True
    victim.process.boot()
    await asyncio.sleep(3.0)
    if victim.raft is None:
        world.trace.note("bits", f"{victim.name} fails to start")
        victim.process.main = None
        victim.process.crash()
        cluster.members.remove(victim)
        cluster.size -= 1
    await cluster.heal_and_converge(Nemesis(world, cluster.processes, only=frozenset()))
