"""Raft's receiver rules, tested individually."""

from __future__ import annotations

import pytest

from skep.manager.database.raft.core import guard
from skep.manager.database.raft.core.codec import Append, AppendResponse, Entry, VoteRequest
from skep.manager.database.raft.core.guard import Accept, Mismatch, Present
from skep.manager.database.raft.core.log import Log, LogEntry
from tests.support.members import members
from tests.unit.manager.database.raft.journals import log_of


def append(prev: tuple[int, int], *terms: int, commit: int = 0, term: int = 9) -> Append:
    entries = tuple(
        Entry(entry_term, b"%d:%d" % (prev[0] + 1 + offset, entry_term))
        for offset, entry_term in enumerate(terms)
    )
    return Append(term, commit, prev[0], prev[1], entries)


def entry(index: int, term: int) -> LogEntry:
    return LogEntry(b"%d:%d" % (index, term), index, term)


# --------------------------------------------------------------------------------------- append


def test_new_entries_are_accepted() -> None:
    assert guard.check_append(log_of(1), 1, append((2, 1), 1, 2, commit=3)) == Accept(
        2, 1, (entry(3, 1), entry(4, 2)), 3
    )


def test_an_old_message_truncates_nothing() -> None:
    """The response covers only the message's entries, and later entries are retained."""
    assert guard.check_append(log_of(1, 1, 1), 1, append((1, 0), 1, commit=4)) == Present(2, 2)


def test_a_heartbeat_behind_the_last_entry_truncates_nothing() -> None:
    assert guard.check_append(log_of(1, 1, 1), 1, append((2, 1), commit=4)) == Present(2, 2)


def test_only_missing_entries_are_accepted() -> None:
    verdict = guard.check_append(log_of(1, 1), 1, append((1, 0), 1, 1, 1, commit=9))
    assert verdict == Accept(3, 1, (entry(4, 1),), 4)


def test_conflict_truncates_from_first_conflicting_entry() -> None:
    verdict = guard.check_append(log_of(1, 2, 2), 2, append((1, 0), 1, 3))
    assert verdict == Accept(2, 1, (entry(3, 3),), 0)


def test_commit_index_never_exceeds_last_matched_entry() -> None:
    verdict = guard.check_append(log_of(1, 1, 1, 1), 1, append((2, 1), 1, commit=5))
    assert verdict == Present(3, 3)


def test_append_beyond_end_of_log_gets_next_index_as_hint() -> None:
    assert guard.check_append(log_of(1, 1), 1, append((9, 1), 1)) == Mismatch(4)


def test_mismatch_backtracks_by_a_whole_term() -> None:
    assert guard.check_append(log_of(1, 2, 2, 2), 1, append((5, 3), 3)) == Mismatch(3)


def test_mismatch_never_backtracks_past_commit_index() -> None:
    assert guard.check_append(log_of(1, 2, 2, 2), 3, append((5, 3), 3)) == Mismatch(4)


@pytest.mark.parametrize("message", [append((1, 0), 2), append((3, 2), 2), append((2, 1), 2)])
def test_conflict_with_committed_entry_is_fatal(message: Append) -> None:
    with pytest.raises(guard.LogBroken, match="committed here"):
        guard.check_append(log_of(1, 1, 1), 4, message)


def compacted(log: Log, index: int) -> Log:
    log.drop_before(index)
    return log


def test_compacted_entries_count_as_present() -> None:
    log = compacted(log_of(1, 1, 1, 2), 4)
    assert guard.check_append(log, 5, append((1, 0), 1)) == Present(5, 0)
    assert guard.check_append(log, 5, append((1, 0), 1, 1, 1)) == Present(4, 0)
    assert guard.check_append(log, 5, append((1, 0), 1, 1, 1, 2, 2, commit=6)) == Accept(
        5, 2, (entry(6, 2),), 6
    )


def test_conflict_with_compacted_entry_is_fatal() -> None:
    with pytest.raises(guard.LogBroken):
        guard.check_append(compacted(log_of(1, 1, 1, 2), 4), 5, append((1, 0), 1, 1, 2))


def test_later_response_does_not_raise_conflict_hint() -> None:
    backtrack = guard.Backtrack()
    assert backtrack.mismatch(3, 5) == 5
    assert backtrack.mismatch(3, 12) == 5
    assert backtrack.mismatch(3, 4) == 4
    assert backtrack.mismatch(4, 12) == 12
    backtrack.match()
    assert backtrack.mismatch(4, 20) == 20


# ------------------------------------------------------------------------------------- responses

