"""Logs from nodes to clients, on a simulated network: readers, and requests to nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from typing import Any, cast

import pytest

from skep.api import codec
from skep.client import connect
from skep.client.errors import Unavailable
from skep.domain.base import ClusterId, NodeId, SessionId, TaskId
from skep.domain.messages.logs import LogLine, LogStream
from skep.domain.messages.session import (
    LOGS_FORMAT,
    LeaderMessage,
    LogMessage,
    LogPage,
    LogsHeader,
    LogStreamRequest,
    TaskLogRequest,
)
from skep.domain.rows.states import TaskState
from skep.errors import CallError, Code
from skep.manager.leader.client import LeaderClient
from skep.manager.logs import service as readers
from skep.manager.logs.service import READERS_LIMIT, TICK_S, LogBroker, poll_interval
from skep.manager.store.core.transaction import Transaction
from skep.manager.store.store import Store
from skep.runtime.env import Env
from skep.runtime.env import Service as Served
from skep.worker.requests.logs import LogPublisher
from skep.worker.requests.running import REQUESTS_LIMIT
from tests.sim.environment.world import World, simulate
from tests.unit.manager.build import node, service, task
from tests.unit.manager.fake_raft import FakeRaft
from tests.unit.worker.fakes import FakeEngine, FakeMachine

CLUSTER = ClusterId("c1")
M1, M2 = "127.0.0.1:7000", "127.0.0.2:7000"
SEEDS = range(4)


class Sessions:
    """The leader's sessions: messages to a node reach its publisher at once."""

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
        if message.logs_cancelled is not None:
            publisher.running.cancel(message.logs_cancelled.stream_id)


