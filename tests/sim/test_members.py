"""Raft membership changes, in scripted scenarios and under random faults."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from skep.errors import Rejected
from skep.manager.database.raft.core.model import NotLeader, ProposalUnknown
from tests.sim.database.member_scenarios import (
    QuietCluster,
    a_voter_without_its_disk,
    one_goes_on_alone,
    raft_of,
    recover_lagging_survivor,
    two_new_members,
)
from tests.sim.database.members import storm
from tests.sim.environment.world import World, simulate
from tests.support.members import member


# The first seeds that run quickly.
@pytest.mark.parametrize("seed", [0, 3, 4, 6, 8])
def test_no_writes_lost_during_membership_changes(seed: int) -> None:
    simulate("members", storm, seed)


def test_partitioned_leader_adding_two_members_is_safe() -> None:
    for seed in range(5):
        simulate("joining", two_new_members, seed)


def test_voter_with_wiped_disk_is_rejected() -> None:
    for seed in range(5):
        simulate("lost-disk", a_voter_without_its_disk, seed)


def test_force_new_cluster_on_lagging_survivor() -> None:
    for seed in range(5):
        simulate("lagged", recover_lagging_survivor, seed)


def test_force_new_cluster_rejects_old_members() -> None:
    for seed in range(5):
        simulate("alone", one_goes_on_alone, seed)


# --------------------------------------------------------------------------------- behavior


def run_without_faults(
    body: Callable[[QuietCluster], Coroutine[Any, Any, None]], founders: int = 3
) -> None:
    async def scenario(world: World) -> None:
        calm = QuietCluster(world, founders)
        await calm.begin()
        await body(calm)

    for seed in (1, 2, 3):
        simulate(body.__name__, scenario, seed)


def test_new_member_catches_up_before_voting() -> None:
    async def joining(calm: QuietCluster) -> None:
        for _ in range(200):
            await calm.write()
        seat = calm.machines.seats[3]
        new = await calm.join(seat)
        assert not calm.votes(new.raft_id)
        await calm.until("the new member is a voter", lambda: calm.votes(new.raft_id))
        last = await calm.write()
        await calm.until(
            "the new member has caught up", lambda: raft_of(seat).applied_index >= last
        )
        assert seat.state is not None
        assert len(seat.state.entries) == 201
        assert raft_of(seat).members == calm.leader.members
        assert raft_of(seat).stats.snapshots_installed == 1
        # Retrying must be safe, because the response may have been lost.
        before = calm.leader.last_index
        await calm.leader.add_member(new, deadline_s=3.0)
        assert calm.leader.last_index == before

    run_without_faults(joining)


def test_learner_that_never_starts_blocks_nothing() -> None:
    async def absent(calm: QuietCluster) -> None:
        for seat in calm.machines.seats[3:6]:
            new = calm.machines.begin_joining(seat)
            await calm.leader.add_member(new, deadline_s=3.0)
        calm.followers()[0].process.crash()
        await calm.write()
        assert len(calm.leader.members.voters()) == 3
        assert len(calm.leader.members.learners()) == 3

    run_without_faults(absent)


def test_cluster_grows_from_one_manager_to_three() -> None:
    async def growing(calm: QuietCluster) -> None:
        for seat in calm.machines.seats[1:3]:
            await calm.join(seat)
        await calm.until("votes", lambda: len(calm.leader.members.voters()) == 3)
        calm.leading_seat().process.crash()
        await calm.until("another leader", lambda: calm.machines.leader() is not None)
        await calm.write()

    run_without_faults(growing, founders=1)


def test_removed_manager_is_rejected_without_disruption() -> None:
    async def removed(calm: QuietCluster) -> None:
        seat = calm.followers()[0]
        await calm.remove(seat)
        await calm.until("the manager is rejected", lambda: bool(seat.end), within_s=0.5)
        assert "was removed from this cluster" in seat.end
        before = calm.leader.term, calm.leader.me
        for _ in range(3):
            seat.end = ""
            seat.process.boot()
            await calm.until("rejected again", lambda: bool(seat.end), within_s=3.0)
        await calm.write()
        assert (calm.leader.term, calm.leader.me) == before
        assert {raft_of(other).term for other in calm.followers() if other is not seat} == {
            calm.leader.term
        }
        with pytest.raises(Rejected, match="was removed from this cluster"):
            await calm.leader.add_member(member(seat.raft_id), deadline_s=1.0)

    run_without_faults(removed)


def test_manager_removed_while_partitioned_is_rejected_on_return() -> None:
    async def away(calm: QuietCluster) -> None:
        seat = calm.followers()[0]
        calm.cut(seat)
        await calm.until(
            "the loss is detected",
            lambda: not calm.leader.progress()[seat.raft_id].is_reachable,
            within_s=5.0,
        )
        await calm.remove(seat)
        await calm.world.eventually(
            "time has passed", lambda: calm.world.now() > 1_015.0, within_s=60.0
        )
        before = calm.leader.term
        assert not seat.end
        calm.world.network.heal_all()
        await calm.until("the manager is rejected", lambda: bool(seat.end))
        await calm.write()
        assert calm.leader.term == before

    run_without_faults(away)


def test_leader_transfers_leadership_before_removal() -> None:
    async def leaving(calm: QuietCluster) -> None:
        seat, before = calm.leading_seat(), calm.world.now()
        with pytest.raises(NotLeader, match="try again") as caught:
            await calm.remove(seat)
        assert caught.value.leader not in (None, seat.raft_id)
        await calm.until("another leader", lambda: calm.machines.leader() is not None, within_s=0.4)
        assert calm.world.now() - before < 0.5
        await calm.remove(seat)
        await calm.until("the manager is rejected", lambda: bool(seat.end))

    run_without_faults(leaving)


def test_removal_that_would_lose_quorum_is_rejected() -> None:
    async def refused(calm: QuietCluster) -> None:
        down, other = calm.followers()
        down.process.crash()
        await calm.until(
            "the loss is detected",
            lambda: not calm.leader.progress()[down.raft_id].is_reachable,
            within_s=5.0,
        )
        with pytest.raises(Rejected, match=f"unreachable: {down.name}"):
            await calm.remove(other)
        with pytest.raises(Rejected, match=f"unreachable: {down.name}"):
            await calm.remove(calm.leading_seat())
        await calm.remove(down)
        await calm.remove(other)
        with pytest.raises(Rejected, match="the only voting manager"):
            await calm.remove(calm.leading_seat())
        await calm.write()

    run_without_faults(refused)


def test_manager_with_wiped_disk_is_detected_and_replaced() -> None:
    async def replaced(calm: QuietCluster) -> None:
        seat, before = calm.followers()[0], calm.leader.term
        await calm.write()
        calm.machines.empty_disk(seat)
        seat.process.boot()
        await calm.until("the manager is rejected", lambda: bool(seat.end))
        assert "its disk was replaced or wiped" in seat.end
        assert calm.leader.term == before
        with pytest.raises(Rejected, match="is already a manager of this cluster"):
            await calm.join(seat)
        old = next(m for m in calm.leader.members.members if m.name == seat.name)
        await calm.leader.remove_member(old.raft_id, deadline_s=3.0)
        new = await calm.join(seat)
        await calm.until("the new member is a voter", lambda: calm.votes(new.raft_id))
        assert len(calm.leader.members.members) == 3

    run_without_faults(replaced)


def test_uncommitted_membership_change_is_rolled_back() -> None:
    async def rolled_back(calm: QuietCluster) -> None:
        seat = calm.leading_seat()
        raft = raft_of(seat)
        calm.cut(seat)
        joining_manager = calm.machines.begin_joining(calm.machines.seats[3])
        with pytest.raises(ProposalUnknown):
            await raft.add_member(joining_manager, deadline_s=5.0)
        assert raft.members.get(joining_manager.raft_id) is not None
        await calm.until("another leader", lambda: calm.machines.leader() not in (None, raft))
        await calm.write()
        calm.world.network.heal_all()
        await calm.until("the memberships match", lambda: raft.members == calm.leader.members)
        assert raft.members.get(joining_manager.raft_id) is None

    run_without_faults(rolled_back)


def test_leadership_is_transferred_to_the_named_manager() -> None:
    async def transferring(calm: QuietCluster) -> None:
        for seat in calm.followers():
            await calm.leader.transfer_leadership(seat.raft_id, deadline_s=1.0)
            await calm.until("another leader", lambda: calm.machines.leader() is not None)
            assert calm.leader.me == seat.raft_id
            await calm.write()
        with pytest.raises(Rejected):
            await calm.leader.transfer_leadership(1, deadline_s=1.0)

    run_without_faults(transferring)


def test_single_manager_cannot_transfer_leadership() -> None:
    async def alone(calm: QuietCluster) -> None:
        with pytest.raises(Rejected):
            await calm.leader.transfer_leadership(None, deadline_s=1.0)
        await calm.write()

    run_without_faults(alone, founders=1)
