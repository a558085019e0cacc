"""Tests for when a lost node is probed, and what happens next."""

from __future__ import annotations

from skep.domain.base import NodeId
from skep.netproxy.network.core.dead_nodes import LONGEST_PERIOD_S, PERIOD_S, DeadNodeTracker, Step

N1, N2 = NodeId("n1"), NodeId("n2")


def probe(tracker: DeadNodeTracker, now: float, *, answers: bool, is_alone: bool = False) -> Step:
    return tracker.record_probe(now, N1, is_reachable=answers, is_isolated=is_alone)


def test_connections_are_reset_only_if_the_machine_is_unresponsive() -> None:
    tracker = DeadNodeTracker()
    assert tracker.update(0.0, [N1]) == []
    assert tracker.due(0.0) == [N1]
    assert probe(tracker, 0.0, answers=True) is Step.NOTHING
    # It may fail later, so it is probed again.
    assert tracker.due(PERIOD_S - 0.1) == []
    assert tracker.next_at() == PERIOD_S
    assert probe(tracker, PERIOD_S, answers=False) is Step.RESET
    assert probe(tracker, 2 * PERIOD_S, answers=False) is Step.NOTHING
    assert probe(tracker, 4 * PERIOD_S, answers=True) is Step.FINISH
    assert probe(tracker, 5 * PERIOD_S, answers=True) is Step.NOTHING


def test_isolated_node_resets_nothing() -> None:
    tracker = DeadNodeTracker()
    tracker.update(0.0, [N1])
    assert probe(tracker, 0.0, answers=False, is_alone=True) is Step.NOTHING
    assert probe(tracker, PERIOD_S, answers=False) is Step.RESET
    assert probe(tracker, 2 * PERIOD_S, answers=False, is_alone=True) is Step.NOTHING


def test_node_recovers_immediately_when_managers_hear_from_it() -> None:
    tracker = DeadNodeTracker()
    tracker.update(0.0, [N1, N2])
    assert probe(tracker, 0.0, answers=False) is Step.RESET
    assert tracker.update(1.0, []) == [N1]
    assert tracker.next_at() is None
    assert probe(tracker, 1.0, answers=False) is Step.NOTHING


def test_nothing_is_probed_without_managers() -> None:
    tracker = DeadNodeTracker()
    tracker.update(0.0, [N1])
    assert probe(tracker, 0.0, answers=False) is Step.RESET
    assert tracker.update(1.0, None) == []
    assert (tracker.due(99.0), tracker.next_at()) == ([], None)
    assert probe(tracker, 99.0, answers=True) is Step.NOTHING
    # The next manager's report finishes the earlier reset.
    assert tracker.update(100.0, []) == [N1]


def test_probes_back_off_while_a_machine_stays_down() -> None:
    tracker, now = DeadNodeTracker(), 0.0
    tracker.update(now, [N1])
    delays = []
    for _ in range(7):
        probe(tracker, now, answers=False)
        next_at = tracker.next_at()
        assert next_at is not None
        delays.append(next_at - now)
        now = next_at
    assert delays == [PERIOD_S, 10.0, 20.0, 40.0, *[LONGEST_PERIOD_S] * 3]