class Stage:
    """Managers m1 (leading) and m2, workers w1 and w2, and a service with a task on each."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.sessions = Sessions()
        self.leaders: list[LeaderClient] = []
        self.readers: list[LogBroker] = []
        self.stores: list[Store] = []
        self.machines = {NodeId(name): FakeMachine() for name in ("w1", "w2")}
        self.publishers: dict[NodeId, LogPublisher] = {}
        self.env = world.node("client").boot()
        self.nodes: dict[NodeId, Env] = {}

    async def begin(self) -> None:
        for number, address in enumerate((M1, M2), 1):
            env = self.world.node(f"m{number}").boot()
            store = Store(env)
            FakeRaft(store)
            await store.update(self._rows)
            leader = LeaderClient(env)
            leader.address = M1
            self.leaders.append(leader)
            found = LogBroker(env, store, leader, CLUSTER)
            await env.transport.listen(address, Served(streams=found.streams()))
            self.readers.append(found)
            self.stores.append(store)
        self.elect(0)
        for node_id, machine in self.machines.items():
            self.nodes[node_id] = self.world.node(node_id).boot()
            self.open_session(node_id, self.nodes[node_id])
            machine.write(f"t-{node_id}", 1, f"first of {node_id}")

    def elect(self, new: int | None = None) -> None:
        """From now on this manager leads, or none."""
        for place, leader in enumerate(self.leaders):
            leader.is_leader = place == new
            leader.dispatcher = cast(Any, self.sessions) if leader.is_leader else None

    def _rows(self, tx: Transaction) -> None:
        tx.create(service("s1", "web"))
        for number, node_id in enumerate(self.machines):
            tx.create(node(node_id))
            tx.create(task(f"t-{node_id}", TaskState.RUNNING, node_id=node_id, slot=number + 1))

    def open_session(self, node_id: NodeId, env: Env) -> None:
        engines = {"process": FakeEngine(self.machines[node_id], env)}
        publisher = LogPublisher(env, CLUSTER, node_id, engines)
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
        """Read with the client, as a person would: lines, and problems in brackets."""
        async with (
            connect(addresses, env=self.env, deadline_s=20.0) as cluster,
            aclosing(cluster.logs(["web"], **query)) as events,
        ):
            async for event in events:
                into += [line.text.decode() for line in event.lines]
                into += [f"[{event.problem}]"] if event.problem else []

    def follow(self, into: list[str], **query: Any) -> asyncio.Task[None]:
        return self.env.spawn("reader", self.read(into, follow=True, **query))

    async def until(self, what: str, holds: Callable[[], bool], within_s: float = 20.0) -> float:
        return await self.world.eventually(what, holds, within_s=within_s)

    def is_idle(self) -> bool:
        """Whether no reader and no request is left."""
        left = [each._readers.in_use + len(each._streams) for each in self.readers]
        left += [len(publisher.running) for publisher in self.publishers.values()]
        left += [len(machine.readers) for machine in self.machines.values()]
        return not any(left)


def on_stage(body: Callable[[Stage], Awaitable[None]], seeds: range = SEEDS) -> None:
    async def scenario(world: World) -> None:
        stage = Stage(world)
        await stage.begin()
        await body(stage)
        await stage.until("nothing leaks", stage.is_idle)

    for seed in seeds:
        simulate("logs", scenario, seed)


@pytest.mark.parametrize("address", [M1, M2])
def test_all_lines_of_all_nodes_by_any_manager(address: str) -> None:
    async def body(stage: Stage) -> None:
        for number in range(2, 42):
            name = "w1" if number % 2 else "w2"
            stage.machines[NodeId(name)].write(f"t-{name}", number * 10, str(number))
        seen: list[str] = []
        await stage.read(seen, addresses=(address,))
        assert {"first of w1", "first of w2"} == {text for text in seen if not text.isdigit()}
        numbers = [int(text) for text in seen if text.isdigit()]
        assert sorted(numbers) == list(range(2, 42))
        # Pages hold three lines: nothing is further from its place than a page or two.
        assert all(abs(number - place) < 10 for place, number in enumerate(numbers, 2))
        seen.clear()
        await stage.read(seen, addresses=(address,), tail=1)
        assert seen == ["40", "41"]

    on_stage(body)


def test_a_follower_gets_what_comes_and_new_tasks_until_it_leaves() -> None:
    async def body(stage: Stage) -> None:
        seen: list[str] = []
        reading = stage.follow(seen, addresses=(M2,))
        await stage.until("history", lambda: len(seen) == 2)
        stage.machines[NodeId("w1")].write("t-w1", 5, "second")
        await stage.until("a new line", lambda: seen[2:] == ["second"], within_s=1)
        stage.machines[NodeId("w2")].write("new", 6, "of a new task")
        row = task("new", TaskState.RUNNING, node_id=NodeId("w2"), slot=3)
        await stage.update(lambda tx: tx.create(row))
        await stage.until("a new task", lambda: seen[3:] == ["of a new task"], within_s=2)
        reading.cancel()
        # The senders are cancelled at once, not by a timeout.
        await stage.until("all have stopped", stage.is_idle, within_s=1)
        sent = stage.sessions.sent
        requests = {each.logs.stream_id for each in sent if each.logs}
        assert requests == {each.logs_cancelled.stream_id for each in sent if each.logs_cancelled}

    on_stage(body)


def test_a_node_with_several_tasks_sends_them_in_order() -> None:
    async def body(stage: Stage) -> None:
        machine = stage.machines[NodeId("w1")]
        for number in range(10, 40):
            machine.write("t-w1" if number % 3 else "more", number, str(number))
        row = task("more", TaskState.RUNNING, node_id=NodeId("w1"), slot=3)
        await stage.update(lambda tx: tx.create(row))
        seen: list[str] = []
        await stage.read(seen)
        numbers = [int(text) for text in seen if text.isdigit()]
        assert sorted(numbers) == list(range(10, 40))
        assert all(abs(number - place) < 8 for place, number in enumerate(numbers, 10))

    on_stage(body, range(2))


def test_a_node_that_was_gone_goes_on_where_it_ended() -> None:
    async def body(stage: Stage) -> None:
        seen: list[str] = []
        reading = stage.follow(seen)
        await stage.until("history", lambda: len(seen) == 2)
        stage.close_session(NodeId("w1"))
        stage.machines[NodeId("w1")].write("t-w1", 5, "meanwhile")
        await asyncio.sleep(2)
        stage.open_session(NodeId("w1"), stage.world.nodes["w1"].env)
        await stage.until("the rest", lambda: seen[2:] == ["meanwhile"], within_s=3)
        reading.cancel()

    on_stage(body)


def test_a_new_leader_goes_on_where_the_old_one_ended() -> None:
    async def body(stage: Stage) -> None:
        seen: list[str] = []
        reading = stage.follow(seen, addresses=(M1, M2), tail=1)
        await stage.until("history", lambda: len(seen) == 2)
        stage.machines[NodeId("w1")].write("t-w1", 5, "before")
        await stage.until("a line", lambda: len(seen) == 3)
        stage.elect(1)
        for leader in stage.leaders:
            leader.address = M2
        stage.sessions.address = M2
        for number in range(5):
            stage.machines[NodeId("w2")].write("t-w2", 6 + number, f"{number}")
        await stage.until("the rest", lambda: len(seen) == 8, within_s=5)
        assert seen[2:] == ["before", "0", "1", "2", "3", "4"]
        await stage.until("the old one stops", lambda: stage.readers[0]._readers.in_use == 0)
        await stage.until("the new one reads", lambda: stage.readers[1]._readers.in_use == 1)
        stage.machines[NodeId("w2")].write("t-w2", 20, "after")
        await stage.until("a line of the new one", lambda: seen[8:] == ["after"], within_s=2)
        reading.cancel()

    on_stage(body)


def test_a_node_that_is_lost_meanwhile_is_reported_and_others_are_read() -> None:
    async def body(stage: Stage) -> None:
        stage.publishers[NodeId("w2")]._engines = {"process": Stuck()}  # type: ignore[dict-item]
        seen: list[str] = []
        await asyncio.wait_for(stage.read(seen), 60)
        assert seen == [
            "[node w2 closed the log stream: the logs of web.2.t-w2 are unavailable]",
            "first of w1",
        ]

    on_stage(body)


class Stuck:
    """An engine that never answers."""

    async def logs(self, *_: object) -> None:
        await asyncio.Event().wait()


def test_a_slow_reader_makes_senders_wait_without_filling_memory() -> None:
    async def body(stage: Stage) -> None:
        machine = stage.machines[NodeId("w1")]
        for number in range(3000):
            machine.write("t-w1", number + 2, str(number))
        async with (
            connect((M1,), env=stage.env, deadline_s=20.0) as cluster,
            aclosing(cluster.logs(["web"])) as events,
        ):
            first = await anext(events)
            await asyncio.sleep(60)
            # A thousand pages are to come; most of it waits where it was written.
            left = [len(each._task.lines) - each._at for each in machine.readers]
            assert sum(left) > 2500
            count = len(first.lines)
            problems = []
            async for event in events:
                count += len(event.lines)
                problems += [event.problem] if event.problem else []
        assert (count, problems) == (3002, [])

    on_stage(body, range(2))


def stream_of(stage: Stage) -> str:
    [stream_id] = [
        stream_id
        for stream_id, opened in stage.readers[0]._streams.items()
        if opened.request.node_id == "w1"
    ]
    return stream_id


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"stream_id": "nobodys"}, Code.NOT_FOUND),
        ({"node_id": NodeId("w2")}, Code.PERMISSION_DENIED),
        ({"cluster_id": ClusterId("other")}, Code.PERMISSION_DENIED),
        ({"format": 99}, Code.FAILED_PRECONDITION),
        ({}, Code.PERMISSION_DENIED),
    ],
)
def test_lines_that_were_not_ordered_are_refused(changes: dict[str, Any], code: Code) -> None:
    async def body(stage: Stage) -> None:
        # The node itself is silent; another node answers, or this one for another's task.
        stage.publishers[NodeId("w1")].start = lambda address, request: None  # type: ignore[method-assign]
        seen: list[str] = []
        reading = stage.follow(seen)
        await stage.until("requests", lambda: len(stage.readers[0]._streams) == 2)
        parts = {
            "format": LOGS_FORMAT,
            "cluster_id": CLUSTER,
            "node_id": NodeId("w1"),
            "stream_id": stream_of(stage),
        }
        w1 = stage.nodes[NodeId("w1")].transport.channel(M1)
        stream = await w1.open(readers.PUBLISH, deadline_s=1)
        await stream.send(codec.encode(LogMessage(header=LogsHeader(**{**parts, **changes}))))
        forged = LogLine(time_ns=1, stream=LogStream.STDOUT, text=b"forged")
        page = LogPage(task_id=TaskId("t-w2"), lines=(forged,))
        await stream.send(codec.encode(LogMessage(page=page)))
        with pytest.raises(CallError) as caught:
            await stream.receive()
        assert caught.value.code is code
        await asyncio.sleep(1)
        assert seen == ["first of w2"]
        reading.cancel()

    on_stage(body, range(2))


def test_readers_are_few(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readers, "READERS_LIMIT", 2)

    async def body(stage: Stage) -> None:
        reading = [stage.follow([]) for _ in range(2)]
        await stage.until("two", lambda: stage.readers[0]._readers.in_use == 2)
        with pytest.raises(Unavailable, match="all 2 log readers are already in use"):
            await stage.read([])
        for each in reading:
            each.cancel()

    on_stage(body, range(2))


def test_streams_of_one_node_are_few(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readers, "REQUESTS_PER_NODE_LIMIT", 1)

    async def body(stage: Stage) -> None:
        reading = stage.follow([])
        await stage.until("one each", lambda: len(stage.readers[0]._streams) == 2)
        with pytest.raises(Unavailable, match="too many log streams from node w1"):
            await stage.read([])
        reading.cancel()

    on_stage(body, range(2))


def test_a_worker_takes_no_more_orders_than_it_can_carry() -> None:
    async def body(stage: Stage) -> None:
        publisher = stage.publishers[NodeId("w1")]
        for number in range(REQUESTS_LIMIT + 10):
            wanted = (TaskLogRequest(task_id=TaskId("t-w1")),)
            publisher.start("127.0.0.9:1", LogStreamRequest(stream_id=str(number), tasks=wanted))
        assert len(publisher.running) == REQUESTS_LIMIT
        publisher.running.cancel_all()

    on_stage(body, range(1))


def test_a_manager_that_does_not_lead_forwards_a_reader_once() -> None:
    async def body(stage: Stage) -> None:
        # Each believes that the other one leads.
        stage.elect()
        stage.leaders[0].address = M2
        stream = await stage.env.transport.channel(M1).open(readers.METHOD, deadline_s=1)
        await stream.send(b"")
        with pytest.raises(CallError) as caught:
            await stream.receive()
        assert caught.value.code is Code.UNAVAILABLE

    on_stage(body)


def test_all_readers_together_take_a_part_of_the_time() -> None:
    assert poll_interval(0.001) == TICK_S
    assert poll_interval(1) == 5
    assert poll_interval(0.02) / 3 > READERS_LIMIT * 0.02
