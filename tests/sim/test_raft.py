"""Raft under simulation: its guarantees under faults, and ablations of its safeguards."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from skep.errors import Rejected
from skep.manager.database.raft.consensus.snapshots import Snapshots
from skep.manager.database.raft.core.model import (
    DiskNearlyFull,
    NotLeader,
    ProposalsFull,
    ProposalUnknown,
    Settings,
)
from skep.manager.database.raft.node import RaftNode
from tests.sim.ablations.database import DATABASE
from tests.sim.database.raft import (
    SMALL,
    ListState,
    Member,
    RaftCluster,
    bad_bits,
    blackouts,
    storm,
)
from tests.sim.database.raft_scenarios import (
    back_again,
    deaf,
    followers,
    halves,
    hard,
    is_leading,
    propose,
    raft_of,
    start_with_leader,
    storm_of_five,
)
from tests.sim.environment.world import World, simulate
from tests.support.members import voters_at

ROOT = Path(__file__).parent.parent.parent


# Here and below, the seeds are cheap and together cover all fault types.
@pytest.mark.parametrize("seed", [2, 3, 6, 7])
def test_no_acknowledged_write_lost_in_storm(seed: int) -> None:
    simulate("raft", storm, seed)


def test_five_nodes_survive_storm() -> None:
    simulate("raft-five", storm_of_five, 0)


@pytest.mark.parametrize("seed", [0, 3, 4])
def test_no_writes_lost_under_all_fault_types(seed: int) -> None:
    simulate("raft-hard", hard, seed)


def test_no_writes_lost_when_minority_receives_stale_frames() -> None:
    simulate("raft-halves", halves, 4)


def test_no_writes_lost_in_repeated_power_failures() -> None:
    simulate("raft-blackouts", blackouts, 1)


# ---------------------------------------------------------------------------------- determinism


def test_seed_is_deterministic_across_processes() -> None:
    """The other process has a different hash seed, and has run nothing before."""
    code = (
        "from tests.sim.database.raft_scenarios import hard\n"
        "from tests.sim.environment.world import simulate\n"
        "print(simulate('raft-hard', hard, 3).digest)\n"
    )
    hash_seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
    output = subprocess.run(
        [sys.executable, "-c", code],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        check=True,
        capture_output=True,
        text=True,
    ).stdout
    assert simulate("raft-hard", hard, 3).digest == output.strip()


# ------------------------------------------------------------------------------------ ablations


@pytest.mark.parametrize("name", DATABASE)
def test_every_database_safeguard_is_needed(name: str) -> None:
    assert DATABASE[name].find_failing_seed() is not None, (
        f"no seed fails without this safeguard: {name}"
    )


# --------------------------------------------------------------------------------- behavior


def run_without_faults(scenario: Callable[[World], object]) -> None:
    simulate(scenario.__name__, scenario, 1)  # type: ignore[arg-type]


def test_single_node_commits_alone() -> None:
    async def alone(world: World) -> None:
        _, leader = await start_with_leader(world, size=1)
        assert await propose(leader, b"x") == raft_of(leader).applied_index
        assert await raft_of(leader).read_index(deadline_s=1.0) == raft_of(leader).applied_index

    run_without_faults(alone)


def test_lagging_follower_gets_snapshot_then_log() -> None:
    async def lagging(world: World) -> None:
        cluster, leader = await start_with_leader(world)
        late = followers(cluster, leader)[0]
        late.process.crash()
        for number in range(150):
            await propose(leader, b"%d" % number)
        late.process.boot()
        await world.eventually("equal states", cluster._are_equal, within_s=10.0)
        assert raft_of(late).stats.snapshots_installed == 1
        assert raft_of(leader).stats.snapshots_sent == 1
        await propose(leader, b"after")
        await world.eventually("equal states", cluster._are_equal, within_s=1.0)

    run_without_faults(lagging)


EXPIRING = replace(SMALL, snapshot_entries=10_000, expiry_period_s=5.0, expiry_min_bytes=1_000)


@pytest.mark.parametrize("size", [1, 3])
def test_idle_nodes_expire_their_log_with_one_snapshot(size: int) -> None:
    async def idle(world: World) -> None:
        cluster, leader = await start_with_leader(world, size, EXPIRING)
        rafts = [raft_of(member) for member in cluster.members]
        for number in range(20):
            await propose(leader, b"%d" % number + bytes(100))
        await asyncio.sleep(EXPIRING.expiry_period_s)
        assert all(raft.entries > 20 for raft in rafts)
        await asyncio.sleep(5 * EXPIRING.expiry_period_s)
        assert {(raft.entries, raft.stats.snapshots_taken) for raft in rafts} == {(0, 1)}
        # The journal's segments bring some entries back, but the snapshot already covers them.
        leader.process.crash()
        leader.process.boot()
        await asyncio.sleep(3 * EXPIRING.expiry_period_s)
        assert raft_of(leader).entries <= 2
        assert raft_of(leader).stats.snapshots_taken == 0

    run_without_faults(idle)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_large_state_is_not_snapshotted_for_a_few_entries(is_restarted: bool) -> None:
    async def large(world: World) -> None:
        _, leader = await start_with_leader(world, 1, EXPIRING)

        async def count_snapshots_after(entries: int) -> int:
            before = raft_of(leader).stats.snapshots_taken
            for number in range(entries):
                await propose(leader, b"%d/%d" % (entries, number) + bytes(1_000))
            await asyncio.sleep(3 * EXPIRING.expiry_period_s)
            return raft_of(leader).stats.snapshots_taken - before

        assert await count_snapshots_after(20) == 1
        if is_restarted:
            leader.process.crash()
            leader.process.boot()
            await asyncio.sleep(3.0)
        assert await count_snapshots_after(10) == 0
        assert await count_snapshots_after(15) == 1

    run_without_faults(large)


@pytest.mark.parametrize(("periods", "installed"), [(0.8, 0), (3, 1)])
def test_follower_needs_snapshot_only_for_expired_entries(periods: float, installed: int) -> None:
    async def away(world: World) -> None:
        cluster, leader = await start_with_leader(world, settings=EXPIRING)
        late = followers(cluster, leader)[0]
        for number in range(20):
            await propose(leader, b"early %d" % number + bytes(100))
        await asyncio.sleep(1.2 * EXPIRING.expiry_period_s)
        late.process.crash()
        for number in range(40):
            await propose(leader, b"%d" % number + bytes(100))
        await asyncio.sleep(periods * EXPIRING.expiry_period_s)
        assert raft_of(leader).stats.snapshots_taken
        late.process.boot()
        await world.eventually("equal states", cluster._are_equal, within_s=10.0)
        assert raft_of(late).stats.snapshots_installed == installed

    run_without_faults(away)


def test_reelected_leader_resends_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    async def lost_and_back(world: World) -> None:
        cluster, leader = await start_with_leader(world)
        late, other = followers(cluster, leader)
        late.process.crash()
        for number in range(150):
            await propose(leader, b"%d" % number)
        with monkeypatch.context() as patch:
            patch.setattr(Snapshots, "receive_chunk", lambda *_: None)
            late.process.boot()
            await asyncio.sleep(1.0)
            await raft_of(leader).transfer_leadership(other.raft_id, deadline_s=2.0)
            await world.eventually("another leader", lambda: is_leading(other), within_s=1.0)
        await raft_of(other).transfer_leadership(leader.raft_id, deadline_s=2.0)
        await world.eventually("equal states", cluster._are_equal, within_s=10.0)

    run_without_faults(lost_and_back)


def test_node_catches_up_once_there_is_a_leader() -> None:
    async def booting(world: World) -> None:
        cluster, leader = await start_with_leader(world)
        late, other = followers(cluster, leader)
        late.process.crash()
        for number in range(150):
            await propose(leader, b"%d" % number)
        committed = raft_of(leader).applied_index

        def has_caught_up(member: Member) -> bool:
            return member.raft is not None and member.raft.has_caught_up

        def all_caught_up() -> bool:
            return all(map(has_caught_up, cluster.members))

        def check() -> None:
            for member in filter(has_caught_up, cluster.members):
                assert raft_of(member).applied_index >= committed, member.name

        late.process.boot()

        # The lagging node catches up from a snapshot alone.
        await world.eventually("equal states", cluster._are_equal, within_s=10.0)
        assert all_caught_up()
        for member in cluster.members:
            member.process.crash()
        # From now on, all entries are from an earlier term.
        world.always(check)
        other.process.boot()
        await asyncio.sleep(10.0)
        assert not raft_of(other).has_caught_up
        for member in (leader, late):
            member.process.boot()
        await world.eventually("all have caught up again", all_caught_up, within_s=10.0)

    run_without_faults(booting)


def test_clean_stop_transfers_leadership_without_election_timeout() -> None:
    async def handing_over(world: World) -> None:
        cluster, leader = await start_with_leader(world)
        await propose(leader, b"x")
        started_at = world.now()
        stopping = leader.process.env.spawn("stop", raft_of(leader).stop())
        await asyncio.sleep(0.001)
        with pytest.raises(NotLeader):
            await propose(leader, b"y")
        await stopping
        await world.eventually("a new leader", lambda: cluster.leader() is not None, within_s=0.4)
        assert world.now() - started_at < 0.5

    run_without_faults(handing_over)


def test_leader_without_quorum_steps_down_and_fails_requests() -> None:
    async def cut_off(world: World) -> None:
        cluster, leader = await start_with_leader(world)
        for other in followers(cluster, leader):
            world.network.cut(leader.name, other.name)
            world.network.cut(other.name, leader.name)
        started_at = world.now()
        with pytest.raises(ProposalUnknown):
            await propose(leader, b"x", deadline_s=60.0)
        # The fallback timer counts from the last response, and is checked at the next heartbeat.
        assert world.now() - started_at < 1.0 + 0.25
        with pytest.raises(NotLeader):
            await propose(leader, b"y")
        with pytest.raises(NotLeader):
            await raft_of(leader).read_index(deadline_s=1.0)

    run_without_faults(cut_off)


def test_returning_node_does_not_depose_leader() -> None:
    run_without_faults(back_again)


def test_node_cut_off_from_leader_does_not_depose_it() -> None:
    run_without_faults(deaf)


def test_slow_disks_do_not_depose_leader() -> None:
    async def slow_disks(world: World) -> None:
        cluster, leader = await start_with_leader(world)
        term = raft_of(leader).term
        for member in cluster.members:
            member.process.disk.behavior.mean_sync_s = 4.0
        for number in range(5):
            await propose(leader, b"%d" % number, deadline_s=60.0)
        assert raft_of(leader).term == term

    run_without_faults(slow_disks)


def test_slow_proposal_fails_at_its_deadline() -> None:
    async def slow(world: World) -> None:
        cluster, leader = await start_with_leader(world)
        for member in cluster.members:
            member.process.disk.behavior.slowness = 1e6
        started_at = world.now()
        with pytest.raises(ProposalUnknown):
            await propose(leader, b"x", deadline_s=0.2)
        assert world.now() - started_at == pytest.approx(0.2)

    run_without_faults(slow)


def test_only_leader_of_matching_term_may_propose() -> None:
    async def other_terms(world: World) -> None:
        cluster, leader = await start_with_leader(world)
        raft = raft_of(leader)
        before = raft.last_index
        for term in (raft.term - 1, raft.term + 1):
            with pytest.raises(NotLeader):
                await raft.propose(b"x", term=term, deadline_s=1.0)
        with pytest.raises(NotLeader) as caught:
            await propose(followers(cluster, leader)[0], b"x")
        assert caught.value.leader == leader.raft_id
        assert raft.last_index == before

    run_without_faults(other_terms)


def test_proposals_are_bounded_in_number_and_bytes() -> None:
    async def full(world: World) -> None:
        settings = Settings(proposals_limit=3, proposals_limit_bytes=99)
        cluster, leader = await start_with_leader(world, settings=settings)
        raft = raft_of(leader)
        with pytest.raises(Rejected, match=r"1572865 bytes \(limit: 1572864\)"):
            await propose(leader, bytes(1_572_865))
        with pytest.raises(ProposalsFull):
            await propose(leader, bytes(100))
        for member in cluster.members:
            member.process.disk.behavior.slowness = 500.0
        waiting = [asyncio.ensure_future(propose(leader, b"x")) for _ in range(3)]
        await world.eventually(
            "appended", lambda: len(raft._running.leader._proposed) == 3, within_s=0.1
        )
        with pytest.raises(ProposalsFull):
            await propose(leader, b"x")
        assert len(await asyncio.gather(*waiting)) == 3
        await propose(leader, b"x")

    run_without_faults(full)


def test_node_of_another_cluster_is_rejected() -> None:
    async def strangers(world: World) -> None:
        _, leader = await start_with_leader(world)
        raft = raft_of(leader)
        before = raft.term, raft.is_leader
        stranger = RaftCluster(world, 0, SMALL)
        process = world.node("stranger")
        env = process.boot()
        state = ListState("stranger", stranger.ledger)
        node = RaftNode(
            env,
            env.transport,
            3,
            voters_at({leader.raft_id: f"{leader.name}:7000", 3: "stranger:7000"}),
            state,
            cluster="another",
            listen="stranger:7000",
            on_leadership=lambda _: None,
            on_fatal=lambda error: world.problem(str(error)),
        )
        await node.start()
        await asyncio.sleep(5.0)
        assert (raft.term, raft.is_leader) == before
        assert not node._running.links.is_up(leader.raft_id)

    run_without_faults(strangers)


def test_many_large_commands_are_committed() -> None:
    async def big(world: World) -> None:
        cluster, leader = await start_with_leader(world, settings=Settings())
        commands = [bytes([number]) * 1_572_864 for number in range(8)]
        await asyncio.gather(*(propose(leader, command) for command in commands))
        await world.eventually("equal states", cluster._are_equal, within_s=10.0)

    run_without_faults(big)


def test_state_machine_error_stops_node() -> None:
    async def raising(world: World) -> None:
        _, leader = await start_with_leader(world, size=1)
        problems: list[BaseException] = []
        raft = raft_of(leader)
        raft._on_fatal = problems.append
        assert leader.state is not None
        leader.state.index = 10_000
        with pytest.raises(ProposalUnknown, match="has failed"):
            await propose(leader, b"x")
        assert "failed to apply entry" in str(problems[0])
        with pytest.raises(NotLeader):
            await propose(leader, b"y")

    run_without_faults(raising)


def test_failed_sync_stops_node() -> None:
    async def failing(world: World) -> None:
        cluster, leader = await start_with_leader(world, size=1)
        leader.process.disk.behavior.sync_error = 1.0
        with pytest.raises(ProposalUnknown, match=r"disk error in /m1"):
            await propose(leader, b"x")
        leader.process.disk.behavior.sync_error = 0.0
        await world.eventually("a restart", lambda: cluster.leader() is not None, within_s=5.0)

    run_without_faults(failing)


def test_leader_with_nearly_full_disk_rejects_proposals_and_transfers_leadership() -> None:
    async def filling(world: World) -> None:
        cluster, leader = await start_with_leader(world)
        cluster.are_clients_busy = True
        leader.process.disk.behavior.room_bytes = 15_000
        await world.eventually(
            "another leader", lambda: cluster.leader() not in (None, leader), within_s=5.0
        )
        before = len(cluster.ledger.acked)
        await world.eventually(
            "writes", lambda: len(cluster.ledger.acked) > before + 20, within_s=5.0
        )
        assert leader.process.lives == 1
        await world.eventually("the disk fills up", lambda: leader.process.lives > 1, within_s=60.0)
        leader.process.disk.behavior.make_room()
        cluster.are_clients_busy = False
        await world.eventually("equal states", cluster._are_equal, within_s=10.0)

    run_without_faults(filling)


def test_nearly_full_disks_allow_reads_and_reject_writes() -> None:
    async def full(world: World) -> None:
        cluster, leader = await start_with_leader(world)
        await propose(leader, b"x")
        for member in cluster.members:
            member.process.disk.behavior.room_bytes = 15_000
        await asyncio.sleep(3.0)
        await world.eventually("a leader", lambda: cluster.leader() is not None, within_s=1.0)
        current = cluster.leader()
        assert current is not None
        with pytest.raises(DiskNearlyFull, match=r"nearly full: 0 MB free in /m\d; free some"):
            await propose(current, b"y")
        assert await raft_of(current).read_index(deadline_s=1.0) >= 2
        for member in cluster.members:
            member.process.disk.behavior.make_room()
        await asyncio.sleep(1.5)
        await world.eventually("a leader", lambda: cluster.leader() is not None, within_s=1.0)
        current = cluster.leader()
        assert current is not None
        await propose(current, b"z")

    run_without_faults(full)


def test_node_continues_without_space_for_snapshot() -> None:
    async def no_snapshot(world: World) -> None:
        settings = Settings(snapshot_entries=20, disk_reserve_bytes=0)
        _, leader = await start_with_leader(world, size=1, settings=settings)
        raft = raft_of(leader)
        for number in range(15):
            await propose(leader, b"%d" % number + bytes(1_000))
        leader.process.disk.behavior.room_bytes = 12_000
        for number in range(8):
            await propose(leader, b"%d" % number)
        assert raft.stats.snapshots_taken == 0
        leader.process.disk.behavior.make_room()
        for number in range(25):
            await propose(leader, b"%d" % number)
        await world.eventually("a snapshot", lambda: raft.stats.snapshots_taken == 1, within_s=1.0)
        assert leader.process.lives == 1

    run_without_faults(no_snapshot)


def test_corrupt_snapshot_is_retaken_instead_of_sent() -> None:
    async def bad(world: World) -> None:
        cluster, leader = await start_with_leader(world)
        late = followers(cluster, leader)[0]
        late.process.crash()
        for number in range(150):
            await propose(leader, b"%d" % number)
        await asyncio.sleep(1.0)
        leader.process.disk.flip(world.rng("bits"), "raft/snapshot")
        late.process.boot()
        await world.eventually("equal states", cluster._are_equal, within_s=20.0)
        assert leader.process.lives == late.process.lives - 1 == 1

    run_without_faults(bad)


# These seeds corrupt the log, a snapshot, the journal's state, and the keys.
@pytest.mark.parametrize("seed", [0, 1, 6, 25])
def test_disk_corruption_is_harmless_or_detected(seed: int) -> None:
    simulate("raft-bits", bad_bits, seed)
