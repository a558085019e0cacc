"""The database as clients see it: Raft, the store, and the control API.

Clients on dedicated machines put, delete, swap and read registers through any manager. The managers
also write two objects at a time, and watchers follow every change. The history must be
linearizable, and each watcher must receive each change exactly once, in order.
"""

from __future__ import annotations

import asyncio
import contextlib
from bisect import bisect_right
from collections.abc import Callable, Coroutine, Iterator
from random import Random
from typing import Any

from skep.client.calls import Caller
from skep.client.errors import ClientError
from skep.client.streams import watch as follow
from skep.domain.base import NodeId, encode, replace
from skep.domain.messages.control import WatchEvent
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole
from skep.manager.api.control import watch
from skep.manager.api.control.service import Control
from skep.manager.api.control.watch import Watches
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.database.raft.core.model import Settings, SnapshotLoader, StateMachine
from skep.manager.database.raft.node import RaftNode
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import KINDS
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.core.window import ChangeWindow
from skep.manager.database.store.store import Store
from skep.runtime.env import Env, Service
from tests.sim.database.faults import make_nemesis
from tests.sim.database.leader_clients import COUNTER, LABEL, PAIR, ManagerWriter
from tests.sim.database.raft import HEALED_WITHIN_S, SMALL, Begin, Ledger, Member, RaftCluster
from tests.sim.environment.nemesis import Nemesis
from tests.sim.environment.world import Violation, World
from tests.support.linearizable import anomaly
from tests.support.registers import History, RegisterClient

CLERKS = 4
WATCHERS = 2
# Nodes that each hold one register, as their only label.
NODES = ("k1", "k2", *PAIR)
REGISTERS = tuple((node, LABEL) for node in NODES)
# Small enough that watchers fall out of the window during a storm.
WINDOW_CHANGES = 60
# Slack by which a call may exceed its deadline, for event loop delays only.
LATE_S = 0.01

Client = Callable[[Env, Random], Coroutine[Any, Any, None]]


class CommitLog:
    """Every change to nodes that any manager has applied, in order."""

    def __init__(self) -> None:
        self.rows: list[Node] = []
        self._commits: dict[int, list[Node]] = {}
        self._highest = 0

    def on_commit(self, changes: list[Change]) -> None:
        """Record an applied commit. Raises `Violation` if another manager applied it
        differently.
        """
        rows = [change.row for change in changes if isinstance(change.row, Node)]
        if not rows:
            return
        version = changes[0].version
        first = self._commits.setdefault(version, rows)
        if first != rows:
            raise Violation(f"commit {version} is {rows} here, but {first} on another manager")
        if version > self._highest:
            self._highest = version
            self.rows += rows

    def place_after(self, version: int) -> int:
        """Return the index in `rows` of the first change after `version`."""
        return bisect_right(self.rows, version, key=lambda row: row.version)

    def check(self, row: Node) -> None:
        """Check that a row that was read, however stale, existed after some commit."""
        written = [
            committed for committed in self._commits.get(row.version, ()) if committed.id == row.id
        ]
        if not written or written[-1] != row:
            raise Violation(f"{row} was read but never committed")


class WatchChecker:
    """Checks that a watcher gets every change after `version` once, in order."""

    def __init__(self, log: CommitLog, version: int) -> None:
        self.received = 0
        self.resyncs = 0
        self._log = log
        self._place = log.place_after(version)

    def check(self, event: WatchEvent) -> None:
        """Check the next event. Raises Violation."""
        if event.is_resync:
            self.resyncs += 1
            self._place = self._log.place_after(event.version)
        elif event.action is None:
            if self._log.place_after(event.version) > self._place:
                raise Violation(f"a watcher has missed {self._log.rows[self._place]}")
        else:
            expected = self._log.rows[self._place]
            if event.node != expected:
                raise Violation(f"a watcher gets {event.node} instead of {expected}")
            self.received += 1
            self._place += 1


class _RecordingStore:
    """A `StateMachine` that wraps a store and records its commands."""

    def __init__(self, name: str, store: Store, ledger: Ledger) -> None:
        self._name = name
        self._store = store
        self._ledger = ledger

    def apply(self, index: int, command: bytes) -> object:
        self._ledger.applied(self._name, index, command)
        return self._store.apply(index, command)

    def snapshot(self) -> Iterator[bytes]:
        self._ledger.on_snapshot(self._name)
        return self._store.snapshot()

    def start_loading(self) -> SnapshotLoader:
        self._ledger.on_snapshot(self._name)
        return self._store.start_loading()


class _Leader(LeaderClient):
    """A `LeaderClient` that always reflects Raft's current leader."""

    def __init__(self, env: Env, raft: RaftNode, names: dict[int, str]) -> None:
        super().__init__(env)
        self._raft = raft
        self._names = names

    def __getattribute__(self, name: str) -> Any:
        if name == "is_leader":
            return self._raft.is_leader
        if name == "address":
            leader = self._raft.leader
            return None if leader is None else f"{self._names[leader]}:7100"
        return super().__getattribute__(name)


