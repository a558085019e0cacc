"""The store's single writer, group commit, and writes with an unknown Raft outcome."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterable
from typing import Any, cast

import pytest

from skep.domain.base import SECOND_NS, ServiceId, TaskId, replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import TaskState
from skep.errors import CallError, Code, Fatal, Rejected
from skep.manager.database.raft.core.model import NotLeader, ProposalsFull, ProposalUnknown
from skep.manager.database.store import store as module
from skep.manager.database.store.core.command import (
    COMMAND_BYTES_LIMIT,
    COMMAND_CHANGES_LIMIT,
    Change,
    Database,
    encode_command,
)
from skep.manager.database.store.core.snapshot import snapshot_chunks
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.core.window import EXPIRY_PERIOD_S, MIN_CHANGES
from skep.manager.database.store.store import (
    LARGE_BATCH,
    WAIT_LIMIT_S,
    WRITERS_LIMIT,
    NotLeading,
    OutcomeUnknown,
    Store,
    Unsettled,
    WriterQueueFull,
)
from skep.runtime.env import Env, real_env
from tests.support.simulated import in_simulation
from tests.unit.manager.build import node, service, task
from tests.unit.manager.fake_raft import FakeRaft, add, with_store


def fails(error: BaseException) -> Callable[[Any], Any]:
    def raising(_: Any) -> None:
        raise error

    return raising


async def update_concurrently(
    env: Env, store: Store, *fns: Callable[[Transaction], Any]
) -> list[Any]:
    tasks = [env.spawn("writer", store.update(fn)) for fn in fns]
    return await asyncio.gather(*tasks, return_exceptions=True)


def test_concurrent_writes_share_one_command() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        ids = await update_concurrently(
            env, store, *(add(node(f"n{number}")) for number in range(50))
        )
        assert sorted(ids) == sorted(f"n{number}" for number in range(50))
        assert len(raft.commands) == 1
        assert store.version == 1

    with_store(body)


def test_slow_functions_are_not_batched(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "RUN_LIMIT_S", 0.0)

    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        assert await update_concurrently(env, store, *(add(node(name)) for name in "abc")) == [
            "a",
            "b",
            "c",
        ]
        assert len(raft.commands) == 3

    with_store(body)


def test_writes_arriving_together_share_a_command() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        async def late(name: str) -> None:
            await env.clock.sleep(0)
            await env.clock.sleep(0)
            await store.update(add(node(name)))

        await update_concurrently(env, store, add(node("a")), add(node("b")))
        follower = env.spawn("late", late("d"))
        await store.update(add(node("c")))
        await follower
        assert len(raft.commands) == 2

    with_store(body)


def test_deferrable_writes_are_batched_under_load() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        async def write(name: str, after_s: float) -> float:
            await env.clock.sleep(after_s)
            started_at = env.now()
            await store.update(add(node(name)), can_wait=True)
            return env.now() - started_at

        raft.delay_s = 0.1
        assert await write("first", 0.0) < 0.2
        assert await write("second", 0.0) < 0.2, "a few writes are not deferred"
        some = [env.spawn("waiting", write(f"s{number}", 0.0)) for number in range(LARGE_BATCH)]
        later = [env.spawn("waiting", write(f"n{number}", number / 50)) for number in range(20)]
        assert max(await asyncio.gather(*some)) < 0.2
        assert 0.2 < max(await asyncio.gather(*later)) < WAIT_LIMIT_S + 0.2
        assert len(raft.commands) == 4
        # An urgent write is not deferred, and flushes the deferred writes with it.
        waiting = env.spawn("waiting", write("waiting", 0.0))
        await env.clock.sleep(0.01)
        started_at = env.now()
        await store.update(add(node("urgent")))
        assert env.now() - started_at < 0.2
        await waiting
        assert len(raft.commands) == 5

    with_store(body)


@pytest.mark.slow
def test_deferred_writes_that_did_not_fit_are_not_deferred_again() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        def many(number: int) -> Callable[[Transaction], None]:
            def fn(tx: Transaction) -> None:
                for index in range(COMMAND_CHANGES_LIMIT // 2 + 1):
                    tx.create(node(f"n{number}-{index}"))

            return fn

        raft.delay_s = 0.1
        started_at = env.now()
        writes = (store.update(many(number), can_wait=True) for number in range(5))
        waiting = [env.spawn("waiting", write) for write in writes]
        await env.clock.sleep(0.05)
        await store.update(add(node("urgent")))
        assert env.now() - started_at < 0.3, "an urgent write is part of the next command"
        await asyncio.gather(*waiting)
        assert len(raft.commands) == 5
        assert env.now() - started_at < 0.6

    with_store(body)


def test_stopping_store_proposes_no_further_commands() -> None:
    """The outcome of the in-flight command is unknown."""

    async def body() -> FakeRaft:
        env = real_env("n", cast("Any", None), cast("Any", None))
        store = Store(env)
        raft = FakeRaft(store)
        raft.commit_hooks = [fails(AssertionError("it was never committed"))] * 2
        raft.delay_s = 600.0
        for name in "ab":
            env.spawn(name, store.update(add(node(name))))
            for _ in range(10):
                await asyncio.sleep(0)
        return raft

    assert asyncio.run(body()).proposed == 1


def test_each_function_sees_earlier_writes() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        def one_more(tx: Transaction) -> int:
            count = len(tx.all(Node))
            tx.create(node(f"n{count}"))
            return count

        assert sorted(await update_concurrently(env, store, *[one_more] * 20)) == list(range(20))

    with_store(body)


def test_failed_function_writes_nothing_and_does_not_affect_others() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        def half(tx: Transaction) -> None:
            tx.create(service())
            raise CallError(Code.ALREADY_EXISTS, "taken")

        bad = [half, fails(Rejected("no")), fails(AssertionError("a bug"))]
        results = await update_concurrently(env, store, add(node("a")), *bad, add(node("b")))
        kinds = [type(result) for result in results if not isinstance(result, str)]
        assert sorted(kind.__name__ for kind in kinds) == [
            "AssertionError",
            "CallError",
            "Rejected",
        ]
        assert store.tables.count(Node) == 2
        assert store.tables.count(Service) == 0

    with_store(body)


def test_read_only_function_does_not_commit() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        assert await store.update(lambda tx: len(tx.all(Node))) == 0
        assert raft.commands == []

    with_store(body)


def test_writes_from_an_older_term_are_rejected() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        raft.term = 2
        with pytest.raises(NotLeading):
            await store.update(add(node()), term=1)
        await store.update(add(node()), term=2)
        raft.is_leader = False
        with pytest.raises(NotLeading):
            await store.update(add(node("n2")))
        assert store.tables.count(Node) == 1

    with_store(body)


def test_a_command_fails_if_its_term_has_ended() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        write = env.spawn("write", store.update(add(node()), term=1))
        await asyncio.sleep(0.0005)
        raft.term = 2
        with pytest.raises(NotLeading):
            await write
        assert store.tables.count(Node) == 0

    with_store(body)


def test_call_is_not_rejected_because_of_an_uncommitted_write() -> None:
    """Both calls run in one batch, and the first call's write is never committed."""

    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        def create_if_absent(tx: Transaction) -> None:
            if tx.get(Node, "n1") is not None:
                raise CallError(Code.ALREADY_EXISTS, "taken")
            tx.create(node())

        raft.commit_hooks = [fails(NotLeader(None))]
        results = await update_concurrently(env, store, create_if_absent, create_if_absent)
        assert [type(result) for result in results] == [NotLeading, NotLeading]
        results = await update_concurrently(env, store, create_if_absent, create_if_absent)
        assert {type(result) for result in results} == {type(None), CallError}

    with_store(body)


