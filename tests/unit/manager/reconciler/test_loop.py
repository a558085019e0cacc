"""The shell of the reconcilers: hints, appointments, retries."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Hashable
from typing import Any

import pytest

from skep.domain.rows.nodes import Node
from skep.errors import Fatal
from skep.manager.raft.core.model import NotLeader
from skep.manager.reconciler import index as index_module
from skep.manager.reconciler.index import LiveIndex
from skep.manager.reconciler.loop import RETRY_S, Reconciler, key_queue
from skep.manager.store.core.command import Change
from skep.manager.store.core.transaction import Transaction
from skep.manager.store.store import OutcomeUnknown, Store
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.build import node
from tests.unit.manager.fake_raft import FakeRaft
from tests.unit.manager.reconciler.test_index import Names


class Looking(Reconciler):
    """Notes when it looks at what."""

    kinds = frozenset((Node,))

    def __init__(self, env: Env, store: Store) -> None:
        super().__init__(env, key_queue("looking"), store, 1)
        self.looks: list[tuple[float, Hashable]] = []
        self.errors: list[Exception] = []
        self.begin = env.now()
        self.running = self.most_running = 0

    def all_keys(self) -> tuple[Hashable, ...]:
        return ("all",)

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        return (change.row.id,)

    async def reconcile(self, key: Hashable) -> None:
        self.looks.append((round(self.env.now() - self.begin, 2), key))
        self.running += 1
        self.most_running = max(self.most_running, self.running)
        await asyncio.sleep(0.001)
        self.running -= 1
        if self.errors:
            raise self.errors.pop(0)


def with_pass(body: Callable[[Looking, asyncio.Task[None], FakeRaft], Any]) -> None:
    async def run(env: Env) -> None:
        store = Store(env)
        raft = FakeRaft(store)
        looking = Looking(env, store)
        actor = env.spawn("looking", looking.run())
        await asyncio.sleep(0.5)
        assert looking.looks == [(0.0, "all")]
        looking.looks.clear()
        await body(looking, actor, raft)
        actor.cancel()
        await asyncio.wait((actor,))
        # Nothing of it is left behind: no appointment, no subscription.
        looking.requeue_after = None  # type: ignore[assignment]
        await store.update(write("late"))
        await asyncio.sleep(60.0)
        assert len(looking.mailbox) == 0

    in_simulation(run)


def write(*names: str) -> Callable[[Transaction], None]:
    def fn(tx: Transaction) -> None:
        for name in names:
            tx.create(node(name))

    return fn


def test_a_change_is_a_hint_and_many_for_one_key_are_one_look() -> None:
    async def body(looking: Looking, actor: asyncio.Task[None], raft: FakeRaft) -> None:
        await looking.store.update(write("a", "b"))
        for _ in range(5):
            looking.mailbox.send("a")
        await asyncio.sleep(0.1)
        keys = [key for _, key in looking.looks]
        assert keys.count("b") == 1
        assert 1 <= keys.count("a") <= 2

    with_pass(body)


def test_several_keys_at_once_and_none_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Looking, "max_concurrent_keys", 3)

    async def body(looking: Looking, actor: asyncio.Task[None], raft: FakeRaft) -> None:
        looking.errors = [NotLeader(None), ValueError("a fault of one")]
        for key in "abcdefga":
            looking.mailbox.send(key)
        await asyncio.sleep(0.05)
        assert looking.most_running == 3
        assert sorted(str(key) for _, key in looking.looks) == list("abcdefg")
        await asyncio.sleep(5.0)
        assert len(looking.looks) == len("abcdefg") + 2, "two failed, and came again"

    with_pass(body)


def test_the_earliest_appointment_of_a_key_stands() -> None:
    async def body(looking: Looking, actor: asyncio.Task[None], raft: FakeRaft) -> None:
        looking.requeue_after("a", 5.0)
        looking.requeue_after("a", 2.0)
        looking.requeue_after("a", 9.0)
        looking.requeue_after("b", 3.0)
        looking.requeue_after("c", -1.0)
        await asyncio.sleep(20.0)
        assert looking.looks == [(0.5, "c"), (2.5, "a"), (3.5, "b")]
        looking.requeue_after("a", 1.0)
        await asyncio.sleep(2.0)
        assert looking.looks[-1] == (21.5, "a")

    with_pass(body)


def test_a_pass_that_the_world_stopped_comes_again() -> None:
    async def body(looking: Looking, actor: asyncio.Task[None], raft: FakeRaft) -> None:
        looking.errors = [NotLeader(None), OutcomeUnknown("?")]
        looking.mailbox.send("a")
        await asyncio.sleep(1.0)
        assert [key for _, key in looking.looks] == ["a", "a", "a"]
        assert round(looking.looks[2][0] - looking.looks[0][0], 2) >= 2 * RETRY_S

    with_pass(body)


def test_a_key_with_a_bug_is_put_off_longer_each_time_and_others_go_on() -> None:
    async def body(looking: Looking, actor: asyncio.Task[None], raft: FakeRaft) -> None:
        looking.errors = [AssertionError("a bug"), AssertionError("a bug")]
        looking.mailbox.send("a")
        await asyncio.sleep(0.5)
        looking.errors, bug = [], looking.errors
        looking.mailbox.send("b")
        await asyncio.sleep(0.3)
        looking.errors = bug
        await asyncio.sleep(5.0)
        assert [key for _, key in looking.looks] == ["a", "b", "a", "a"]
        first, _, second, third = [at for at, _ in looking.looks]
        assert (round(second - first, 1), round(third - second, 1)) == (1.0, 2.0)
        assert not actor.done()

    with_pass(body)


def test_a_fatal_error_ends_the_actor() -> None:
    async def body(looking: Looking, actor: asyncio.Task[None], raft: FakeRaft) -> None:
        looking.errors = [Fatal("it must not go on")]
        looking.mailbox.send("a")
        await asyncio.sleep(1.0)
        assert isinstance(actor.exception(), Fatal)

    with_pass(body)


def test_a_forgotten_index_is_built_before_the_next_key_and_by_nothing_else(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Anything else would build it in one go, which takes seconds in a large cluster."""
    monkeypatch.setattr(index_module, "UNREAD_LIMIT", 1)

    class Indexed(Looking):
        has_trigger = True

        def keys_for(self, change: Change) -> tuple[Hashable, ...]:
            return ()

        def trigger(self, tx: Transaction) -> None:
            self.indexes[0].at(tx)

    async def run(env: Env) -> None:
        store = Store(env)
        FakeRaft(store)
        indexed, index = Indexed(env, store), LiveIndex(store, Names)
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