class StoreCluster:
    """Managers that run only the database, and their clients."""

    def __init__(self, world: World, settings: Settings = SMALL) -> None:
        self.world = world
        self.raft = RaftCluster(world, 3, settings, self._program)
        self.stores: dict[str, Store] = {}
        self.writers: dict[str, ManagerWriter] = {}
        self.log = CommitLog()
        self.history = History(world.now)
        self.is_busy = True
        self.received = 0
        self.resyncs = 0
        self._is_active: dict[str, bool] = {}

    @property
    def addresses(self) -> list[str]:
        """The managers' addresses."""
        return [f"{member.name}:7100" for member in self.raft.members]

    def _program(self, env: Env, member: Member) -> tuple[StateMachine, Begin]:
        store = Store(env)
        store.window = ChangeWindow(WINDOW_CHANGES)
        store.subscribe(self.log.on_commit)
        names = {other.raft_id: other.name for other in self.raft.members}

        async def begin(raft: RaftNode) -> None:
            store.attach(raft)
            self.stores[member.name] = store
            calls = Control(env, store, _Leader(env, raft, names)).handlers()
            streams = {watch.METHOD: Watches(env, store).serve}
            await env.transport.listen(f"{env.node}:7100", Service(calls=calls, streams=streams))
            self.writers[member.name] = ManagerWriter(env, store, raft, self.history)

        return _RecordingStore(member.name, store, self.raft.ledger), begin

    async def found(self) -> Member:
        """Start the cluster, create the nodes that hold the registers, and return the leader."""

        def create(tx: Transaction) -> None:
            for name in (*NODES, COUNTER):
                description = NodeDescription(hostname=name, address=name)
                node = Node(
                    id=NodeId(name), name=name, role=NodeRole.WORKER, description=description
                )
                tx.create(replace(node, labels=((LABEL, "0"),)) if name == COUNTER else node)

        self.raft.boot()
        world = self.world
        await world.eventually("a leader", lambda: self.raft.leader() is not None, within_s=20.0)
        leader = self.raft.leader()
        assert leader is not None
        await self.stores[leader.name].update(create)
        return leader

    # --------------------------------------------------------------------------------- clients

    def start_clients(self) -> None:
        """Start clients that run until `is_busy` is false, and then read all registers."""
        for number in range(CLERKS):
            self._start_client(f"c{number}", self._write_and_read)
        for number in range(WATCHERS):
            self._start_client(f"w{number}", self._watch)

    def _start_client(self, name: str, work: Client) -> None:
        env = self.world.node(name).boot()
        rng = self.world.rng(f"client:{name}")
        self._is_active[name] = True
        env.spawn("client", work(env, rng))

    def _caller(self, env: Env, rng: Random, deadline_s: float) -> Caller:
        return Caller(rng.sample(self.addresses, len(self.addresses)), env, deadline_s)

    async def _write_and_read(self, env: Env, rng: Random) -> None:
        deadline_s = rng.choice((0.5, 2.0, 8.0))
        callers = [self._caller(env, rng, deadline_s) for _ in range(2)]
        clerk = RegisterClient(env.node, callers, self.history, rng, REGISTERS, is_alone=True)
        while self.is_busy:
            await env.clock.sleep(rng.expovariate(1.0 / 0.15))
            started_at = env.now()
            if rng.random() < 0.1:
                if (row := await clerk.read_stale()) is not None:
                    self.log.check(row)
            else:
                await clerk.act()
            if env.now() - started_at > deadline_s + LATE_S:
                self.world.problem(
                    f"{env.node} waited {env.now() - started_at} s (deadline: {deadline_s} s)"
                )
        await clerk.read_all()
        self._is_active[env.node] = False

    async def _watch(self, env: Env, rng: Random) -> None:
        """Watch for a while, from a random recent version, at a random pace."""
        caller = self._caller(env, rng, 2.0)
        while self.is_busy:
            latest = len(self.log.rows) - 1
            version = self.log.rows[max(0, latest - rng.randrange(2 * WINDOW_CHANGES))].version
            checker = WatchChecker(self.log, version)
            pace_s = rng.choice((0.0, 0.0, 0.5))
            events = follow(caller, version, ("node",))
            with contextlib.suppress(TimeoutError, ClientError):
                async with asyncio.timeout(rng.uniform(1.0, 15.0)):
                    async for event in events:
                        checker.check(event)
                        await env.clock.sleep(pace_s)
            self.received += checker.received
            self.resyncs += checker.resyncs
        self._is_active[env.node] = False

    # ----------------------------------------------------------------------------- final checks

    async def heal_and_converge(self, nemesis: Nemesis) -> None:
        """Heal all faults, and check that all clients finish and that the history is
        linearizable.
        """
        nemesis.heal()
        world = self.world
        await world.eventually(
            "a leader", lambda: self.raft.leader() is not None, within_s=HEALED_WITHIN_S
        )
        self.is_busy = False
        for writer in self.writers.values():
            writer.is_busy = False
        await world.eventually("all clients have finished", self._is_idle, within_s=HEALED_WITHIN_S)
        await world.eventually("equal states", self._are_equal, within_s=HEALED_WITHIN_S)
        if len({_content(store) for store in self.stores.values()}) > 1:
            raise Violation("managers applied the same commands but have different states")
        initial = {f"{COUNTER}/{LABEL}": "0"}
        if (problem := anomaly(self.history.operations(), initial)) is not None:
            raise Violation(f"not linearizable: {problem}")

    def _is_idle(self) -> bool:
        writers = self.writers.values()
        return not any(self._is_active.values()) and not any(
            writer.is_waiting for writer in writers
        )

    def _are_equal(self) -> bool:
        latest = max(self.raft.ledger.history)
        # A snapshot's version also counts no-op entries.
        return all(store.version >= latest for store in self.stores.values())


def _content(store: Store) -> tuple[bytes, ...]:
    return tuple(encode(row) for kind in KINDS for row in store.tables.all(kind))


async def storm(world: World) -> None:
    """Inject faults for 30 seconds, then heal."""
    cluster = StoreCluster(world)
    world.always(cluster.raft.check_invariants)
    nemesis = make_nemesis(cluster.raft)
    await cluster.found()
    cluster.start_clients()
    await nemesis.run(for_s=30.0)
    await cluster.heal_and_converge(nemesis)
    counts = f"{len(cluster.history)} received={cluster.received} resyncs={cluster.resyncs}"
    world.trace.note("end", f"operations={counts}")
