"""When a lost node is tried, and what follows."""

from __future__ import annotations

from skep.domain.base import NodeId
from skep.netproxy.network.core.dead_nodes import LONGEST_PERIOD_S, PERIOD_S, Losses, Step

N1, N2 = NodeId("n1"), NodeId("n2")


def tried(losses: Losses, now: float, *, answers: bool, is_alone: bool = False) -> Step:
    return losses.tried(now, N1, answers=answers, is_alone=is_alone)


def test_connections_are_reset_only_if_the_machine_is_silent() -> None:
    losses = Losses()
    assert losses.reported(0.0, [N1]) == []
    assert losses.due(0.0) == [N1]
    assert tried(losses, 0.0, answers=True) is Step.NOTHING
    # It may fail later.
    assert losses.due(PERIOD_S - 0.1) == []
    assert losses.next_at() == PERIOD_S
    assert tried(losses, PERIOD_S, answers=False) is Step.RESET
    assert tried(losses, 2 * PERIOD_S, answers=False) is Step.NOTHING
    assert tried(losses, 4 * PERIOD_S, answers=True) is Step.FINISH
    assert tried(losses, 5 * PERIOD_S, answers=True) is Step.NOTHING


def test_a_node_that_reaches_no_other_resets_nothing() -> None:
    losses = Losses()
    losses.reported(0.0, [N1])
    assert tried(losses, 0.0, answers=False, is_alone=True) is Step.NOTHING
    assert tried(losses, PERIOD_S, answers=False) is Step.RESET
    assert tried(losses, 2 * PERIOD_S, answers=False, is_alone=True) is Step.NOTHING


def test_a_node_that_managers_hear_from_again_is_back_at_once() -> None:
    losses = Losses()
    losses.reported(0.0, [N1, N2])
    assert tried(losses, 0.0, answers=False) is Step.RESET
    assert losses.reported(1.0, []) == [N1]
    assert losses.next_at() is None
    assert tried(losses, 1.0, answers=False) is Step.NOTHING


def test_without_managers_nothing_is_known() -> None:
    losses = Losses()
    losses.reported(0.0, [N1])
    assert tried(losses, 0.0, answers=False) is Step.RESET
    assert losses.reported(1.0, None) == []
    assert (losses.due(99.0), losses.next_at()) == ([], None)
    assert tried(losses, 99.0, answers=True) is Step.NOTHING
    # The next manager's report ends what was reset before.
    assert losses.reported(100.0, []) == [N1]


def test_a_machine_that_is_away_for_long_is_rarely_tried() -> None:
    losses, now = Losses(), 0.0
    losses.reported(now, [N1])
    pauses = []
    for _ in range(7):
        tried(losses, now, answers=False)
        at = losses.next_at()
        assert at is not None
        pauses.append(at - now)
        now = at
    assert pauses == [PERIOD_S, 10.0, 20.0, 40.0, *[LONGEST_PERIOD_S] * 3]
