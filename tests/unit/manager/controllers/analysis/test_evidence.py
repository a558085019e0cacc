"""The statistics allow for queues, and a verdict shows the requests that decided it."""

from __future__ import annotations

import bisect
from collections.abc import Callable
from random import Random

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.history import LATENCY_BOUNDS_S
from skep.domain.messages.livemetrics import SLOW_S, BucketCounts
from skep.domain.spec.canary import BUCKET_SHARE, BUCKETS, CanaryPolicy, CanaryStep
from skep.manager.controllers.analysis.core.judge import Action
from tests.support.canary_model import AUTOMATIC, CANARY, STABLE, Layout, judge_release
from tests.support.queue_model import Backlog, Servers, simulate_queues

pytestmark = pytest.mark.slow


Responses = tuple[float, int]
"""The latency of a bucket's 10 requests in an interval, and how many of them fail."""
FAST, SLOW, FAILING, TIMED_OUT = (0.02, 0), (0.4, 0), (0.02, 10), (3.0, 10)


def judge(
    canary: Callable[[float], Responses],
    stable: Callable[[float], Responses] = lambda _: FAST,
    policy: CanaryPolicy = AUTOMATIC,
) -> str:
    """Return the time and the verdict for one replica, given its responses at each time."""

    def draw(at_s: float, layout: Layout) -> list[BucketCounts]:
        buckets = []
        for bucket in range(BUCKETS):
            is_canary = bucket < layout.share // BUCKET_SHARE
            latency_s, errors = (canary if is_canary else stable)(at_s)
            latencies = [0] * (len(LATENCY_BOUNDS_S) + 1)
            latencies[bisect.bisect_left(LATENCY_BOUNDS_S, latency_s)] = 10 - errors
            counts = BucketCounts(
                revision=CANARY if is_canary else STABLE,
                bucket=bucket,
                requests=10,
                errors=errors,
                latencies=tuple(latencies),
                slow_failures=errors * (latency_s > SLOW_S),
            )
            buckets.append(counts)
        return buckets

    (action, verdict), duration_s, _ = judge_release(draw, policy, replicas=1)
    return f"{duration_s:g} {action.value}: {verdict}"


def during(start_s: float, end_s: float, responses: Responses) -> Callable[[float], Responses]:
    return lambda at_s: responses if start_s <= at_s < end_s else FAST


def only_step(share: int, duration_s: int) -> CanaryPolicy:
    return replace(AUTOMATIC, steps=(CanaryStep(share=share, duration_ns=duration_s * SECOND_NS),))


@pytest.mark.parametrize(
    ("start_s", "end_s", "responses"), [(0, 9, FAILING), (33, 60, SLOW), (33, 69, TIMED_OUT)]
)
def test_one_backlog_is_not_a_regression(start_s: int, end_s: int, responses: Responses) -> None:
    assert judge(during(start_s, end_s, responses)).startswith("180 promote")
    assert ("roll back" if responses[1] else "withdraw") in judge(
        during(start_s, end_s + 9, responses)
    )


def test_separate_backlogs_do_not_add_up_but_intermittent_failures_do() -> None:
    assert judge(lambda at_s: FAILING if at_s % 60 < 6 else FAST).startswith("180 promote")
    assert "roll back" in judge(lambda at_s: FAILING if at_s % 18 < 6 else FAST)


def test_a_backlog_of_the_stable_revision_excuses_a_longer_one() -> None:
    canary = during(12, 27, FAILING)
    assert judge(canary).startswith("24 roll back")
    assert judge(canary, during(0, 3, FAILING)).startswith("180 promote")


def test_backlogs_of_the_stable_revision_do_not_hide_a_regression() -> None:
    verdict = judge(lambda _: (0.02, 3), lambda at_s: FAILING if at_s % 15 < 3 else FAST)
    assert "roll back" in verdict


def test_an_unconfirmed_regression_delays_the_promotion() -> None:
    policy = replace(only_step(10, 3), min_requests=1)
    assert judge(lambda _: FAILING, policy=policy).startswith("12 roll back")
    assert judge(during(0, 3, FAILING), policy=policy).startswith("45 promote")


def test_a_verdict_has_the_numbers_of_the_window_that_decided() -> None:
    assert judge(during(120, 600, (0.02, 5))) == (
        "144 roll back: revision 2 failed 400 of 800 requests (50.0%) in the last 24 s, compared "
        "with 0 of 800 requests (0.0%) for revision 1"
    )
    assert judge(during(120, 600, SLOW)) == (
        "171 withdraw: revision 2 had a latency above 250 ms in 1700 of 1700 requests (100.0%) in "
        "the last 51 s, compared with 0 of 1700 requests (0.0%) for revision 1"
    )


def test_a_busier_canary_task_may_be_slower() -> None:
    def judge_at(share: int, latency_s: float) -> str:
        return judge(lambda _: (latency_s, 0), lambda _: (0.2, 0), only_step(share, 120))

    assert "withdraw" in judge_at(50, 0.8)
    assert "promote" in judge_at(75, 0.8)
    assert "withdraw" in judge_at(75, 2.0)


def test_latency_is_not_compared_with_a_revision_that_serves_nothing() -> None:
    assert judge(lambda _: SLOW, lambda _: FAILING).startswith("180 promote")


@pytest.mark.parametrize(
    "servers",
    [
        Servers(5, 2, distribution="log-normal"),
        Servers(5, 3, load=0.85, distribution="log-normal", backlog=Backlog.REJECTS),
        Servers(10, 1, workers=4, backlog=Backlog.TIMES_OUT, has_stalls=True),
    ],
)
def test_servers_with_queues(servers: Servers) -> None:
    def decide(servers: Servers, seed: int) -> Action:
        return simulate_queues(Random(seed), servers).decision.action

    assert {decide(servers, seed) for seed in range(5)} == {Action.PROMOTE}
    assert decide(servers._replace(slowdown=5), 0) in (Action.WITHDRAW, Action.ROLL_BACK)
    assert decide(servers._replace(canary_errors=1 / 3), 0) is Action.ROLL_BACK