KEEPALIVE = 0, False, False


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (AppendResponse(1, 5, matched=True, reset=False), (5, True, False)),
        (AppendResponse(1, 6, matched=True, reset=True), (6, True, True)),
        (AppendResponse(1, 7, matched=True, reset=False), KEEPALIVE),
        (AppendResponse(1, 3, matched=False, reset=True), (3, False, True)),
        (AppendResponse(1, 99, matched=False, reset=True), (6, False, True)),
        (AppendResponse(1, 0, matched=False, reset=True), (1, False, True)),
        (AppendResponse(1, 3, matched=False, reset=False), KEEPALIVE),
    ],
)
def test_leader_validates_append_response_against_last_index(
    response: AppendResponse, expected: tuple[int, bool, bool]
) -> None:
    checked = guard.check_append_response(5, response)
    assert (checked.next_index, checked.matched, checked.reset) == expected


# ----------------------------------------------------------------------------------------- votes


@pytest.mark.parametrize(
    ("last", "is_enough"), [((3, 2), True), ((4, 2), True), ((2, 3), True), ((2, 2), False),
                            ((9, 1), False)],
)  # fmt: skip
def test_a_candidates_log_must_be_up_to_date(last: tuple[int, int], is_enough: bool) -> None:
    request = VoteRequest(5, last[0], last[1], pre=True)
    assert guard.is_up_to_date(log_of(1, 2), request) is is_enough


@pytest.mark.parametrize(
    ("term", "seen_s_ago", "expected"),
    [(6, 0.5, True), (6, 0.49, False), (5, 9.0, False), (4, 9.0, False)],
)
def test_pre_vote_is_granted_only_without_recent_leader_contact(
    term: int, seen_s_ago: float, expected: bool
) -> None:
    granted = guard.may_grant_pre_vote(
        log_of(1),
        5,
        VoteRequest(term, 2, 1, pre=True),
        leader_seen_s_ago=seen_s_ago,
        election_min_s=0.5,
    )
    assert granted is expected


def test_a_voter_counts_once_and_only_for_the_open_election() -> None:
    ballot, five = guard.Ballot(), members(1, 2, 3, 4, 5)
    ballot.open(3, five)
    assert ballot.count(1, 3, five)
    assert not ballot.count(1, 3, five)
    assert not ballot.count(2, 2, five)
    assert not ballot.is_won(other_voters=4)
    assert ballot.count(2, 3, five)
    assert ballot.is_won(other_voters=4)
    ballot.open(4, five)
    assert ballot.count(1, 4, five)


def test_only_votes_from_voters_count() -> None:
    ballot, three = guard.Ballot(), members(1, 2, 3, learners=[4])
    ballot.open(3, three)
    assert not ballot.count(4, 3, three)
    assert not ballot.count(5, 3, three)
    assert ballot.count(1, 3, three)


def test_votes_are_void_after_membership_change() -> None:
    ballot = guard.Ballot()
    ballot.open(3, members(1, 2, 3))
    assert not ballot.count(1, 3, members(1, 2))


@pytest.mark.parametrize(("peers", "needed"), [(1, 1), (2, 1), (3, 2), (4, 2), (5, 3)])
def test_election_needs_a_majority_of_voters(peers: int, needed: int) -> None:
    ballot, voters = guard.Ballot(), members(*range(peers + 1))
    ballot.open(1, voters)
    for voter in range(needed):
        assert not ballot.is_won(peers)
        ballot.count(voter, 1, voters)
    assert ballot.is_won(peers)


# ---------------------------------------------------------------------------------------- commit


def committed(proposed: int, durable: int, *, current: int = 2, term: int = 2) -> int:
    """Return the commit index of a leader where entries 2 to 6 have terms 1, 1, 2, 2, 2."""
    log = log_of(1, 1, 2, 2, 2)
    return guard.durable_commit_index(
        log, proposed=proposed, current=current, durable=durable, term=term
    )


def test_the_leader_does_not_count_what_it_has_not_synced() -> None:
    assert committed(6, durable=6) == 6
    assert committed(6, durable=5) == 5
    assert committed(5, durable=6) == 5


def test_an_entry_of_an_older_term_is_not_committed_by_counting() -> None:
    """Figure 8 of the Raft paper: entry 3 is durable here, but could still be replaced."""
    assert committed(6, durable=3) == 2


def test_commit_index_never_decreases() -> None:
    assert committed(6, durable=2, current=5) == 5


# ------------------------------------------------------------------------------------- snapshots


@pytest.mark.parametrize(
    ("index", "term", "is_covered"),
    [(2, 1, True), (3, 1, True), (4, 2, True), (4, 3, False), (7, 2, False)],
)
def test_a_covered_snapshot_replaces_nothing(index: int, term: int, is_covered: bool) -> None:
    assert guard.is_covered(log_of(1, 1, 2), 3, index, term) is is_covered
