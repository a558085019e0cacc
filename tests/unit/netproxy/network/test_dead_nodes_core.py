"""Tests for when a lost node is probed, and what happens next."""

from __future__ import annotations

from skep.domain.base import NodeId
from skep.netproxy.network.core.dead_nodes import LONGEST_PERIOD_S, PERIOD_S, Losses, Step

N1, N2 = NodeId("n1"), NodeId("n2")


def tried(tracker: Losses, now: float, *, answers: bool, is_alone: bool = False) -> Step:
    return tracker.tried(now, N1, answers=answers, is_alone=is_alone)


def test_connections_are_reset_only_if_the_machine_is_unresponsive() -> None:
    tracker = Losses()
    assert tracker.reported(0.0, [N1]) == []
    assert tracker.due(0.0) == [N1]
    assert tried(tracker, 0.0, answers=True) is Step.NOTHING
    # It may fail later, so it is probed again.
    assert tracker.due(PERIOD_S - 0.1) == []
    assert tracker.next_at() == PERIOD_S
    assert tried(tracker, PERIOD_S, answers=False) is Step.RESET
    assert tried(tracker, 2 * PERIOD_S, answers=False) is Step.NOTHING
    assert tried(tracker, 4 * PERIOD_S, answers=True) is Step.FINISH
    assert tried(tracker, 5 * PERIOD_S, answers=True) is Step.NOTHING


def test_isolated_node_resets_nothing() -> None:
    tracker = Losses()
    tracker.reported(0.0, [N1])
    assert tried(tracker, 0.0, answers=False, is_alone=True) is Step.NOTHING
    assert tried(tracker, PERIOD_S, answers=False) is Step.RESET
    assert tried(tracker, 2 * PERIOD_S, answers=False, is_alone=True) is Step.NOTHING


def test_node_recovers_immediately_when_managers_hear_from_it() -> None:
    tracker = Losses()
    tracker.reported(0.0, [N1, N2])
    assert tried(tracker, 0.0, answers=False) is Step.RESET
    assert tracker.reported(1.0, []) == [N1]
    assert tracker.next_at() is None
    assert tried(tracker, 1.0, answers=False) is Step.NOTHING


def test_nothing_is_probed_without_managers() -> None:
    tracker = Losses()
    tracker.reported(0.0, [N1])
    assert tried(tracker, 0.0, answers=False) is Step.RESET
    assert tracker.reported(1.0, None) == []
    assert (tracker.due(99.0), tracker.next_at()) == ([], None)
    assert tried(tracker, 99.0, answers=True) is Step.NOTHING
    # The next manager's report finishes the earlier reset.
    assert tracker.reported(100.0, []) == [N1]


def test_probes_back_off_while_a_machine_stays_down() -> None:
    tracker, now = Losses(), 0.0
    tracker.reported(now, [N1])
    delays = []
    for _ in range(7):
        tried(tracker, now, answers=False)
        next_at = tracker.next_at()
        assert next_at is not None
        delays.append(next_at - now)
        now = next_at
    assert delays == [PERIOD_S, 10.0, 20.0, 40.0, *[LONGEST_PERIOD_S] * 3]