def test_full_raft_queue_is_reported_and_next_write_succeeds() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        raft.commit_hooks = [fails(ProposalsFull("full"))]
        with pytest.raises(ProposalsFull):
            await store.update(add(node()))
        await store.update(add(node()))

    with_store(body)


def test_next_write_waits_until_unknown_outcome_is_resolved() -> None:
    """Otherwise two writers could take the same name, or the same slot."""

    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        late: list[bytes] = []

        def time_out(command: bytes) -> None:
            late.append(command)
            raise ProposalUnknown("no word in time")

        def commit_before_barrier(_: bytes) -> None:
            raft.commit(late.pop())

        def create_if_absent(tx: Transaction) -> bool:
            if tx.get(Node, "n1") is not None:
                return False
            tx.create(node())
            return True

        raft.commit_hooks = [time_out, commit_before_barrier]
        with pytest.raises(OutcomeUnknown):
            await store.update(create_if_absent)
        assert store.tables.count(Node) == 0
        assert await store.update(create_if_absent) is False
        assert await store.update(lambda tx: 1) == 1
        assert len(raft.commands) == 2

    with_store(body)


def test_writes_are_rejected_while_an_outcome_is_unknown() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        unknown = fails(ProposalUnknown("no word in time"))
        raft.commit_hooks = [unknown, unknown]
        with pytest.raises(OutcomeUnknown):
            await store.update(add(node("a")))
        with pytest.raises(Unsettled):
            await store.update(add(node("b")))
        await store.update(add(node("c")))
        assert [row.id for row in store.tables.all(Node)] == ["c"]

    with_store(body)


def test_new_term_resolves_unknown_outcome() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        raft.commit_hooks = [fails(ProposalUnknown("leadership lost"))]
        with pytest.raises(OutcomeUnknown):
            await store.update(add(node("a")))
        raft.term = 2
        await store.update(add(node("b")))
        assert len(raft.commands) == 1

    with_store(body)


