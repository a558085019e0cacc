"""Log streaming from nodes to clients on a simulated network."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import Any, cast

import pytest

from skep.api import codec
from skep.client import connect
from skep.client.cluster import tail_task_logs
from skep.client.errors import Unavailable
from skep.domain.base import ClusterId, NodeId, SecretId, TaskId, replace
from skep.domain.messages.logs import LogLine, LogStream
from skep.domain.messages.session import (
    LOGS_FORMAT,
    LogMessage,
    LogPage,
    LogsHeader,
    LogStreamRequest,
    TaskLogRequest,
)
from skep.domain.options.option import with_value
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.objects import Secret, Service
from skep.domain.rows.states import TaskState
from skep.domain.spec.storage import FileReference, SecretSpec
from skep.errors import CallError, Code
from skep.manager.api.logs import service as readers
from skep.manager.api.logs.service import READERS_LIMIT, TICK_S, poll_interval
from skep.worker.requests.running import REQUESTS_LIMIT
from tests.unit.manager.api.logs.streaming import CLUSTER, M1, M2, Harness, run_scenario
from tests.unit.manager.build import service_spec, task


@pytest.mark.slow
@pytest.mark.parametrize("address", [M1, M2])
def test_any_manager_returns_all_lines_from_all_nodes(address: str) -> None:
    async def body(harness: Harness) -> None:
        for number in range(2, 42):
            name = "w1" if number % 2 else "w2"
            harness.machines[NodeId(name)].write(f"t-{name}", number * 10, str(number))
        lines: list[str] = []
        await harness.read(lines, addresses=(address,))
        assert {"first of w1", "first of w2"} == {text for text in lines if not text.isdigit()}
        numbers = [int(text) for text in lines if text.isdigit()]
        assert sorted(numbers) == list(range(2, 42))
        # A page has three lines, so no line is out of order by more than a page or two.
        assert all(abs(number - index) < 10 for index, number in enumerate(numbers, 2))
        lines.clear()
        await harness.read(lines, addresses=(address,), tail=1)
        assert lines == ["40", "41"]

    run_scenario(body)


def test_follow_streams_new_lines_and_new_tasks_until_canceled() -> None:
    async def body(harness: Harness) -> None:
        lines: list[str] = []
        reading = harness.follow(lines, addresses=(M2,))
        await harness.until("history", lambda: len(lines) == 2)
        harness.machines[NodeId("w1")].write("t-w1", 5, "second")
        await harness.until("a new line", lambda: lines[2:] == ["second"], within_s=1)
        harness.machines[NodeId("w2")].write("new", 6, "of a new task")
        row = task("new", TaskState.RUNNING, node_id=NodeId("w2"), slot=3)
        await harness.update(lambda tx: tx.create(row))
        await harness.until("a new task", lambda: lines[3:] == ["of a new task"], within_s=2)
        reading.cancel()
        # Publishers are canceled immediately, not by a timeout.
        await harness.until("all have stopped", harness.is_idle, within_s=1)
        sent = harness.sessions.sent
        requests = {message.logs.stream_id for message in sent if message.logs}
        assert requests == {
            message.logs_canceled.stream_id for message in sent if message.logs_canceled
        }

    run_scenario(body)


def test_a_node_with_several_tasks_sends_them_in_order() -> None:
    async def body(harness: Harness) -> None:
        machine = harness.machines[NodeId("w1")]
        for number in range(10, 40):
            machine.write("t-w1" if number % 3 else "more", number, str(number))
        row = task("more", TaskState.RUNNING, node_id=NodeId("w1"), slot=3)
        await harness.update(lambda tx: tx.create(row))
        lines: list[str] = []
        await harness.read(lines)
        numbers = [int(text) for text in lines if text.isdigit()]
        assert sorted(numbers) == list(range(10, 40))
        assert all(abs(number - index) < 8 for index, number in enumerate(numbers, 10))

    run_scenario(body, range(2))


def test_reconnected_node_resumes_at_last_position() -> None:
    async def body(harness: Harness) -> None:
        lines: list[str] = []
        reading = harness.follow(lines)
        await harness.until("history", lambda: len(lines) == 2)
        harness.close_session(NodeId("w1"))
        harness.machines[NodeId("w1")].write("t-w1", 5, "meanwhile")
        await asyncio.sleep(2)
        harness.open_session(NodeId("w1"), harness.world.nodes["w1"].env)
        await harness.until("the rest", lambda: lines[2:] == ["meanwhile"], within_s=3)
        reading.cancel()

    run_scenario(body)


def test_quoted_lines_have_no_secrets() -> None:
    async def body(harness: Harness) -> None:
        use = FileReference(name="db", id="k1", target="db", is_mounted=False)
        spec = with_value(service_spec(), "task.run.secrets", (use,))
        secret = Secret(id=SecretId("k1"), name="db", spec=SecretSpec(name="db", data=b"hunter2"))
        await harness.update(lambda tx: tx.create(secret))
        await harness.update(
            lambda tx: tx.update(
                replace(cast(Service, tx.get(Service, "s1")), spec=spec, task_revision=1)
            )
        )
        harness.machines[NodeId("w1")].write("t-w1", 5, "db://app:hunter2@db")
        async with connect((M1,), env=harness.env) as cluster:
            [line], problem = await tail_task_logs(cluster, TaskId("t-w1"), 1)
            assert (line.text, problem) == (b"db://app:[skep:redacted]@db", "")
            everything: list[str] = []
            await harness.read(everything)
            assert "db://app:hunter2@db" in everything
            await harness.update(lambda tx: tx.remove(Secret, "k1"))
            lines, problem = await tail_task_logs(cluster, TaskId("t-w1"), 1)
            assert (lines, "no longer stored" in problem) == ([], True)

    run_scenario(body, range(1))


def test_new_leader_resumes_at_last_position() -> None:
    async def body(harness: Harness) -> None:
        lines: list[str] = []
        reading = harness.follow(lines, addresses=(M1, M2), tail=1)
        await harness.until("history", lambda: len(lines) == 2)
        harness.machines[NodeId("w1")].write("t-w1", 5, "before")
        await harness.until("a line", lambda: len(lines) == 3)
        harness.elect(1)
        for leader in harness.leaders:
            leader.address = M2
        harness.sessions.address = M2
        for number in range(5):
            harness.machines[NodeId("w2")].write("t-w2", 6 + number, f"{number}")
        await harness.until("the rest", lambda: len(lines) == 8, within_s=5)
        assert lines[2:] == ["before", "0", "1", "2", "3", "4"]
        await harness.until("the old leader stops", lambda: harness.brokers[0]._readers.in_use == 0)
        await harness.until("the new leader reads", lambda: harness.brokers[1]._readers.in_use == 1)
        harness.machines[NodeId("w2")].write("t-w2", 20, "after")
        await harness.until(
            "a line from the new leader", lambda: lines[8:] == ["after"], within_s=2
        )
        reading.cancel()

    run_scenario(body)


def test_unresponsive_node_is_reported_and_other_nodes_are_read() -> None:
    async def body(harness: Harness) -> None:
        harness.publishers[NodeId("w2")]._engines = {"process": StuckEngine()}  # type: ignore[dict-item]
        lines: list[str] = []
        await asyncio.wait_for(harness.read(lines), 60)
        assert lines == [
            "[node w2 closed the log stream: the logs of web.2.t-w2 are unavailable]",
            "[node w2 closed the log stream: any logs that it retains of removed tasks are "
            "unavailable]",
            "first of w1",
        ]

    run_scenario(body)


class StuckEngine:
    """An engine that never responds."""

    async def logs(self, *_: object) -> None:
        await asyncio.Event().wait()


@pytest.mark.slow
def test_slow_reader_applies_backpressure_to_publishers() -> None:
    async def body(harness: Harness) -> None:
        machine = harness.machines[NodeId("w1")]
        for number in range(3000):
            machine.write("t-w1", number + 2, str(number))
        async with (
            connect((M1,), env=harness.env, deadline_s=20.0) as cluster,
            aclosing(cluster.logs(["web"])) as events,
        ):
            first = await anext(events)
            await asyncio.sleep(60)
            # Of a thousand pages, most have not left the node yet.
            unread = [len(reader._task.lines) - reader._at for reader in machine.readers]
            assert sum(unread) > 2500
            count = len(first.lines)
            problems = []
            async for event in events:
                count += len(event.lines)
                problems += [event.problem] if event.problem else []
        assert (count, problems) == (3002, [])

    run_scenario(body, range(2))


def stream_of(harness: Harness) -> str:
    [stream_id] = [
        stream_id
        for stream_id, opened in harness.brokers[0]._streams.items()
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
def test_unrequested_lines_are_rejected(changes: dict[str, Any], code: Code) -> None:
    async def body(harness: Harness) -> None:
        # The real publisher is silent. The test poses as another node, or sends another node's
        # task.
        harness.publishers[NodeId("w1")].start = lambda address, request: None  # type: ignore[method-assign]
        lines: list[str] = []
        reading = harness.follow(lines)
        await harness.until("requests", lambda: len(harness.brokers[0]._streams) == 2)
        parts = {
            "format": LOGS_FORMAT,
            "cluster_id": CLUSTER,
            "node_id": NodeId("w1"),
            "stream_id": stream_of(harness),
        }
        w1 = harness.nodes[NodeId("w1")].transport.channel(M1)
        stream = await w1.open(readers.PUBLISH, deadline_s=1)
        await stream.send(codec.encode(LogMessage(header=LogsHeader(**{**parts, **changes}))))
        forged = LogLine(time_ns=1, stream=LogStream.STDOUT, text=b"forged")
        page = LogPage(task_id=TaskId("t-w2"), lines=(forged,))
        await stream.send(codec.encode(LogMessage(page=page)))
        with pytest.raises(CallError) as caught:
            await stream.receive()
        assert caught.value.code is code
        await asyncio.sleep(1)
        assert lines == ["first of w2"]
        reading.cancel()

    run_scenario(body, range(2))


def test_number_of_readers_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readers, "READERS_LIMIT", 2)

    async def body(harness: Harness) -> None:
        reading = [harness.follow([]) for _ in range(2)]
        await harness.until("two", lambda: harness.brokers[0]._readers.in_use == 2)
        with pytest.raises(Unavailable, match="all 2 log readers are already in use"):
            await harness.read([])
        for reader in reading:
            reader.cancel()

    run_scenario(body, range(2))


def test_streams_per_node_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readers, "REQUESTS_PER_NODE_LIMIT", 1)

    async def body(harness: Harness) -> None:
        reading = harness.follow([])
        await harness.until("one each", lambda: len(harness.brokers[0]._streams) == 2)
        with pytest.raises(Unavailable, match="too many log streams from node w1"):
            await harness.read([])
        reading.cancel()

    run_scenario(body, range(2))


def test_one_user_gets_a_share_of_a_nodes_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readers, "REQUESTS_PER_NODE_LIMIT", 2)

    async def body(harness: Harness) -> None:
        monkeypatch.setattr(readers, "current_account", lambda: "dora")
        reading = harness.follow([])
        await harness.until("one each", lambda: len(harness.brokers[0]._streams) == 2)
        with pytest.raises(Unavailable, match="too many log streams from node w1"):
            await harness.read([])
        monkeypatch.setattr(readers, "current_account", lambda: "eve")
        await harness.read([])
        reading.cancel()

    run_scenario(body, range(1))


def test_worker_limits_concurrent_log_requests() -> None:
    async def body(harness: Harness) -> None:
        publisher = harness.publishers[NodeId("w1")]
        for number in range(REQUESTS_LIMIT + 10):
            task_requests = (TaskLogRequest(task_id=TaskId("t-w1")),)
            publisher.start(
                "127.0.0.9:1",
                LogStreamRequest(
                    stream_id=str(number), tasks=task_requests, principal=CLUSTER_PRINCIPAL
                ),
            )
        assert len(publisher.running) == REQUESTS_LIMIT
        publisher.running.cancel_all()

    run_scenario(body, range(1))


def test_non_leader_forwards_request_only_once() -> None:
    async def body(harness: Harness) -> None:
        # Each manager believes that the other is the leader.
        harness.elect()
        harness.leaders[0].address = M2
        stream = await harness.env.transport.channel(M1).open(readers.METHOD, deadline_s=1)
        await stream.send(b"")
        with pytest.raises(CallError) as caught:
            await stream.receive()
        assert caught.value.code is Code.UNAVAILABLE

    run_scenario(body)


def test_poll_interval_limits_time_spent_on_readers() -> None:
    assert poll_interval(0.001) == TICK_S
    assert poll_interval(1) == 5
    assert poll_interval(0.02) / 3 > READERS_LIMIT * 0.02
