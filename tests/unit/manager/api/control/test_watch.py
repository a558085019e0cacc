"""Tests for the events that watchers receive."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from skep.domain.base import ClusterId
from skep.domain.identity import Caller, Identity, Role, current_caller
from skep.domain.messages.control import WatchEvent, WatchRequest
from skep.domain.rows.objects import Service
from skep.domain.rows.users import User, UserRole
from skep.manager.api.control.watch import (
    HEARTBEAT_INTERVAL_S,
    MAX_EVENTS_PER_FRAME,
    MAX_WAKE_PAUSE_S,
    WAKE_BATCH_SIZE,
    WAKE_PAUSE_S,
    Watches,
    pause_s,
)
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.build import node, service
from tests.unit.manager.fake_raft import FakeRaft
from tests.unit.manager.streams import FakeStream

COUNT = 2 * MAX_EVENTS_PER_FRAME + 1


def create_nodes(tx: Transaction) -> None:
    for number in range(COUNT):
        tx.create(node(f"n{number}"))


async def collect_events(env: Env, *, batched: bool) -> list[WatchEvent]:
    store, stream = Store(env), FakeStream()
    FakeRaft(store)
    watcher = asyncio.ensure_future(Watches(env, store).serve(stream))
    stream.deliver(WatchRequest(from_version=0, batch_events=batched))
    await store.update(create_nodes)
    await store.update(lambda tx: tx.create(node("last")))
    await asyncio.sleep(1.0)
    watcher.cancel()
    return [event for event in stream.messages(WatchEvent) if event.action is not None]


@pytest.mark.slow
def test_events_of_one_commit_are_batched_on_request() -> None:
    async def body(env: Env) -> None:
        single = await collect_events(env, batched=False)
        batches = await collect_events(env, batched=True)
        assert [len(batch.batch) for batch in batches] == [MAX_EVENTS_PER_FRAME - 1] * 2 + [0, 0]
        nodes = [event.node for batch in batches for event in (batch, *batch.batch)]
        assert [item and item.id for item in nodes] == [
            item.node and item.node.id for item in single
        ]
        assert len(nodes) == COUNT + 1

    in_simulation(body)


def test_large_rows_of_different_commits_are_not_batched() -> None:
    """Together they could exceed the message size limit."""

    async def body(env: Env) -> None:
        store, stream = Store(env), FakeStream()
        FakeRaft(store)
        watcher = asyncio.ensure_future(Watches(env, store).serve(stream))
        rows = (node("n1"), node("n2"), service("s1", "a"), service("s2", "b"), node("n3"))
        for row in rows:
            await store.update(partial(Transaction.create, row=row))
        stream.deliver(WatchRequest(from_version=0, batch_events=True))
        await asyncio.sleep(1.0)
        events = [event for event in stream.messages(WatchEvent) if event.action is not None]
        assert [len(event.batch) for event in events] == [1, 0, 0, 0]
        watcher.cancel()

    in_simulation(body)


def test_user_with_many_watchers_does_not_starve_others() -> None:
    async def body(env: Env) -> None:
        store, streams = Store(env), [FakeStream() for _ in range(3 * WAKE_BATCH_SIZE)]
        FakeRaft(store)
        watches = Watches(env, store)

        async def watch(user: str, stream: FakeStream) -> None:
            identity = Identity(cluster_id=ClusterId("c"), role=Role.DEPLOYER, name=user)
            current_caller.set(Caller(identity=identity, serial="1", expires_at_ns=1 << 62))
            stream.deliver(WatchRequest())
            await watches.serve(stream)

        names = ["dora"] * (len(streams) - 1) + ["eve"]
        watchers = [env.spawn("w", watch(*pair)) for pair in zip(names, streams, strict=True)]
        await asyncio.sleep(1.0)
        await store.update(lambda tx: tx.create(node("n1")))
        await asyncio.sleep(WAKE_PAUSE_S / 2)
        assert any(event.node for event in streams[-1].messages(WatchEvent))
        for watcher in watchers:
            watcher.cancel()

    in_simulation(body)


def test_watchers_use_at_most_a_fifth_of_a_busy_manager() -> None:
    assert pause_s(0.0) == WAKE_PAUSE_S
    assert pause_s(0.05) >= 4 * 0.05
    assert pause_s(10.0) == MAX_WAKE_PAUSE_S


def test_watchers_are_woken_in_batches() -> None:
    async def body(env: Env) -> None:
        store, streams = Store(env), [FakeStream() for _ in range(3 * WAKE_BATCH_SIZE)]
        FakeRaft(store)
        watches = Watches(env, store)
        watchers = [asyncio.ensure_future(watches.serve(stream)) for stream in streams]
        for stream in streams:
            stream.deliver(WatchRequest())
        await asyncio.sleep(1.0)

        def names() -> list[list[str]]:
            events = [stream.messages(WatchEvent) for stream in streams]
            return [
                [event.node.name for event in stream_events if event.node]
                for stream_events in events
            ]

        await store.update(lambda tx: tx.create(node("n1")))
        # An irrelevant commit must not cancel the wakeup of watchers that are still waiting.
        await store.update(lambda tx: tx.create(User(id="anna", role=UserRole.VIEWER)))
        await asyncio.sleep(WAKE_PAUSE_S / 2)
        assert names().count(["n1"]) == WAKE_BATCH_SIZE
        await asyncio.sleep(3 * WAKE_PAUSE_S)
        assert names() == [["n1"]] * len(streams)
        for watcher in watchers:
            watcher.cancel()

    in_simulation(body)


def test_unbatched_watcher_sees_every_change_of_a_row() -> None:
    async def body(env: Env) -> None:
        store, stream = Store(env), FakeStream()
        FakeRaft(store)
        watcher = asyncio.ensure_future(Watches(env, store).serve(stream))
        stream.deliver(WatchRequest(kinds=("service",), from_version=0))

        def rename(name: str, tx: Transaction) -> None:
            tx.update(service("s1", name))

        # Simulate a trigger that fills in fields of a new service.
        store.add_trigger(partial(rename, "second"), (Service,), term=1)
        await store.update(lambda tx: tx.create(service("s1", "first")))
        await asyncio.sleep(0.1)
        rows = [event.service for event in stream.messages(WatchEvent) if event.service]
        assert [row.name for row in rows] == ["first", "second"]
        watcher.cancel()

    in_simulation(body)


def test_resumed_watcher_misses_nothing_during_concurrent_writes() -> None:
    async def body(env: Env) -> None:
        store, stream = Store(env), FakeStream()
        FakeRaft(store)
        await store.update(lambda tx: tx.create(service("s1", "web")))
        stream.delay_s = 0.01
        watcher = asyncio.ensure_future(Watches(env, store).serve(stream))
        stream.deliver(WatchRequest(kinds=("service",), from_version=0))
        await asyncio.sleep(0.001)
        await store.update(lambda tx: tx.create(node("n1")))
        await asyncio.sleep(0.1)
        rows = [event.service for event in stream.messages(WatchEvent) if event.service]
        assert [row.name for row in rows] == ["web"]
        watcher.cancel()

    in_simulation(body)


def test_watcher_gets_requested_kinds_and_resyncs_after_snapshot() -> None:
    async def body(env: Env) -> None:
        store = Store(env)
        raft, watches, streams = FakeRaft(store), Watches(env, store), [FakeStream(), FakeStream()]
        watchers = [asyncio.ensure_future(watches.serve(stream)) for stream in streams]
        for kind, stream in zip(("service", "node"), streams, strict=True):
            stream.deliver(WatchRequest(kinds=(kind,)))
        await asyncio.sleep(0.1)

        def drain() -> list[list[int | str]]:
            """Return each stream's heartbeat versions and changed row names since the last call."""
            received = []
            for stream in streams:
                events = stream.messages(WatchEvent)
                rows = [event.node or event.service for event in events]
                received.append(
                    [e.version if r is None else r.name for e, r in zip(events, rows, strict=True)]
                )
                stream.sent.clear()
            return received

        assert drain() == [[0], [0]]
        for row in (node("n0"), node("n1"), node("n2")):
            await store.update(partial(Transaction.create, row=row))
        await store.update(lambda tx: tx.create(service("s1", "web")))
        await store.update(lambda tx: tx.create(node("n3")))
        await asyncio.sleep(HEARTBEAT_INTERVAL_S + 0.1)
        assert drain() == [["web", 5], ["n0", "n1", "n2", "n3", 5]]
        # Loading a snapshot advances this manager to a later version.
        loading = store.start_loading()
        for chunk in store.snapshot():
            loading.add(chunk)
        loading.finish(9)
        raft._index = 9
        await store.update(lambda tx: tx.create(node("n4")))
        await asyncio.sleep(0.1)
        assert [stream.messages(WatchEvent)[0].is_resync for stream in streams] == [True, True]
        for watcher in watchers:
            watcher.cancel()

    in_simulation(body)
