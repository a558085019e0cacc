"""The store and its clients under simulation: linearizability, watches, and deadlines."""

from __future__ import annotations

import pytest

from skep.api import codec
from skep.domain.base import replace
from skep.domain.messages.control import WatchEvent, WatchRequest
from skep.domain.rows.nodes import Node
from skep.manager.api.control import watch
from skep.manager.database.raft.core.model import Settings
from skep.manager.database.store.core.transaction import Transaction
from skep.runtime.env import Env, Stream
from tests.sim.database.leader_clients import LABEL, PAIR
from tests.sim.database.raft import Member
from tests.sim.database.store import WINDOW_CHANGES, StoreCluster, WatchChecker, storm
from tests.sim.database.store_scenarios import carousel, deposed, molasses
from tests.sim.environment.world import World, simulate


# Cheap seeds that together cover all fault types.
@pytest.mark.parametrize("seed", [0, 3, 4])
def test_histories_are_linearizable_in_storms(seed: int) -> None:
    simulate("store", storm, seed)


# --------------------------------------------------------------------------------- behavior


def test_deposed_leader_does_not_reject_based_on_stale_state() -> None:
    reports = [simulate("store-deposed", deposed, seed, is_full_trace=True) for seed in range(12)]
    assert any("deposed asked" in line for report in reports for line in report.lines)


def test_histories_are_linearizable_while_leadership_moves() -> None:
    simulate("store-carousel", carousel, 0)


def test_no_write_is_evaluated_while_previous_outcome_is_unknown() -> None:
    simulate("store-molasses", molasses, 0)


# ------------------------------------------------------------------------------------- watchers


async def write_commits(cluster: StoreCluster, leader: Member, commits: int) -> None:
    """Make this many commits. Every third commit has two changes."""
    for number in range(commits):

        def write(tx: Transaction, number: int = number) -> None:
            for name in PAIR if number % 3 == 0 else PAIR[:1]:
                row = tx.get(Node, name)
                assert row is not None
                tx.update(replace(row, labels=((LABEL, str(number)),)))

        await cluster.stores[leader.name].update(write)


async def open_watch(env: Env, address: str, version: int) -> Stream:
    channel = env.transport.channel(address)
    stream = await channel.open(watch.METHOD, deadline_s=1.0)
    await stream.send(codec.encode(WatchRequest(from_version=version, kinds=("node",))))
    return stream


async def next_event(stream: Stream) -> WatchEvent:
    frame = await stream.receive()
    assert frame is not None
    return codec.decode(WatchEvent, frame)


def test_watch_resumes_from_any_retained_version_on_any_manager() -> None:
    async def resuming(world: World) -> None:
        cluster = StoreCluster(world, Settings())
        leader = await cluster.found()
        await write_commits(cluster, leader, 60)
        await world.eventually("equal states", cluster._are_equal, within_s=5.0)
        env, resumed = world.node("watcher").boot(), 0
        for address in cluster.addresses:
            for version in {row.version for row in cluster.log.rows}:
                remaining = len(cluster.log.rows) - cluster.log.place_after(version)
                checker = WatchChecker(cluster.log, version)
                stream = await open_watch(env, address, version)
                for _ in range(remaining + 1):
                    checker.check(await next_event(stream))
                    if checker.resyncs:
                        break
                assert not checker.resyncs or remaining > WINDOW_CHANGES, (version, remaining)
                assert checker.received == (0 if checker.resyncs else remaining)
                resumed += not checker.resyncs
                await stream.close()
        assert resumed >= 3 * WINDOW_CHANGES // 2

    simulate("resuming", resuming, 1)


def test_stalled_watcher_resyncs_without_blocking_writes() -> None:
    async def slow(world: World) -> None:
        cluster = StoreCluster(world, Settings())
        leader = await cluster.found()
        env = world.node("watcher").boot()
        version = cluster.log.rows[-1].version
        stream = await open_watch(env, f"{leader.name}:7100", version)
        started_at = world.now()
        await write_commits(cluster, leader, 5 * WINDOW_CHANGES)
        assert world.now() - started_at < 5.0
        checker = WatchChecker(cluster.log, version)
        while not checker.resyncs:
            checker.check(await next_event(stream))
        # At most the events in flight, plus those in the change window when the connection filled
        # up.
        assert checker.received <= world.network.behavior.window + WINDOW_CHANGES
        await write_commits(cluster, leader, 3)
        for _ in range(4):
            checker.check(await next_event(stream))
        assert checker.resyncs == 1

    simulate("slow", slow, 1)
