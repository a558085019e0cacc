"""PreVote (Ongaro's thesis, section 9.6) and vote counting.

Before becoming a candidate, a node asks its peers whether they would vote for it. This prevents a
node that returns from a partition from raising the term and deposing a healthy leader. Only voters
become candidates and only their votes count, but every member responds, because a new voter may not
know yet that it has been promoted.
"""

from __future__ import annotations

from skep.manager.database.raft.adapters.engine import Engine
from skep.manager.database.raft.context import Context
from skep.manager.database.raft.core import codec, guard
from skep.manager.database.raft.core.model import Election
from skep.manager.database.raft.storage.journal import Journal


class Elections:
    """The election state of one node."""

    def __init__(
        self, context: Context, engine: Engine, journal: Journal, send: codec.Send
    ) -> None:
        self._env = context.env
        self._me = context.me
        self._settings = context.settings
        self._stats = context.stats
        self._engine = engine
        self._journal = journal
        self._send = send
        self._votes = guard.Ballot()
        self._pre_votes = guard.Ballot()
        self._has_won_pre_vote = False
        self._leader_seen_at = float("-inf")
        self._led_at = float("-inf")
        self._election_reason = ""

    def may_campaign(self) -> bool:
        """Return whether the engine may become a candidate, starting a pre-vote if needed."""
        engine = self._engine
        if engine.is_leader:
            self._led_at = self._env.now()
        if not engine.election_is_due:
            return False
        self._election_reason = self._reason()
        members = self._journal.log.members
        is_voter, others = self._me in members.voters(), members.other_voters(self._me)
        if is_voter and (self._has_won_pre_vote or engine.is_transfer_target or not others):
            return True
        engine.postpone_election()
        if is_voter:
            self._pre_votes.open(engine.term + 1, members)
            log = self._journal.log
            request = codec.VoteRequest(engine.term + 1, log.last_index, log.last_term, pre=True)
            for peer in others:
                self._send(peer, request)
        return False

    def after_tick(self) -> None:
        """Discard the pre-vote result, which is valid for only one election."""
        self._has_won_pre_vote = False

    def on_candidate(self, term: int) -> None:
        """Record that this node has become a candidate in `term`."""
        self._stats.elections += 1
        self._stats.last_election = Election(term, self._env.wall(), self._election_reason)
        self._votes.open(term, self._journal.log.members)

    def _reason(self) -> str:
        """Return the reason for the upcoming election, for `Stats`."""
        if self._engine.is_transfer_target:
            return "the previous leader transferred leadership"
        if self._led_at > self._leader_seen_at:
            return "it had lost contact with the majority"
        silence_s = self._env.now() - self._leader_seen_at
        if silence_s == float("inf"):
            return "it had no contact with a leader since it started"
        return f"it had no contact with a leader for {silence_s:.1f} s"

    def leader_seen(self) -> None:
        """Record that a message was received from the current leader."""
        self._leader_seen_at = self._env.now()
        self._pre_votes.open(0, self._journal.log.members)

    def receive_request(self, peer: int, request: codec.VoteRequest) -> None:
        """Respond to a vote or pre-vote request."""
        engine = self._engine
        if request.pre:
            seen_at = self._env.now() if engine.is_leader else self._leader_seen_at
            if guard.may_grant_pre_vote(
                self._journal.log,
                engine.term,
                request,
                leader_seen_s_ago=self._env.now() - seen_at,
                election_min_s=self._settings.election_min_s,
            ):
                self._send(peer, codec.VoteResponse(request.term, pre=True))
                return
        if request.term < engine.term or (request.pre and request.term == engine.term):
            self._send(peer, codec.HigherTerm(engine.term))
        elif not request.pre:
            if request.term == engine.term and self._journal.voted_for == peer:
                # The response may have been lost. Repeating it does not cast a second vote.
                self._send(peer, codec.VoteResponse(request.term, pre=False))
            else:
                last = (request.last_index, request.last_term)
                self._engine.receive_vote_request(peer, request.term, last)

    def receive_vote(self, peer: int, response: codec.VoteResponse) -> None:
        """Count a vote or pre-vote."""
        engine, members = self._engine, self._journal.log.members
        if response.pre:
            is_open = response.term == engine.term + 1 and not engine.is_leader
            if not is_open or not self._pre_votes.count(peer, response.term, members):
                return
            if self._pre_votes.is_won(len(members.other_voters(self._me))):
                self._has_won_pre_vote = True
                engine.campaign()
        elif response.term > engine.term:
            engine.receive_term(peer, response.term)
        elif self._votes.count(peer, response.term, members) and response.term == engine.term:
            engine.receive_vote(peer, response.term)
