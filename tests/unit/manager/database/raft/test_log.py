"""The in-memory Raft log."""

from __future__ import annotations

import pytest

from skep.manager.database.raft.core.log import MEMBERS, Base, Log, LogEntry
from skep.manager.database.raft.core.members import Members, encode
from tests.support.members import members
from tests.unit.manager.database.raft.journals import log_of


def test_new_log_has_common_initial_entry() -> None:
    log = Log()
    assert (log.first_index, log.first_term, log.last_index, log.last_term) == (1, 0, 1, 0)
    assert log.term_at(1) == 0
    assert log.term_at(0) is None
    assert log.term_at(2) is None


def test_truncating_removes_an_entry_and_all_after_it() -> None:
    log = log_of(1, 1, 2)
    log.truncate(3)
    log.check_invariants()
    assert [entry.command for entry in log.entries[1:]] == [b"2:1"]
    with pytest.raises(AssertionError):
        log.truncate(1)


def test_drop_before_retains_term_of_base_entry() -> None:
    log = log_of(1, 1, 2, 3)
    log.drop_before(4)
    log.check_invariants()
    assert (log.first_index, log.first_term, log.last_index) == (4, 2, 5)
    log.drop_before(4)
    assert (log.first_index, log.first_term, log.last_index) == (4, 2, 5)
    log.drop_before(5)
    assert (log.first_index, log.first_term, log.last_index, log.size_bytes) == (5, 3, 5, 0)


def test_a_gap_or_a_lower_term_is_a_programming_error() -> None:
    log = log_of(2)
    with pytest.raises(AssertionError):
        log.add(LogEntry(b"", 4, 2))
    with pytest.raises(AssertionError):
        log.add(LogEntry(b"", 3, 1))


def append_members(log: Log, members: Members) -> None:
    """Append a membership entry."""
    log.add(LogEntry(MEMBERS + encode(members), log.last_index + 1, log.last_term))


def test_latest_membership_entry_takes_effect() -> None:
    one, two, three = members(1), members(1, 2), members(1, 2, 3)
    log = log_of(1)
    log.set_initial_members(one)
    assert (log.members, log.members_index) == (one, 1)
    append_members(log, two)
    log.add(LogEntry(b"x", 4, 1))
    append_members(log, three)
    assert (log.members, log.members_index) == (three, 5)
    assert [log.members_at(index) for index in range(1, 6)] == [one, one, two, two, three]
    log.truncate(5)
    assert (log.members, log.members_index) == (two, 3)
    log.truncate(3)
    assert (log.members, log.members_index) == (one, 1)


def test_members_survive_compaction() -> None:
    log = log_of(1)
    log.set_initial_members(members(1))
    append_members(log, members(1, 2))
    log.add(LogEntry(b"x", 4, 1))
    append_members(log, members(1, 2, 3))
    log.drop_before(4)
    assert log.members_at(4) == members(1, 2)
    assert (log.members, log.members_index) == (members(1, 2, 3), 5)
    log.truncate(5)
    assert log.members == members(1, 2)


def test_a_snapshot_replaces_the_members_unless_it_has_none() -> None:
    log = log_of(1)
    log.set_initial_members(members(1))
    log.reset(Base(9, 2, members(1, 2)))
    assert (log.members, log.members_index) == (members(1, 2), 9)
    log.reset(Base(12, 2))
    assert log.members == members(1, 2)


def test_initial_members_apply_only_if_log_has_none() -> None:
    log = Log(Base(5, 1, members(1, 2)))
    log.set_initial_members(members(1))
    assert log.members == members(1, 2)
