"""Tests for choosing a connection's endpoint, and for retries after a refusal."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.domain.base import TaskId
from skep.domain.spec.service import Balance
from skep.netproxy.relay.core.balance import FIRST_EJECTION_S, LONGEST_EJECTION_S, Balancer
from skep.netproxy.relay.core.dial import ATTEMPT_S, CONNECT, FLOW, GIVE_UP, TOTAL_S, Dial
from skep.netproxy.relay.core.protocol import Candidate


def candidates(count: int) -> tuple[Candidate, ...]:
    """Return `count` candidates named t1, t2 and so on."""
    return tuple(
        Candidate(
            task_id=TaskId(f"t{index}"),
            address=f"127.0.16.{index}",
        )
        for index in range(1, count + 1)
    )


def picks(balancer: Balancer, count: int, now: float = 0.0) -> list[str]:
    chosen: list[str] = []
    for _ in range(count):
        candidate = balancer.pick(now, ())
        balancer.check_invariants()
        assert candidate is not None
        chosen.append(candidate.task_id)
    return chosen


def test_round_robin_ignores_open_connections() -> None:
    balancer = Balancer(Balance.ROUND_ROBIN, candidates(3))
    assert picks(balancer, 7) == ["t1", "t2", "t3", "t1", "t2", "t3", "t1"]


def test_least_connections_picks_the_lowest() -> None:
    balancer = Balancer(Balance.LEAST_CONNECTIONS, candidates(3))
    assert picks(balancer, 6) == ["t1", "t2", "t3", "t1", "t2", "t3"]
    balancer.release(TaskId("t2"))
    balancer.release(TaskId("t2"))
    assert picks(balancer, 3) == ["t2", "t2", "t3"]
    assert [balancer.active(TaskId(t)) for t in ("t1", "t2", "t3")] == [2, 2, 3]


def test_endpoint_that_refused_is_skipped_for_a_while() -> None:
    balancer = Balancer(Balance.ROUND_ROBIN, candidates(3))
    assert balancer.record_failure(10.0, TaskId("t1"))
    assert picks(balancer, 4, now=10.0) == ["t2", "t3", "t2", "t3"]
    assert picks(balancer, 3, now=10.0 + FIRST_EJECTION_S) == ["t1", "t2", "t3"]


def test_repeated_failures_double_the_ejection_time() -> None:
    balancer, now, waits = Balancer(Balance.ROUND_ROBIN, candidates(2)), 10.0, []
    for _ in range(6):
        assert balancer.record_failure(now, TaskId("t1"))
        started_at = now
        while balancer.pick(now, [TaskId("t2")]) and "t1" not in picks(balancer, 2, now):
            now += 1.0
        waits.append(now - started_at)
        balancer.check_invariants()
    assert waits == [FIRST_EJECTION_S, 4.0, 8.0, 16.0, LONGEST_EJECTION_S, LONGEST_EJECTION_S]
    # One success resets it.
    balancer.record_success(TaskId("t1"))
    assert balancer.record_failure(now, TaskId("t1"))
    assert "t1" in picks(balancer, 2, now + FIRST_EJECTION_S)


def test_failures_during_ejection_do_not_extend_it() -> None:
    balancer = Balancer(Balance.ROUND_ROBIN, candidates(2))
    assert balancer.record_failure(10.0, TaskId("t1"))
    assert not balancer.record_failure(10.1, TaskId("t1"))
    assert "t1" in picks(balancer, 2, now=10.0 + FIRST_EJECTION_S)


def test_endpoint_that_refused_is_tried_when_no_other_is_left() -> None:
    balancer = Balancer(Balance.LEAST_CONNECTIONS, candidates(2))
    for task_id in ("t1", "t2"):
        assert balancer.record_failure(10.0, TaskId(task_id))
    assert picks(balancer, 2, now=10.0) == ["t1", "t2"]


def test_only_endpoint_is_never_skipped() -> None:
    balancer = Balancer(Balance.ROUND_ROBIN, candidates(1))
    assert not balancer.record_failure(10.0, TaskId("t1"))
    balancer.update(Balance.ROUND_ROBIN, candidates(2))
    assert picks(balancer, 2, now=10.0) == ["t1", "t2"]


def test_connections_of_a_removed_task_can_still_close() -> None:
    balancer = Balancer(Balance.LEAST_CONNECTIONS, candidates(2))
    picks(balancer, 2)
    balancer.update(Balance.LEAST_CONNECTIONS, candidates(1))
    balancer.check_invariants()
    assert picks(balancer, 2) == ["t1", "t1"]
    balancer.release(TaskId("t2"))
    assert balancer.active(TaskId("t2")) == 0


def test_pick_without_endpoints_returns_none() -> None:
    assert Balancer(Balance.ROUND_ROBIN).pick(0.0, ()) is None


def test_dial_succeeds_on_first_attempt() -> None:
    [first] = candidates(1)
    balancer = Balancer(Balance.ROUND_ROBIN, (first,))
    dial = Dial(balancer)
    assert (dial.start(0.0), dial.candidate, dial.within_s) == (CONNECT, first, ATTEMPT_S)
    assert (dial.connected(), dial.candidate) == (FLOW, first)
    assert balancer.active(first.task_id) == 1


def test_refused_connection_tries_each_endpoint_at_most_once() -> None:
    first, second = candidates(2)
    balancer = Balancer(Balance.ROUND_ROBIN, (first, second))
    dial = Dial(balancer)
    assert (dial.start(0.0), dial.candidate) == (CONNECT, first)
    assert (dial.refused(0.1, "refused"), dial.candidate) == (CONNECT, second)
    assert dial.refused(0.2, "late") == GIVE_UP
    assert (dial.kind, dial.describe_attempts()) == ("refused", "t1 refused, t2 late")
    assert dial.ejections == 2
    assert balancer.active(first.task_id) == balancer.active(second.task_id) == 0


def test_slow_tasks_are_retried_until_the_deadline() -> None:
    first, second, third = candidates(3)
    dial = Dial(Balancer(Balance.ROUND_ROBIN, (first, second, third)))
    dial.start(0.0)
    assert (dial.timed_out(ATTEMPT_S), dial.candidate) == (CONNECT, second)
    assert (dial.refused(3.0, "refused"), dial.candidate) == (CONNECT, third)
    assert (dial.timed_out(5.0), dial.candidate, dial.within_s) == (CONNECT, first, TOTAL_S - 5.0)
    assert dial.timed_out(TOTAL_S) == GIVE_UP
    assert (dial.kind, dial.describe_attempts()) == (
        "timeout",
        "t2 refused, t1 timed out after 3.0 s",
    )


def test_dial_without_endpoints_fails_immediately() -> None:
    dial = Dial(Balancer(Balance.ROUND_ROBIN))
    assert dial.start(0.0) == GIVE_UP
    assert (dial.kind, dial.describe_attempts()) == ("no_endpoints", "no healthy task")


def test_total_time_of_all_attempts_is_limited() -> None:
    endpoints = candidates(9)
    dial = Dial(Balancer(Balance.ROUND_ROBIN, endpoints))
    assert (dial.start(0.0), dial.within_s) == (CONNECT, ATTEMPT_S)
    assert dial.refused(TOTAL_S - 0.5, "slow") == CONNECT
    assert (dial.candidate, dial.within_s) == (endpoints[1], 0.5)
    assert dial.refused(TOTAL_S, "slow") == GIVE_UP
    assert (dial.kind, dial.describe_attempts()) == ("timeout", "t1 slow, t2 slow")


def test_withdrawn_candidate_does_not_count_as_a_failure() -> None:
    first, second = candidates(2)
    balancer = Balancer(Balance.ROUND_ROBIN, (first, second))
    dial = Dial(balancer)
    dial.start(0.0)
    assert (dial.withdrawn(0.1), dial.candidate) == (CONNECT, second)
    assert picks(balancer, 1) == ["t1"]


def test_abandoned_dial_releases_its_endpoint() -> None:
    balancer = Balancer(Balance.ROUND_ROBIN, candidates(1))
    dial = Dial(balancer)
    dial.start(0.0)
    dial.abandon()
    dial.abandon()
    assert balancer.active(TaskId("t1")) == 0
    with pytest.raises(AssertionError, match="over"):
        dial.connected()


@pytest.mark.slow
@given(
    st.sampled_from(list(Balance)),
    st.lists(st.tuples(st.integers(0, 5), st.integers(1, 5)), max_size=80),
)
def test_connection_counts_are_always_correct(
    balance: Balance, moves: list[tuple[int, int]]
) -> None:
    balancer = Balancer(balance, candidates(3))
    opened: list[TaskId] = []
    for index, (move, number) in enumerate(moves):
        match move:
            case 0:
                balancer.update(balance, candidates(number))
            case 1:
                balancer.record_failure(float(index), TaskId(f"t{number}"))
            case 2 if opened:
                balancer.release(opened.pop(number % len(opened)))
            case _:
                tried = {TaskId(f"t{number}")}
                candidate = balancer.pick(float(index), tried)
                untried = [c for c in balancer.candidates if c.task_id not in tried]
                assert (candidate is None) == (not untried)
                if candidate is not None:
                    assert candidate in untried
                    opened.append(candidate.task_id)
        balancer.check_invariants()
        for number in range(1, 6):
            assert balancer.active(TaskId(f"t{number}")) == opened.count(TaskId(f"t{number}"))
