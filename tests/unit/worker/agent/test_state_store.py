"""Tests for the agent's persisted state after crashes, power failures, and I/O errors."""

from __future__ import annotations

from functools import partial

import pytest

from skep.domain.base import ClusterId, NodeId, TaskId, encode
from skep.domain.messages.session import TaskReport
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.states import TaskState
from skep.errors import Rejected
from skep.runtime.env import Env
from skep.worker.agent.state_store import COMPACT_ABOVE_BYTES, PATH, StateStore, _frame
from skep.worker.core.state import AgentState, Change, StateHeader
from tests.sim.environment.world import SimNode, World, simulate
from tests.unit.worker.fakes import assignment

T1 = TaskId("t1")


def open_store(env: Env, cluster: str = "c", node: str = "w1") -> StateStore:
    return StateStore.open(env.disk, ClusterId(cluster), NodeId(node))


def status(counter: int) -> Change:
    report = TaskReport(task_id=T1, status=TaskStatus(state=TaskState.RUNNING, counter=counter))
    return Change(statuses=(report,))


def test_changes_accumulate() -> None:
    async def scenario(world: World) -> None:
        node = world.node("w1")
        store = open_store(node.boot())
        await store.save(Change(term=3, assignments=(assignment(), assignment("t2"))))
        await store.save(status(1))
        await store.save(status(2))
        await store.save(Change(term=2, removed=(TaskId("t2"),)))
        node.crash(is_power_lost=True)
        state = open_store(node.boot()).state
        assert state == store.state
        assert state.term == 3
        assert set(state.assignments) == {"t1"}
        assert state.statuses[T1].counter == 2

    simulate("store", scenario, 0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_a_power_failure_loses_no_saved_change(seed: int) -> None:
    async def scenario(world: World) -> None:
        node: SimNode = world.node("w1")
        rng = world.rng("test")
        acknowledged = 0
        for _ in range(20):
            store = open_store(node.boot())
            saved_counter = store.state.statuses.get(T1, TaskStatus()).counter
            assert saved_counter >= acknowledged
            counter = saved_counter
            for _ in range(rng.randint(0, 5)):
                node.disk.behavior.sync_error = rng.choice([0.0, 0.3])
                counter += 1
                try:
                    await store.save(status(counter))
                except OSError:
                    continue
                acknowledged = counter
            if rng.random() < 0.5:
                # A save that the crash interrupts.
                node.env.spawn("save", store.save(status(counter + 1)))
                await world.eventually("begun", lambda: True, within_s=1.0)
            node.crash(is_power_lost=rng.random() < 0.7)

    simulate("store", scenario, seed)


def test_failed_save_is_not_applied() -> None:
    async def scenario(world: World) -> None:
        node = world.node("w1")
        store = open_store(node.boot())
        await store.save(status(1))
        node.disk.behavior.is_full = True
        with pytest.raises(OSError, match="full"):
            await store.save(status(2))
        assert store.state.statuses[T1].counter == 1
        node.disk.behavior.is_full = False
        await store.save(status(3))
        node.crash(is_power_lost=True)
        assert open_store(node.boot()).state.statuses[T1].counter == 3

    simulate("store", scenario, 0)


@pytest.mark.slow
def test_file_is_compacted() -> None:
    async def scenario(world: World) -> None:
        node = world.node("w1")
        store = open_store(node.boot())
        for counter in range(1, 8000):
            await store.save(status(counter))
        data = node.env.disk.read(PATH)
        assert data is not None
        assert len(data) <= COMPACT_ABOVE_BYTES + 1024
        node.crash()
        assert open_store(node.boot()).state.statuses[T1].counter == 7999

    simulate("store", scenario, 0)


def test_reading_writes_nothing() -> None:
    async def scenario(world: World) -> None:
        node = world.node("w1")
        env = node.boot()
        node.disk.behavior.is_full = True
        assert open_store(env).state == AgentState()
        assert env.disk.list("") == ()

    simulate("store", scenario, 0)


@pytest.mark.parametrize(("cluster", "node_id"), [("other", "w1"), ("c", "w2")])
def test_state_directory_of_another_node_is_rejected(cluster: str, node_id: str) -> None:
    async def scenario(world: World) -> None:
        env = world.node("w1").boot()
        await open_store(env).save(Change(term=1))
        with pytest.raises(Rejected, match="belongs to node w1 of cluster c"):
            open_store(env, cluster, node_id)

    simulate("store", scenario, 0)


def _replaced_by(data: bytes, _: bytes) -> bytes:
    return data


def _last_record(data: bytes) -> int:
    at = end = 0
    while end < len(data):
        at = end
        end = at + 12 + int.from_bytes(data[at : at + 4], "little")
    return at


@pytest.mark.slow
@pytest.mark.parametrize("cut", range(1, 60, 3))
def test_a_torn_record_is_ignored(cut: int) -> None:
    async def scenario(world: World) -> None:
        env = world.node("w1").boot()
        store = open_store(env)
        await store.save(status(1))
        await store.save(status(2))
        data = env.disk.read(PATH)
        assert data is not None
        await env.disk.replace(PATH, data[:-cut])
        assert open_store(env).state.statuses[T1].counter == 1
        await env.disk.replace(PATH, data[:-cut] + bytes(cut))
        assert open_store(env).state.statuses[T1].counter == 1

    simulate("store", scenario, 0)


def test_corrupt_file_is_quarantined_and_term_is_recovered() -> None:
    async def scenario(world: World) -> None:
        node = world.node("w1")
        env = node.boot()
        store = open_store(env)
        for counter in range(1, 5):
            await store.save(status(counter))
            await store.save(Change(term=counter))
        data = env.disk.read(PATH)
        assert data is not None
        # A corrupt last record looks like a torn write, which is not an error.
        last = _last_record(data)
        terms = set()
        for offset in range(0, last, 7):
            flipped = bytes(b ^ 1 if at == offset else b for at, b in enumerate(data))
            await env.disk.replace(PATH, data)
            node.disk.damage(PATH, partial(_replaced_by, flipped))
            state = open_store(env).state
            assert (state.assignments, state.statuses) == ({}, {})
            terms.add(state.term)
            assert env.disk.read(PATH) is None
            assert env.disk.list(".unreadable") == (PATH,)
        assert terms == {4}

    simulate("store", scenario, 0)


@pytest.mark.parametrize("data", [b"", b"\0" * 100, b"garbage" * 100])
def test_agent_starts_with_garbage_state_file(data: bytes) -> None:
    async def scenario(world: World) -> None:
        node = world.node("w1")
        env = node.boot()
        await open_store(env).save(status(1))
        node.disk.damage(PATH, lambda _: data)
        store = open_store(env)
        assert store.state == AgentState()
        await store.save(status(2))
        assert open_store(env).state.statuses[T1].counter == 2

    simulate("store", scenario, 0)


def test_file_from_newer_release_is_quarantined() -> None:
    async def scenario(world: World) -> None:
        node = world.node("w1")
        env = node.boot()
        header = StateHeader(format=99, cluster_id=ClusterId("c"), node_id=NodeId("w1"))
        await env.disk.replace(PATH, b"")
        frames = _frame(encode(header)) + _frame(encode(Change(term=7)))
        node.disk.damage(PATH, lambda _: frames)
        assert open_store(env).state == AgentState(term=7)

    simulate("store", scenario, 0)


@pytest.mark.parametrize("tail", [b"\x01", bytes(5), bytes(50), b"\x40\0\0\0" + bytes(40)])
def test_torn_tail_is_ignored(tail: bytes) -> None:
    async def scenario(world: World) -> None:
        env = world.node("w1").boot()
        await open_store(env).save(status(1))
        data = env.disk.read(PATH)
        assert data is not None
        await env.disk.replace(PATH, data + tail)
        store = open_store(env)
        assert store.state.statuses[T1].counter == 1
        await store.save(status(2))
        assert open_store(env).state.statuses[T1].counter == 2

    simulate("store", scenario, 0)
