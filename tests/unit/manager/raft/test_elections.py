"""When a node becomes a candidate, and which nodes it asks first."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest

from skep.manager.raft.consensus.elections import Elections
from skep.manager.raft.core import codec
from skep.manager.raft.core.log import Base, Log
from skep.manager.raft.core.members import Members
from skep.manager.raft.core.model import Settings, Stats
from tests.support.members import members

ME = 2
TERM = 5


class Booth:
    """One node's elections, with an engine that the test controls, and the sent frames."""

    def __init__(self, present: Members, *, is_due: bool = True, is_target: bool = False) -> None:
        self.engine: Any = mock.Mock(
            term=TERM, is_leader=False, election_is_due=is_due, is_transfer_target=is_target
        )
        self.journal: Any = mock.Mock(log=Log(Base(9, 4, present)))
        self.sent: list[tuple[int, codec.AnyFrame]] = []
        context: Any = mock.Mock(me=ME, settings=Settings(), stats=Stats())
        context.env.now.return_value = 100.0
        self.elections = Elections(
            context, self.engine, self.journal, lambda peer, frame: self.sent.append((peer, frame))
        )


def test_a_voter_asks_the_other_voters_first() -> None:
    booth = Booth(members(1, ME, 3, learners=[4]))
    assert not booth.elections.may_campaign()
    question = codec.VoteRequest(TERM + 1, 9, 4, pre=True)
    assert booth.sent == [(1, question), (3, question)]
    booth.elections.receive_vote(4, codec.VoteResponse(TERM + 1, pre=True))
    assert not booth.engine.campaign.called
    booth.elections.receive_vote(3, codec.VoteResponse(TERM + 1, pre=True))
    assert booth.engine.campaign.called
    assert booth.elections.may_campaign()


def test_the_target_of_a_transfer_needs_no_promises() -> None:
    booth = Booth(members(1, ME, 3), is_target=True)
    assert booth.elections.may_campaign()
    assert not booth.sent


def test_no_candidate_before_the_timeout() -> None:
    booth = Booth(members(1, ME, 3), is_due=False)
    assert not booth.elections.may_campaign()
    assert not booth.engine.postpone_election.called


@pytest.mark.parametrize("present", [members(1, 3, learners=[ME]), members(1, 3)])
def test_a_learner_is_never_a_candidate(present: Members) -> None:
    booth = Booth(present, is_target=True)
    assert not booth.elections.may_campaign()
    assert booth.engine.postpone_election.called
    assert not booth.sent


def test_the_only_voter_is_elected_alone() -> None:
    assert Booth(members(ME, learners=[3])).elections.may_campaign()


def test_only_votes_of_voters_are_counted() -> None:
    booth = Booth(members(1, ME, 3, learners=[4]))
    booth.elections.on_candidate(TERM)
    for peer in (4, 9):
        booth.elections.receive_vote(peer, codec.VoteResponse(TERM, pre=False))
    assert not booth.engine.receive_vote.called
    booth.elections.receive_vote(1, codec.VoteResponse(TERM, pre=False))
    booth.engine.receive_vote.assert_called_once_with(1, TERM)
