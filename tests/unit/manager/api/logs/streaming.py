"""Managers and workers that stream logs on a simulated network."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from typing import Any, cast

from skep.client import connect, streams
from skep.domain.base import ClusterId, NodeId, SessionId
from skep.domain.logs import LogOrigin
from skep.domain.messages.logs import LogEvent, ReadLogsRequest
from skep.domain.messages.session import LeaderMessage
from skep.domain.rows.states import TaskState
from skep.manager.api.logs.service import LogBroker
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.runtime.env import Env
from skep.runtime.env import Service as Served
from skep.worker.logs.store import FileLogStore
from skep.worker.requests.logs import LogPublisher
from tests.sim.environment.log_files import SimLogFiles
from tests.sim.environment.world import World, simulate
from tests.unit.manager.build import node, service, task
from tests.unit.manager.fake_raft import FakeRaft
from tests.unit.worker.fakes import FakeEngine, FakeMachine

CLUSTER = ClusterId("c1")
M1, M2 = "127.0.0.1:7000", "127.0.0.2:7000"
SEEDS = range(4)


class Sessions:
    """Fake leader sessions that deliver messages directly to each node's log publisher."""

    def __init__(self) -> None:
        self.open: dict[NodeId, tuple[SessionId, LogPublisher]] = {}
        self.address = M1
        self.sent: list[LeaderMessage] = []

    def session_of(self, node_id: NodeId) -> SessionId | None:
        return self.open[node_id][0] if node_id in self.open else None

    def send(self, node_id: NodeId, message: LeaderMessage) -> None:
        self.sent.append(message)
        if node_id not in self.open:
            return
        publisher = self.open[node_id][1]
        if message.logs is not None:
            publisher.start(self.address, message.logs)
        if message.logs_canceled is not None:
            publisher.running.cancel(message.logs_canceled.stream_id)


class Harness:
    """Managers m1 (the leader) and m2, and workers w1 and w2 that each run one task."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.sessions = Sessions()
        self.leaders: list[LeaderClient] = []
        self.brokers: list[LogBroker] = []
        self.stores: list[Store] = []
        self.machines = {NodeId(name): FakeMachine() for name in ("w1", "w2")}
        self.publishers: dict[NodeId, LogPublisher] = {}
        self.retained: dict[NodeId, FileLogStore] = {}
        self.pending: list[LogOrigin] = []
        self.env = world.node("client").boot()
        self.nodes: dict[NodeId, Env] = {}

    async def start(self) -> None:
        for number, address in enumerate((M1, M2), 1):
            env = self.world.node(f"m{number}").boot()
            store = Store(env)
            FakeRaft(store)
            await store.update(self._create_rows)
            leader = LeaderClient(env)
            leader.address = M1
            self.leaders.append(leader)
            broker = LogBroker(env, store, leader, CLUSTER)
            await env.transport.listen(address, Served(streams=broker.streams()))
            self.brokers.append(broker)
            self.stores.append(store)
        self.elect(0)
        for node_id, machine in self.machines.items():
            self.nodes[node_id] = self.world.node(node_id).boot()
            self.open_session(node_id, self.nodes[node_id])
            machine.write(f"t-{node_id}", 1, f"first of {node_id}")

    def elect(self, new: int | None = None) -> None:
        """Make the manager at index `new` the leader, or leave the cluster without one."""
        for index, leader in enumerate(self.leaders):
            leader.is_leader = index == new
            leader.dispatcher = cast(Any, self.sessions) if leader.is_leader else None

    def _create_rows(self, tx: Transaction) -> None:
        tx.create(service("s1", "web"))
        for number, node_id in enumerate(self.machines):
            tx.create(node(node_id))
            tx.create(task(f"t-{node_id}", TaskState.RUNNING, node_id=node_id, slot=number + 1))

    def open_session(self, node_id: NodeId, env: Env) -> None:
        engines = {"process": FakeEngine(self.machines[node_id], env)}
        store = self.retained[node_id] = FileLogStore(env, SimLogFiles(env.disk))
        publisher = LogPublisher(env, CLUSTER, node_id, engines, store, lambda _: self.pending)
        self.publishers[node_id] = publisher
        self.sessions.open[node_id] = (SessionId(env.ids.new_id()), publisher)

    def close_session(self, node_id: NodeId) -> None:
        del self.sessions.open[node_id]
        self.publishers[node_id].running.cancel_all()

    async def update(self, fn: Callable[[Transaction], Any]) -> None:
        for store in self.stores:
            await store.update(fn)

    async def read(
        self, into: list[str], *, addresses: tuple[str, ...] = (M1,), **query: Any
    ) -> None:
        """Read logs with the client, appending lines and bracketed problems to `into`."""
        async with (
            connect(addresses, env=self.env, deadline_s=20.0) as cluster,
            aclosing(cluster.logs(["web"], **query)) as events,
        ):
            async for event in events:
                into += [line.text.decode() for line in event.lines]
                into += [f"[{event.problem}]"] if event.problem else []

    def follow(self, into: list[str], **query: Any) -> asyncio.Task[None]:
        return self.env.spawn("reader", self.read(into, follow=True, **query))

    async def until(
        self, description: str, condition: Callable[[], bool], within_s: float = 20.0
    ) -> float:
        return await self.world.eventually(description, condition, within_s=within_s)

    def is_idle(self) -> bool:
        """Return whether all readers and requests have finished."""
        counts = [broker._readers.in_use + len(broker._streams) for broker in self.brokers]
        counts += [len(publisher.running) for publisher in self.publishers.values()]
        counts += [len(machine.readers) for machine in self.machines.values()]
        return not any(counts)


def run_scenario(body: Callable[[Harness], Awaitable[None]], seeds: range = SEEDS) -> None:
    async def scenario(world: World) -> None:
        harness = Harness(world)
        await harness.start()
        await body(harness)
        await harness.until("nothing leaks", harness.is_idle)

    for seed in seeds:
        simulate("logs", scenario, seed)


async def read_events(
    harness: Harness, into: list[LogEvent] | None = None, **fields: Any
) -> list[LogEvent]:
    into = [] if into is None else into
    if not fields.keys() & {"services", "stacks", "tasks"}:
        fields["services"] = ("web",)
    async with (
        connect((M1,), env=harness.env, deadline_s=20.0) as cluster,
        aclosing(streams.logs(cluster._caller, ReadLogsRequest(**fields))) as events,
    ):
        async for event in events:
            assert (event.notice is not None) == bool(event.problem)
            into.append(event)
    return into
