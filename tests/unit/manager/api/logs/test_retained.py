"""Reading and searching the logs of removed tasks, from the store of a node to the client."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing
from typing import Any, cast

import pytest

from skep.client import connect, streams
from skep.client.errors import InvalidArgument, NotFound
from skep.domain.base import SECOND_NS, NodeId, ServiceId, StackId, TaskId, replace
from skep.domain.logs import LogOrigin, LogRetention
from skep.domain.messages.logs import SEARCH_TIME_LIMIT_S, LogEvent, LogNoticeKind, ReadLogsRequest
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import StackSpec
from skep.manager.database.store.core.transaction import Transaction
from skep.worker.engine.protocol import LogQuery
from skep.worker.logs import reader as store_reader
from skep.worker.requests import log_publication
from tests.sim.environment.log_files import SimLogFiles
from tests.unit.manager.api.logs.streaming import M1, Harness, read_events, run_scenario
from tests.unit.manager.build import service, task
from tests.unit.worker.fakes import FakeEngine

W1, W2 = NodeId("w1"), NodeId("w2")
ONCE = range(1)
SHOP = Stack(id=StackId("shop-1"), name="shop", spec=StackSpec(name="shop"))


def origin_of(task_id: str, name: str = "web", **fields: Any) -> LogOrigin:
    return LogOrigin(
        task_id=TaskId(task_id),
        task_name=f"{name}.1",
        service_id=ServiceId("s1"),
        service_name=name,
        **{"revision": 1, **fields},
    )


async def move_to_store(harness: Harness, node_id: NodeId, origin: LogOrigin) -> None:
    """Copy a log, and destroy the original under any reader that has it open."""
    machine = harness.machines[node_id]
    reader = await FakeEngine(machine, harness.nodes[node_id]).logs(origin.task_id, LogQuery())
    await harness.retained[node_id].retain(origin, reader)
    machine.tasks.pop(origin.task_id).lines.clear()
    for open_reader in machine.readers:
        open_reader.changed.set()


async def retain(
    harness: Harness, node_id: NodeId, origin: LogOrigin, lines: dict[int, str]
) -> None:
    """Create the log of a task that has been removed."""
    for time_ns, text in lines.items():
        harness.machines[node_id].write(origin.task_id, time_ns, text)
    await move_to_store(harness, node_id, origin)
    row = task(origin.task_id, TaskState.FAILED, node_id=node_id, service_id=origin.service_id)
    await harness.update(lambda tx: tx.create(row))
    await harness.update(lambda tx: tx.remove(Task, row.id))


async def remove_running_tasks(harness: Harness) -> None:
    for task_id in ("t-w1", "t-w2"):
        await harness.update(lambda tx, task_id=task_id: tx.remove(Task, task_id))  # type: ignore[misc]


def texts(events: list[LogEvent]) -> list[str]:
    """Return the lines in order, followed by the kinds of the notices."""
    lines = sorted((line for event in events for line in event.lines), key=lambda x: x.time_ns)
    kinds = [f"[{event.notice.kind.value}]" for event in events if event.notice]
    return [line.text.decode() for line in lines] + kinds


async def read(harness: Harness, **fields: Any) -> list[str]:
    events = await read_events(harness, **fields)
    starts = [event.lines[0].time_ns for event in events if event.lines]
    assert starts == sorted(starts)
    return texts(events)


def test_nodes_filter_and_merge_retained_and_live_logs() -> None:
    async def body(harness: Harness) -> None:
        await retain(harness, W1, origin_of("a"), {10: "a 10", 40: "a error 40"})
        await retain(harness, W2, origin_of("b"), {20: "b error 20", 30: "b 30"})
        for time_ns in range(50, 70):
            harness.machines[W1].write("t-w1", time_ns, f"{'error' * (time_ns < 60)} {time_ns}")
        assert (await read(harness))[2:7] == [
            "a 10",
            "b error 20",
            "b 30",
            "a error 40",
            "error 50",
        ]
        assert await read(harness, pattern="^.?.?error", since_ns=20, until_ns=52) == [
            *("b error 20", "a error 40", "error 50", "error 51")
        ]
        assert await read(harness, pattern="error", tail=2) == ["error 58", "error 59"]
        assert await read(harness, pattern="error", tail=1, include_replaced=True) == [
            *("b error 20", "a error 40", "error 59")
        ]
        [event] = await read_events(harness, pattern="a 10")
        assert (event.task_id, event.service_name, event.revision) == ("a", "web", 1)
        assert await read(harness, until_ns=50, since_ns=2, hide_secrets=True) == []
        with pytest.raises(InvalidArgument, match="invalid log pattern"):
            await read(harness, pattern="(")

    run_scenario(body, range(2))


def test_recent_lines_of_a_service_without_tasks_come_from_its_last_task() -> None:
    async def body(harness: Harness) -> None:
        for number in range(10, 15):
            await retain(
                harness, W1, origin_of(f"t{number}"), {number: "x", number + 9: f"{number}"}
            )
        events: list[LogEvent] = []
        following = harness.env.spawn("reader", read_events(harness, events, follow=True))
        await asyncio.sleep(2)
        following.cancel()
        assert sorted(texts(events)) == ["first of w1", "first of w2"]
        await remove_running_tasks(harness)
        assert await read(harness, tail=1) == ["14"]

    run_scenario(body, ONCE)


@pytest.mark.slow
@pytest.mark.parametrize("fields", [{}, {"tail": 2500}, {"pattern": "[0-8]$"}])
def test_log_that_moves_to_the_store_during_a_read_is_sent_once(fields: dict[str, Any]) -> None:
    async def body(harness: Harness) -> None:
        # As in the process engine, many lines share a timestamp.
        for number in range(3000):
            harness.machines[W1].write("t-w1", 2 + number // 70, str(number))
        expected = await read(harness, **fields)
        request = ReadLogsRequest(services=("web",), **fields)
        async with (
            connect((M1,), env=harness.env, deadline_s=20.0) as cluster,
            aclosing(streams.logs(cluster._caller, request)) as stream,
        ):
            events = [await anext(stream) for _ in range(5)]
            assert harness.machines[W1].readers
            await move_to_store(harness, W1, origin_of("t-w1"))
            events += [event async for event in stream]
        assert sorted(texts(events)) == sorted(expected)
        assert sorted(await read(harness, **fields)) == sorted(expected)

    run_scenario(body, ONCE)


@pytest.mark.parametrize("is_leader_replaced", [False, True])
def test_follower_gets_the_rest_of_a_task_that_was_removed_during_an_outage(
    is_leader_replaced: bool,
) -> None:
    async def body(harness: Harness) -> None:
        events: list[LogEvent] = []
        following = harness.env.spawn("reader", read_events(harness, events, follow=True, tail=1))
        await harness.until("history", lambda: len(events) == 2)
        harness.close_session(W1)
        if is_leader_replaced:
            harness.elect()
        await asyncio.sleep(1)
        for text in ("last words", "last words"):
            harness.machines[W1].write("t-w1", 1, text)
        await move_to_store(harness, W1, origin_of("t-w1"))
        await harness.update(lambda tx: tx.remove(Task, "t-w1"))
        await asyncio.sleep(1)
        harness.elect(0)
        harness.open_session(W1, harness.nodes[W1])
        await asyncio.sleep(10)
        following.cancel()
        assert texts(events[2:]) == ["last words", "last words"]

    run_scenario(body, range(2))


def test_task_that_is_waiting_to_be_copied_is_read_from_its_engine() -> None:
    async def body(harness: Harness) -> None:
        await harness.update(lambda tx: tx.remove(Task, "t-w1"))
        harness.pending.append(origin_of("t-w1"))
        assert sorted(await read(harness)) == ["first of w1", "first of w2"]

    run_scenario(body, ONCE)


def test_removed_services_and_tasks_are_found_until_their_stack_is_replaced() -> None:
    async def body(harness: Harness) -> None:
        await harness.update(lambda tx: tx.create(SHOP))
        await harness.update(lambda tx: tx.create(service("s2", "shop_old", stack_id=SHOP.id)))
        origin = replace(origin_of("a" * 25, "shop_old", stack_id=SHOP.id), service_id="s2")
        await retain(harness, W1, origin, {5: "old"})
        await harness.update(lambda tx: tx.remove(Service, "s2"))
        for fields in ({"stacks": ("shop",)}, {"services": ("shop_old",)}, {"tasks": ("a" * 12,)}):
            assert await read(harness, **fields) == ["old"]
        assert await read(harness, stacks=("shop",), tail=1) == ["old"]
        assert await read(harness, services=("shop_old",), since_ns=6) == []
        with pytest.raises(NotFound, match="shop_typo"):
            await read(harness, services=("shop_typo",), follow=True)
        await harness.update(lambda tx: tx.remove(Stack, SHOP.id))
        await harness.update(lambda tx: tx.create(replace(SHOP, id=StackId("shop-2"))))
        assert await read(harness, stacks=("shop",)) == []
        for fields in ({"services": ("shop_old",)}, {"tasks": ("a" * 12,)}):
            with pytest.raises(NotFound):
                await read(harness, **fields)

    run_scenario(body, ONCE)


def test_losses_and_down_nodes_are_reported_only_within_the_range() -> None:
    def mark_down(tx: Transaction) -> None:
        tx.update(replace(cast(Node, tx.get(Node, "w2")), state=NodeState.DOWN))

    async def body(harness: Harness) -> None:
        now_ns = harness.env.wall()
        await retain(harness, W1, origin_of("a"), {now_ns: "a"})
        await retain(harness, W1, origin_of("b"), {now_ns + 1: "b"})
        await asyncio.sleep(10)
        await harness.retained[W1].enforce(LogRetention(max_age_ns=SECOND_NS))
        [event] = await read_events(harness, since_ns=now_ns)
        assert event.problem.startswith("the logs of 2 removed tasks of web have expired (20")
        await remove_running_tasks(harness)
        await harness.update(mark_down)
        harness.close_session(W2)
        assert await read(harness) == ["[node down]", "[expired]"]
        await asyncio.sleep(10)
        assert await read(harness, since_ns=harness.env.wall()) == []
        # The node has never run this stack.
        await harness.update(lambda tx: tx.create(SHOP))
        assert await read(harness, stacks=("shop",)) == []
        await harness.update(lambda tx: tx.remove(Node, "w2"))
        assert await read(harness) == ["[expired]", "[node removed]"]

    run_scenario(body, ONCE)


def slow_down_searches(monkeypatch: pytest.MonkeyPatch, step_s: float) -> None:
    """Make the nodes' searches share one slow thread, and find one line in each step."""
    thread = asyncio.Lock()

    async def search(_: SimLogFiles, work: Callable[[], Any]) -> Any:
        async with thread:
            await asyncio.sleep(step_s)
            return work()

    monkeypatch.setattr(SimLogFiles, "search", search)
    monkeypatch.setattr(store_reader, "CHUNK_BYTES", 1)


