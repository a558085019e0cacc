"""Raft's receiver rules, as functions that validate a message before it reaches the engine.

PySyncObj is missing several of these rules, and loses acknowledged writes if links are merely reset
during elections. Names and section numbers refer to the Raft paper ("In Search of an Understandable
Consensus Algorithm", figure 2) and, for extensions, to Ongaro's thesis.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from skep.errors import Fatal
from skep.manager.database.raft.core.codec import Append, AppendResponse, VoteRequest
from skep.manager.database.raft.core.log import Log, LogEntry
from skep.manager.database.raft.core.members import NO_MEMBERS, Members


class LogBroken(Fatal):
    """A fatal Raft invariant violation: committed entries would be lost or diverge."""


# -------------------------------------------------------------------------------- AppendEntries


@dataclass(frozen=True, slots=True)
class Accept:
    """The entries may be appended after (prev_index, prev_term).

    Any entries that the engine truncates as a result are conflicting and uncommitted.
    """

    prev_index: int
    prev_term: int
    entries: tuple[LogEntry, ...]
    commit: int


@dataclass(frozen=True, slots=True)
class Present:
    """The log already contains all entries.

    The engine receives only a heartbeat, so that it does not truncate the log.
    """

    matched: int
    commit: int


@dataclass(frozen=True, slots=True)
class Mismatch:
    """The log is missing the preceding entry. The leader should resume from `next_index`."""

    next_index: int


def check_append(log: Log, commit: int, frame: Append) -> Accept | Present | Mismatch:
    """Apply AppendEntries rules 2 to 5 to a frame of the current term.

    Raises:
        LogBroken: The frame conflicts with a committed entry.
    """
    prev_index, prev_term = frame.prev_index, frame.prev_term
    entries = [
        LogEntry(entry.command, prev_index + 1 + offset, entry.term)
        for offset, entry in enumerate(frame.entries)
    ]
    if prev_index < log.first_index:
        # Compacted entries are committed, so they match the leader's. Continue after them.
        compacted = log.first_index - prev_index
        if len(entries) < compacted:
            return Present(commit, 0)
        if entries[compacted - 1].term != log.first_term:
            raise LogBroken(_divergence_message(log, log.first_index, entries[compacted - 1].term))
        prev_index, prev_term, entries = log.first_index, log.first_term, entries[compacted:]
    if prev_index > log.last_index:
        return Mismatch(log.last_index + 1)
    if log.term_at(prev_index) != prev_term:
        if prev_index <= commit:
            raise LogBroken(_divergence_message(log, prev_index, prev_term))
        return Mismatch(_start_of_term(log, commit, prev_index))
    present = known_prefix(log, entries)
    matched = prev_index + len(entries)
    if present == len(entries):
        return Present(matched, min(frame.commit, matched))
    if present:
        prev_index, prev_term = entries[present - 1].index, entries[present - 1].term
    if prev_index < log.last_index and prev_index < commit:
        raise LogBroken(_divergence_message(log, prev_index + 1, entries[present].term))
    return Accept(prev_index, prev_term, tuple(entries[present:]), min(frame.commit, matched))


def known_prefix(log: Log, entries: list[LogEntry]) -> int:
    """Return how many leading entries are already in the log.

    Rule 3: only a conflict causes truncation. A late or duplicate message must not remove later
    entries that this node has acknowledged.
    """
    for offset, entry in enumerate(entries):
        if log.term_at(entry.index) != entry.term:
            return offset
    return len(entries)


def _start_of_term(log: Log, commit: int, index: int) -> int:
    """Return the index to resume from after a conflict at `index`, skipping back a whole term."""
    term = log.term_at(index)
    while index > commit + 1 and log.term_at(index - 1) == term:
        index -= 1
    return max(index, commit + 1)


def _divergence_message(log: Log, index: int, term: int) -> str:
    return (
        f"the logs have diverged: entry {index} is committed here with term {log.term_at(index)}, "
        f"but the leader sent term {term}; remove this manager and join it again"
    )


@dataclass(slots=True)
class Backtrack:
    """Keeps the `next_index` hint from increasing until the follower's log matches the leader's.

    With several appends in flight, a conflict response and a later "log too short" response reach
    the leader together, and the last one wins. The leader would then alternate between the two
    hints forever.
    """

    _term: int = 0
    _hint: int = 0

    def mismatch(self, term: int, next_index: int) -> int:
        """Record a mismatch, and return the hint to send."""
        if self._hint and self._term == term:
            next_index = min(next_index, self._hint)
        self._term, self._hint = term, next_index
        return next_index

    def match(self) -> None:
        """Clear the hint because the logs match."""
        self._hint = 0


def check_append_response(last_index: int, response: AppendResponse) -> AppendResponse:
    """Validate a response from the leader's current term, and return the part that can be trusted.

    A response that refers to entries that the leader does not have is treated as a keepalive.
    """
    if response.matched and response.next_index <= last_index + 1:
        return response
    if response.reset and not response.matched:
        next_index = min(max(response.next_index, 1), last_index + 1)
        return AppendResponse(response.term, next_index, matched=False, reset=True)
    return AppendResponse(response.term, 0, matched=False, reset=False)


# ---------------------------------------------------------------------------------------- votes


def is_majority(agreeing: int, other_voters: int) -> bool:
    """Return whether this node plus `agreeing` of the other voters form a majority."""
    return (agreeing + 1) * 2 > other_voters + 1


def is_up_to_date(log: Log, request: VoteRequest) -> bool:
    """Return whether a candidate's log is at least as up to date as this one (section 5.4.1)."""
    return (request.last_term, request.last_index) >= (log.last_term, log.last_index)


