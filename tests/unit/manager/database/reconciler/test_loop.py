"""The reconciler loop: change notifications, delayed requeues and retries."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Hashable
from typing import Any
from unittest import mock

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.rows.nodes import Node
from skep.errors import Fatal, Retryable
from skep.manager.database.raft.core.model import NotLeader
from skep.manager.database.reconciler import index as index_module
from skep.manager.database.reconciler.index import LiveIndex
from skep.manager.database.reconciler.loop import RETRY_S, Reconciler, key_queue
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import OutcomeUnknown, Store
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.build import node
from tests.unit.manager.database.reconciler.name_index import NameIndex
from tests.unit.manager.fake_raft import FakeRaft


class RecordingReconciler(Reconciler):
    """A reconciler that records when each key is reconciled."""

    kinds = frozenset((Node,))

    def __init__(self, env: Env, store: Store) -> None:
        super().__init__(env, key_queue("looking"), store, 1)
        self.calls: list[tuple[float, Hashable]] = []
        self.errors: list[Exception] = []
        self.started_at = env.now()
        self.running = self.max_running = 0

    def all_keys(self) -> tuple[Hashable, ...]:
        return ("all",)

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        return (change.row.id,)

    async def reconcile(self, key: Hashable) -> None:
        self.calls.append((round(self.env.now() - self.started_at, 2), key))
        self.running += 1
        self.max_running = max(self.max_running, self.running)
        await asyncio.sleep(0.001)
        self.running -= 1
        if self.errors:
            raise self.errors.pop(0)


def with_reconciler(
    body: Callable[[RecordingReconciler, asyncio.Task[None], FakeRaft], Any],
) -> None:
    async def run(env: Env) -> None:
        store = Store(env)
        raft = FakeRaft(store)
        reconciler = RecordingReconciler(env, store)
        actor = env.spawn("looking", reconciler.run())
        await asyncio.sleep(0.5)
        assert reconciler.calls == [(0.0, "all")]
        reconciler.calls.clear()
        await body(reconciler, actor, raft)
        actor.cancel()
        await asyncio.wait((actor,))
        # A stopped reconciler leaves no timers or subscriptions behind.
        reconciler.requeue_after = None  # type: ignore[assignment]
        await store.update(write("late"))
        await asyncio.sleep(60.0)
        assert len(reconciler.mailbox) == 0

    in_simulation(run)


def write(*names: str) -> Callable[[Transaction], None]:
    def fn(tx: Transaction) -> None:
        for name in names:
            tx.create(node(name))

    return fn


def test_notifications_for_one_key_are_coalesced() -> None:
    async def body(
        reconciler: RecordingReconciler, actor: asyncio.Task[None], raft: FakeRaft
    ) -> None:
        await reconciler.store.update(write("a", "b"))
        for _ in range(5):
            reconciler.mailbox.send("a")
        await asyncio.sleep(0.1)
        keys = [key for _, key in reconciler.calls]
        assert keys.count("b") == 1
        assert 1 <= keys.count("a") <= 2

    with_reconciler(body)


def test_keys_are_reconciled_concurrently_without_duplicates(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(RecordingReconciler, "max_concurrent_keys", 3)

    async def body(
        reconciler: RecordingReconciler, actor: asyncio.Task[None], raft: FakeRaft
    ) -> None:
        reconciler.errors = [NotLeader(None), ValueError("a bug for one key")]
        for key in "abcdefga":
            reconciler.mailbox.send(key)
        await asyncio.sleep(0.05)
        assert reconciler.max_running == 3
        assert sorted(str(key) for _, key in reconciler.calls) == list("abcdefg")
        await asyncio.sleep(5.0)
        assert len(reconciler.calls) == len("abcdefg") + 2, "two keys failed and were retried"

    with_reconciler(body)


def test_earliest_requeue_time_wins() -> None:
    async def body(
        reconciler: RecordingReconciler, actor: asyncio.Task[None], raft: FakeRaft
    ) -> None:
        reconciler.requeue_after("a", 5.0)
        reconciler.requeue_after("a", 2.0)
        reconciler.requeue_after("a", 9.0)
        reconciler.requeue_after("b", 3.0)
        reconciler.requeue_after("c", -1.0)
        await asyncio.sleep(20.0)
        assert reconciler.calls == [(0.5, "c"), (2.5, "a"), (3.5, "b")]
        reconciler.requeue_after("a", 1.0)
        await asyncio.sleep(2.0)
        assert reconciler.calls[-1] == (21.5, "a")

    with_reconciler(body)


def test_pass_is_retried_after_transient_error() -> None:
    async def body(
        reconciler: RecordingReconciler, actor: asyncio.Task[None], raft: FakeRaft
    ) -> None:
        reconciler.errors = [NotLeader(None), OutcomeUnknown("?")]
        reconciler.mailbox.send("a")
        await asyncio.sleep(1.0)
        assert [key for _, key in reconciler.calls] == ["a", "a", "a"]
        assert round(reconciler.calls[2][0] - reconciler.calls[0][0], 2) >= 2 * RETRY_S

    with_reconciler(body)


def test_due_write_is_retried_if_the_time_goes_back_before_it() -> None:
    async def body(
        reconciler: RecordingReconciler, actor: asyncio.Task[None], raft: FakeRaft
    ) -> None:
        due_ns = reconciler.store.wall_ns + SECOND_NS
        times = iter((due_ns, due_ns - 1))
        with (
            mock.patch.object(Store, "wall_ns", property(lambda _: next(times, due_ns - 1))),
            pytest.raises(Retryable, match="clock moved backward"),
        ):
            await reconciler.update_if_due(lambda tx: tx.now_ns < due_ns or write("n")(tx))

    with_reconciler(body)


def test_failing_key_backs_off_without_blocking_other_keys() -> None:
    async def body(
        reconciler: RecordingReconciler, actor: asyncio.Task[None], raft: FakeRaft
    ) -> None:
        reconciler.errors = [AssertionError("a bug"), AssertionError("a bug")]
        reconciler.mailbox.send("a")
        await asyncio.sleep(0.5)
        reconciler.errors, bug = [], reconciler.errors
        reconciler.mailbox.send("b")
        await asyncio.sleep(0.3)
        reconciler.errors = bug
        await asyncio.sleep(5.0)
        assert [key for _, key in reconciler.calls] == ["a", "b", "a", "a"]
        first, _, second, third = [time_s for time_s, _ in reconciler.calls]
        assert (round(second - first, 1), round(third - second, 1)) == (1.0, 2.0)
        assert not actor.done()

    with_reconciler(body)


def test_key_that_fails_after_the_term_has_ended_is_abandoned() -> None:
    async def body(
        reconciler: RecordingReconciler, actor: asyncio.Task[None], raft: FakeRaft
    ) -> None:
        raft.term += 1
        reconciler.errors = [AssertionError("allocated twice")]
        reconciler.mailbox.send("a")
        await asyncio.sleep(5.0)
        assert [key for _, key in reconciler.calls] == ["a"]

    with_reconciler(body)


def test_fatal_error_stops_the_actor() -> None:
    async def body(
        reconciler: RecordingReconciler, actor: asyncio.Task[None], raft: FakeRaft
    ) -> None:
        reconciler.errors = [Fatal("cannot continue")]
        reconciler.mailbox.send("a")
        await asyncio.sleep(1.0)
        assert isinstance(actor.exception(), Fatal)

    with_reconciler(body)


def test_invalidated_index_is_rebuilt_only_before_the_next_key(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Any other caller would rebuild it in one step, which takes seconds in a large cluster."""
    monkeypatch.setattr(index_module, "UNREAD_LIMIT", 1)

    class Indexed(RecordingReconciler):
        has_trigger = True

        def keys_for(self, change: Change) -> tuple[Hashable, ...]:
            return ()

        def trigger(self, tx: Transaction) -> None:
            self.indexes[0].at(tx)

    async def run(env: Env) -> None:
        store = Store(env)
        FakeRaft(store)
        indexed, index = Indexed(env, store), LiveIndex(store, NameIndex)
        indexed.indexes = (index,)
        actor = env.spawn("indexed", indexed.run())
        await asyncio.sleep(0.5)
        with contextlib.suppress(OutcomeUnknown), index.invalidate_on_error():
            raise OutcomeUnknown("leadership is lost")
        await store.update(write("n1"))
        built = [index.is_built]
        indexed.mailbox.send("key")
        await asyncio.sleep(0.5)
        assert [*built, index.is_built] == [False, True]
        actor.cancel()
        await asyncio.wait((actor,))

    in_simulation(run)
