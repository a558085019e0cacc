"""Membership changes, and the rules that keep consecutive majorities overlapping."""

from __future__ import annotations

from itertools import pairwise

import pytest

from skep.errors import Rejected
from skep.manager.database.raft.core import members as rules
from skep.manager.database.raft.core.members import REMOVED_LIMIT, Members
from tests.support.members import member, members


def test_members_round_trip() -> None:
    membership = members(1, 5, learners=[3], removed=(2, 4))
    assert rules.decode(rules.encode(membership)) == membership
    assert [entry.raft_id for entry in membership.members] == [1, 3, 5]
    assert (membership.voters(), membership.learners(), membership.other_voters(1)) == (
        (1, 5),
        (3,),
        (5,),
    )


def test_a_new_member_is_added_as_a_learner() -> None:
    grown = rules.with_learner(members(1, 3), member(2))
    assert grown == members(1, 3, learners=[2])
    assert rules.with_changes(grown, 2, is_voter=True) == members(1, 2, 3)


def test_adding_a_member_again_changes_nothing() -> None:
    membership = members(1, 2)
    assert rules.with_learner(membership, member(2)) is membership


@pytest.mark.parametrize(
    ("new", "reason"),
    [
        (member(9), "m9 was removed from this cluster"),
        (member(3, "m1:7000"), r"m1 \(m1:7000\) is already a manager of this cluster"),
    ],
)
def test_invalid_join_is_rejected(new: rules.Member, reason: str) -> None:
    with pytest.raises(Rejected, match=reason):
        rules.with_learner(members(1, 2, removed=(9,)), new)


def test_removed_members_are_remembered() -> None:
    rest = members(1, *range(100, 100 + REMOVED_LIMIT + 1))
    for raft_id in range(100, 100 + REMOVED_LIMIT + 1):
        rest = rules.without(rest, raft_id)
    assert rest.voters() == (1,)
    assert rest.removed == tuple(range(101, 101 + REMOVED_LIMIT))
    assert rules.without(rest, 101) is rest


def test_invalid_removal_is_rejected() -> None:
    with pytest.raises(Rejected, match="manager with Raft ID 7 not found"):
        rules.without(members(1, 2), 7)
    with pytest.raises(Rejected, match="the only voting manager"):
        rules.without(members(1, learners=[2]), 1)


def test_every_change_is_one_step() -> None:
    first = members(1, 2)
    second = rules.with_learner(first, member(3))
    third = rules.with_changes(rules.with_changes(second, 1, journal="a"), 3, is_voter=True)
    fourth = rules.without(third, 1)
    steps = [first, second, third, fourth]
    assert all(rules.is_one_step(before, after) for before, after in pairwise(steps))
    assert not rules.is_one_step(first, fourth)
    assert not rules.is_one_step(members(1, 2, 3), members(1))


def test_a_change_waits_until_the_previous_one_is_committed() -> None:
    assert rules.may_change(changed_at=7, commit=7)
    assert not rules.may_change(changed_at=8, commit=7)


@pytest.mark.parametrize(
    ("voters", "leaving", "reachable", "missing"),
    [
        (3, 3, {1, 2}, []),
        (3, 2, {1, 2}, ["m3"]),
        (3, 2, {1, 3}, []),
        (5, 5, {1, 2, 3}, []),
        (5, 5, {1, 2}, ["m3", "m4"]),
        (2, 2, {1}, []),
    ],
)
def test_remaining_members_must_be_able_to_commit(
    voters: int, leaving: int, reachable: set[int], missing: list[str]
) -> None:
    membership = members(*range(1, voters + 1), learners=[9])
    assert rules.unreachable_majority(membership, leaving, frozenset(reachable)) == missing


def test_removed_or_wiped_manager_is_permanently_rejected() -> None:
    three = Members((member(1), member(2, journal="old"), member(3, is_voter=False)))
    assert "was removed" in rules.rejection_reason(three, (9,), 9, "any")
    assert "disk was replaced or wiped" in rules.rejection_reason(three, (), 2, "new")
    for raft_id, journal in ((1, "new"), (2, "old"), (2, ""), (3, "new"), (4, "new")):
        assert not rules.rejection_reason(three, (9,), raft_id, journal)