def may_grant_pre_vote(
    log: Log,
    current: int,
    request: VoteRequest,
    *,
    leader_seen_s_ago: float,
    election_min_s: float,
) -> bool:
    """Return whether to grant a pre-vote (thesis, section 9.6).

    A pre-vote is denied if this node has recently heard from a leader.
    """
    return (
        request.term > current
        and is_up_to_date(log, request)
        and leader_seen_s_ago >= election_min_s
    )


@dataclass(slots=True)
class Ballot:
    """The votes of one election or PreVote round."""

    term: int = 0
    _electorate: Members = NO_MEMBERS
    _voters: set[int] = field(default_factory=set)

    def open(self, term: int, members: Members) -> None:
        """Start an election among the given members."""
        self.term = term
        self._electorate = members
        self._voters = set()

    def count(self, voter: int, term: int, members: Members) -> bool:
        """Count a vote in the open election. Return False if it is a duplicate or from a non-voter.

        `members` is the current membership. If a snapshot has changed it since the election
        started, the election is void, because votes from old and new members together are not a
        majority of either.
        """
        if term != self.term or voter in self._voters:
            return False
        if members != self._electorate or voter not in members.voters():
            return False
        self._voters.add(voter)
        return True

    def is_won(self, other_voters: int) -> bool:
        """Return whether the counted votes and this node's own vote form a majority."""
        return is_majority(len(self._voters), other_voters)


# --------------------------------------------------------------------------------------- commit


def durable_commit_index(log: Log, *, proposed: int, current: int, durable: int, term: int) -> int:
    """Return the leader's commit index, counting its own entries only once they are durable.

    The engine counts entries as soon as they are appended, so its proposal is capped at the last
    durable entry. If that entry is from an older term, the commit index does not advance, because
    only entries from the leader's own term are committed by counting replicas (section 5.4.2).
    """
    if proposed <= durable:
        return proposed
    if durable > current and log.term_at(durable) == term:
        return durable
    return current


# ------------------------------------------------------------------------------------ snapshots


def is_covered(log: Log, commit: int, index: int, term: int) -> bool:
    """Return whether the log already covers the snapshot (index, term).

    Such a snapshot must be ignored (section 7).
    """
    return index <= commit or log.term_at(index) == term