def test_long_search_is_not_an_outage_and_stops_at_its_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(harness: Harness) -> None:
        for number in range(1, 41):
            text = "needle" if number in (10, 40) else "hay"
            await retain(harness, W1, origin_of(f"t{number}"), {number * SECOND_NS: text})
        slow_down_searches(monkeypatch, 2.0)
        started_at = harness.env.now()
        events = await read_events(harness, pattern="needle")
        assert texts(events) == ["needle", "[cut short]"]
        assert harness.env.now() - started_at < SEARCH_TIME_LIMIT_S + 5
        notice = events[-1].notice
        assert notice is not None
        assert notice.kind is LogNoticeKind.CUT_SHORT
        assert await read(harness, pattern="needle", since_ns=notice.since_ns) == ["needle"]

    run_scenario(body, ONCE)


@pytest.mark.slow
def test_accounts_take_turns_however_many_searches_they_have(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(harness: Harness) -> None:
        for number in range(1, 6):
            await retain(harness, W1, origin_of(f"t{number}"), {number: "hay"})
        await remove_running_tasks(harness)
        slow_down_searches(monkeypatch, 0.1)
        monkeypatch.setattr("skep.worker.requests.logs.account_of", lambda _: "dora")
        busy = [harness.env.spawn("busy", read(harness, pattern="x")) for _ in range(20)]
        await asyncio.sleep(1)
        monkeypatch.setattr("skep.worker.requests.logs.account_of", lambda _: "eve")
        assert await harness.env.clock.within(4, read(harness, pattern="hay")) == ["hay"] * 5
        assert not any(search.done() for search in busy)
        await asyncio.gather(*busy)

    run_scenario(body, ONCE)


def test_overlapping_logs_are_merged_without_holding_a_page_of_each(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(log_publication, "HELD_PAGES_LIMIT", 2)

    async def body(harness: Harness) -> None:
        for first in range(10, 20):
            lines = {time_ns: str(time_ns) for time_ns in range(first, 50, 10)}
            await retain(harness, W1, origin_of(f"t{first}"), lines)
        slow_down_searches(monkeypatch, 0.0)
        assert await read(harness, since_ns=2) == [str(number) for number in range(10, 50)]

    run_scenario(body, ONCE)


@pytest.mark.parametrize(
    "changes",
    [{"stack_id": "other"}, {"service_name": "db"}, {"task_name": "web.\x1b[2J"}, {"revision": -1}],
)
def test_node_cannot_send_logs_outside_the_request(
    changes: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(harness: Harness) -> None:
        await retain(harness, W1, replace(origin_of("a"), **changes), {5: "forged"})
        store = harness.retained[W1]
        logs = await store.list_logs(await store.list_owners())
        monkeypatch.setattr(
            "skep.worker.requests.log_publication.LogSelector.select", lambda *_: logs
        )
        assert set(await read(harness, since_ns=2)) == {"[node unresponsive]"}

    run_scenario(body, ONCE)
