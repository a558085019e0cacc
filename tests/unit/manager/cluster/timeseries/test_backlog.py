"""Managers replicate each report exactly once, and retain a bounded backlog."""

from __future__ import annotations

import pytest

from skep.domain.messages.history import PackedBatch
from skep.manager.cluster.timeseries.core import backlog
from skep.manager.cluster.timeseries.core.backlog import RETENTION_S, SOURCES_LIMIT, Backlog


def report(at_s: int) -> tuple[PackedBatch, ...]:
    return (PackedBatch(at_s=at_s),)


def replicate(source: Backlog, target: Backlog) -> list[int]:
    """Replicate once from `source` to `target`, and return the times of the new reports."""
    new = target.merge(source.respond(target.request()), now=0.0)
    return [entry.batches[0].at_s for entry in new]


def test_report_is_replicated_once_across_leader_changes() -> None:
    first, second, third = Backlog("m1"), Backlog("m2"), Backlog("m3")
    first.add("n1", report(5), now=0.0)
    assert (replicate(first, second), replicate(first, third)) == ([5], [5])
    first.add("n1", report(10), now=0.0)
    assert replicate(first, third) == [10]
    second.add("n1", report(15), now=0.0)
    assert (replicate(second, third), replicate(third, second)) == ([15], [10])
    assert replicate(second, first) == [15]
    assert third.respond(first.request()).reports == ()


def test_duplicate_response_adds_nothing() -> None:
    leader, follower = Backlog("m1"), Backlog("m2")
    leader.add("n1", report(5), now=0.0)
    response = leader.respond(follower.request())
    assert [len(follower.merge(response, now=0.0)) for _ in range(2)] == [1, 0]


def test_large_backlog_is_split_across_responses(monkeypatch: pytest.MonkeyPatch) -> None:
    leader, follower = Backlog("m1"), Backlog("m2")
    for at_s in range(3):
        leader.add("n1", report(at_s), now=0.0)
    monkeypatch.setattr(backlog, "RESPONSE_BYTES", leader.size_bytes // 2)
    assert leader.respond(follower.request()).has_more
    assert replicate(leader, follower) == [0, 1]
    assert not leader.respond(follower.request()).has_more
    assert replicate(leader, follower) == [2]


def test_oldest_reports_are_evicted_by_age_and_size(monkeypatch: pytest.MonkeyPatch) -> None:
    leader = Backlog("m1")
    for at_s, now in enumerate((0.0, 2.0, RETENTION_S + 1.0)):
        leader.add("n1", report(at_s), now)
    assert replicate(leader, Backlog("m2")) == [1, 2]
    monkeypatch.setattr(backlog, "MAX_BYTES", leader.size_bytes)
    leader.add("n1", report(3), RETENTION_S + 1.0)
    assert replicate(leader, Backlog("m2")) == [2, 3]


def test_old_sources_are_evicted_except_the_local_one() -> None:
    manager = Backlog("own")
    manager.add("n1", report(0), now=0.0)
    for number in range(2 * SOURCES_LIMIT):
        leader = Backlog(f"leader {number}")
        leader.add("n1", report(number), now=0.0)
        replicate(leader, manager)
    sources = [position.source for position in manager.request().positions]
    assert (len(sources), sources[0]) == (SOURCES_LIMIT, "own")
