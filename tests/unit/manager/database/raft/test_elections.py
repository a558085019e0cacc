"""Pre-votes, and the conditions under which a node becomes a candidate."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest

from skep.manager.database.raft.consensus.elections import Elections
from skep.manager.database.raft.core import codec
from skep.manager.database.raft.core.log import Base, Log
from skep.manager.database.raft.core.members import Members
from skep.manager.database.raft.core.model import Settings, Stats
from tests.support.members import members

ME = 2
TERM = 5


class Harness:
    """One node's `Elections` with a mock engine and a record of sent frames."""

    def __init__(
        self, membership: Members, *, is_due: bool = True, is_target: bool = False
    ) -> None:
        self.engine: Any = mock.Mock(
            term=TERM, is_leader=False, election_is_due=is_due, is_transfer_target=is_target
        )
        self.journal: Any = mock.Mock(log=Log(Base(9, 4, membership)))
        self.sent: list[tuple[int, codec.AnyFrame]] = []
        context: Any = mock.Mock(me=ME, settings=Settings(), stats=Stats())
        context.env.now.return_value = 100.0
        self.elections = Elections(
            context, self.engine, self.journal, lambda peer, frame: self.sent.append((peer, frame))
        )


def test_voter_requests_pre_votes_before_campaigning() -> None:
    harness = Harness(members(1, ME, 3, learners=[4]))
    assert not harness.elections.may_campaign()
    pre_vote = codec.VoteRequest(TERM + 1, 9, 4, pre=True)
    assert harness.sent == [(1, pre_vote), (3, pre_vote)]
    harness.elections.receive_vote(4, codec.VoteResponse(TERM + 1, pre=True))
    assert not harness.engine.campaign.called
    harness.elections.receive_vote(3, codec.VoteResponse(TERM + 1, pre=True))
    assert harness.engine.campaign.called
    assert harness.elections.may_campaign()


def test_transfer_target_skips_pre_vote() -> None:
    harness = Harness(members(1, ME, 3), is_target=True)
    assert harness.elections.may_campaign()
    assert not harness.sent


def test_no_campaign_before_election_timeout() -> None:
    harness = Harness(members(1, ME, 3), is_due=False)
    assert not harness.elections.may_campaign()
    assert not harness.engine.postpone_election.called


@pytest.mark.parametrize("membership", [members(1, 3, learners=[ME]), members(1, 3)])
def test_a_learner_is_never_a_candidate(membership: Members) -> None:
    harness = Harness(membership, is_target=True)
    assert not harness.elections.may_campaign()
    assert harness.engine.postpone_election.called
    assert not harness.sent


def test_sole_voter_campaigns_immediately() -> None:
    assert Harness(members(ME, learners=[3])).elections.may_campaign()


def test_only_votes_of_voters_are_counted() -> None:
    harness = Harness(members(1, ME, 3, learners=[4]))
    harness.elections.on_candidate(TERM)
    for peer in (4, 9):
        harness.elections.receive_vote(peer, codec.VoteResponse(TERM, pre=False))
    assert not harness.engine.receive_vote.called
    harness.elections.receive_vote(1, codec.VoteResponse(TERM, pre=False))
    harness.engine.receive_vote.assert_called_once_with(1, TERM)