def test_unexpected_error_fails_every_writer_but_store_keeps_working() -> None:
    async def run(env: Env) -> None:
        store = Store(env)
        raft = FakeRaft(store)
        raft.commit_hooks = [fails(ValueError("a bug in Raft"))]
        first = env.spawn("first", store.update(add(node("a"))))
        await asyncio.sleep(0.0005)
        second = env.spawn("second", store.update(add(node("b"))))
        results = await asyncio.gather(first, second, return_exceptions=True)
        assert [type(result) for result in results] == [ValueError, Fatal]
        await store.update(add(node("c")))

    with pytest.raises(Exception, match="a bug in Raft"):
        in_simulation(run, seeds=range(1))


@pytest.mark.slow
def test_oversized_write_is_rejected_and_large_batches_are_split() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        def many(first: int, count: int) -> Callable[[Transaction], int]:
            def fn(tx: Transaction) -> int:
                for number in range(first, first + count):
                    tx.create(task(f"t{number}"))
                return count

            return fn

        with pytest.raises(Rejected, match="too large"):
            await store.update(many(0, COMMAND_CHANGES_LIMIT + 1))
        parts = [many(start, 400) for start in range(0, 2000, 400)]
        assert await update_concurrently(env, store, *parts) == [400] * 5
        assert len(raft.commands) == 3
        assert store.tables.count(Task) == 2000

    with_store(body)


@pytest.mark.slow
def test_commands_stay_within_raft_size_limit() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        big = [add(node(f"n{number}", message="x" * 500_000)) for number in range(7)]
        await update_concurrently(env, store, *big)
        small = [add(task(f"t{number:06}")) for number in range(1000)]
        for start in range(0, 1000, 500):
            await update_concurrently(env, store, *small[start : start + 500])
        assert max(len(command) for command in raft.commands) <= 1536 * 1024
        with pytest.raises(Rejected, match="too large"):
            await store.update(add(node("huge", message="x" * COMMAND_BYTES_LIMIT)))

    with_store(body)


def test_versions_and_timestamps_strictly_increase() -> None:
    async def run(env: Env) -> None:
        store = Store(env)
        FakeRaft(store)
        received: list[tuple[int, int]] = []
        store.subscribe(
            lambda changes: received.append((changes[0].version, changes[0].row.created_at_ns))
        )
        for number in range(20):
            await store.update(add(node(f"n{number}")))
        assert len(received) == 20
        assert all(a[0] < b[0] and a[1] < b[1] for a, b in itertools.pairwise(received))

    in_simulation(run)


def load(store: Store, index: int, snapshot: Iterable[bytes]) -> None:
    """Load a snapshot as Raft does."""
    loader = store.start_loading()
    before = store.tables
    for chunk in snapshot:
        loader.add(chunk)
    assert store.tables is before
    loader.finish(index)


def test_time_continues_from_last_timestamp_when_clock_is_behind() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        ahead = Database()
        ahead.apply(5, encode_command(env.wall() + 3600 * SECOND_NS, []))
        load(store, 5, snapshot_chunks(ahead))
        before = store.wall_ns
        await asyncio.sleep(2.0)
        assert before + 2 * SECOND_NS == pytest.approx(store.wall_ns, abs=SECOND_NS // 100)

    with_store(body)


@pytest.mark.slow
def test_excess_writers_are_rejected() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        fns = [lambda tx: None] * (WRITERS_LIMIT + 5)
        results = await update_concurrently(env, store, *fns)
        assert sum(isinstance(result, WriterQueueFull) for result in results) <= 5
        assert await store.update(lambda tx: "still here") == "still here"

    with_store(body)


def test_canceling_the_caller_does_not_cancel_the_write() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        write = env.spawn("write", store.update(add(node("a"))))
        await asyncio.sleep(0.0005)
        write.cancel()
        await store.update(add(node("b")))
        assert store.tables.count(Node) == 2

    with_store(body)


def test_idle_store_expires_old_changes() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        async def add_nodes(prefix: str) -> int:
            for number in range(MIN_CHANGES + 1):
                await store.update(add(node(f"{prefix}{number}")))
            return store.version

        first = await add_nodes("a")
        await env.clock.sleep(EXPIRY_PERIOD_S * 0.9)
        await add_nodes("b")
        assert store.window.reaches(0)
        await add_nodes("c")
        await env.clock.sleep(EXPIRY_PERIOD_S * 0.2)
        assert [store.window.reaches(version) for version in (first - 1, first)] == [False, True]
        await env.clock.sleep(EXPIRY_PERIOD_S)
        assert len(store.window.retained()) == MIN_CHANGES
        await env.clock.sleep(EXPIRY_PERIOD_S * 100)
        assert len(store.window.since(store.version - MIN_CHANGES) or ()) == MIN_CHANGES

    with_store(body)


def test_subscribers_get_every_commit_in_order() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        received: list[list[Change]] = []
        unsubscribe = store.subscribe(received.append)
        await store.update(add(node("a")))
        await store.update(add(service("s1")))
        unsubscribe()
        unsubscribe()
        await store.update(add(node("b")))
        assert [[change.row.id for change in changes] for changes in received] == [["a"], ["s1"]]
        assert [change.row.id for change in store.window.since(1) or ()] == ["s1", "b"]

    with_store(body)


def test_filtered_subscribers_get_entire_commits_that_touch_their_kinds() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        received: list[list[Change]] = []
        store.subscribe(received.append, (Service,))
        await store.update(add(node("a")))

        def both(tx: Transaction) -> None:
            tx.create(node("b"))
            tx.create(service("s1"))

        await store.update(both)
        assert [[change.row.id for change in changes] for changes in received] == [["b", "s1"]]

    with_store(body)


def test_loading_a_snapshot_notifies_all_subscribers() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        await store.update(add(node("a")))
        notifications: list[tuple[int, list[Change]]] = []
        replica = Store(env)
        replica.subscribe(
            lambda changes: notifications.append((replica.version, changes)), (Service,)
        )
        load(replica, 12, store.snapshot())
        assert notifications == [(12, [])]

    with_store(body)


def test_restored_store_makes_watchers_resync() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        await store.update(add(node("a")))
        replica = Store(env)
        resyncs: list[int] = []
        replica.on_restored = lambda: resyncs.append(replica.version)
        load(replica, 12, store.snapshot())
        assert resyncs == [12]
        assert list(replica.tables.all(Node)) == list(store.tables.all(Node))
        assert replica.window.since(11) is None
        assert replica.window.since(12) == []

    with_store(body)


def test_ids_of_different_kinds_do_not_conflict() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        await store.update(add(node("same")))
        await store.update(add(service("same")))
        await store.update(add(task("same", service_id=ServiceId("same"))))
        assert store.tables.get(Task, TaskId("same")) is not None
        await store.update(lambda tx: tx.remove(Service, "same"))
        assert (store.tables.count(Node), store.tables.count(Service)) == (1, 0)

    with_store(body)


# ------------------------------------------------------------------------------------ triggers


def _with_node(tx: Transaction) -> None:
    """Add a node for each service that the command writes."""
    for kind, id_ in tx.base_writes:
        if kind is Service:
            tx.create(node(f"for-{id_}"))


def test_a_trigger_continues_in_the_same_command_until_it_is_removed() -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        remove = store.add_trigger(_with_node, (Service,), term=1)
        await update_concurrently(env, store, add(service("s1", "a")), add(service("s2", "b")))
        assert {row.id for row in store.tables.all(Node)} == {"for-s1", "for-s2"}
        assert len(raft.commands) == 1
        remove()
        await store.update(add(service("s3", "c")))
        assert len(store.tables.all(Node)) == 2

    with_store(body)


def test_trigger_sees_writes_of_earlier_triggers() -> None:
    def rename(tx: Transaction) -> None:
        for kind, id_ in tx.base_writes:
            row = tx.get(Node, id_) if kind is Node else None
            if row is not None:
                tx.update(replace(row, name="renamed"))

    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        store.add_trigger(_with_node, (Service,), term=1)
        store.add_trigger(rename, (Node,), term=1)
        await store.update(add(service("s1")))
        assert [row.name for row in store.tables.all(Node)] == ["renamed"]

    with_store(body)


def _write_too_much(tx: Transaction) -> None:
    for number in range(COMMAND_CHANGES_LIMIT):
        tx.create(node(f"n{number}"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trigger", "term"),
    [(_with_node, 2), (fails(ValueError("no")), 1), (_write_too_much, 1)],
    ids=("other term", "raises an error", "too many writes"),
)
def test_trigger_never_blocks_a_write(trigger: Callable[[Any], Any], term: int) -> None:
    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        store.add_trigger(trigger, (Service,), term=term)
        assert await store.update(add(service("s1"))) == "s1"
        assert not store.tables.all(Node)

    with_store(body)


def test_task_rewritten_by_trigger_appears_once_in_the_command() -> None:
    def place(tx: Transaction) -> None:
        for kind, id_ in tx.base_writes:
            row = tx.get(Task, id_) if kind is Task else None
            if row is not None:
                tx.update(replace(row, address="127.0.16.1"))

    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        received: list[Change] = []
        store.subscribe(received.extend)
        store.add_trigger(place, (Task,), term=1)
        await store.update(add(task("t1", TaskState.NEW)))
        [change] = received
        assert cast("Task", change.row).address == "127.0.16.1"

    with_store(body)
