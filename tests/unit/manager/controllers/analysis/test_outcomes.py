"""Which requests can promote a canary, which can roll it back, and which only withdraw it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.livemetrics import BucketCounts
from skep.domain.rows.analysis import CanaryAnalysis, DependentsTally, RouteCounts
from skep.domain.spec.canary import BUCKET_SHARE, BUCKETS
from skep.manager.controllers.analysis.core.dependents import Observation, find_gap
from skep.manager.controllers.analysis.core.judge import Action, Interval, decide, observe
from tests.support.canary_model import (
    AUTOMATIC,
    CANARY,
    STABLE,
    Layout,
    judge_release,
    start_release,
)

Counts = dict[str, int]
"""The fields of a bucket in each interval. It has 10 requests by default."""


def judge(canary: Counts, stable: Counts | None = None) -> str:
    def draw(_: float, layout: Layout) -> list[BucketCounts]:
        buckets = []
        for number in range(BUCKETS):
            is_canary = number < layout.share // BUCKET_SHARE
            counts = BucketCounts(revision=CANARY if is_canary else STABLE, bucket=number)
            fields = canary if is_canary else stable or {}
            buckets.append(replace(counts, **{"requests": 10} | fields))
        return buckets

    (action, verdict), _, _ = judge_release(draw, AUTOMATIC, replicas=1)
    return f"{action.value}: {verdict}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("canary", "stable", "expected"),
    [
        ({"rejected": 10}, {}, "withdraw: revision 2 had a 4xx response or a disconnect in"),
        ({"redirects": 10}, {}, "withdraw: revision 2 redirected"),
        ({"rejected": 10}, {"redirects": 10}, "withdraw"),
        ({"redirects": 10}, {"redirects": 10}, "promote"),
        ({"redirects": 5}, {"redirects": 5}, "promote"),
        ({"redirects": 10}, {"redirects": 5}, "withdraw: revision 2 responded successfully to 0"),
        ({"rejected": 10}, {"rejected": 7}, "withdraw: revision 2 responded successfully to 0"),
        ({"requests": 6}, {}, "withdraw: revision 2 had 420 successful responses in 60 s, where"),
        ({"rejected": 6}, {"rejected": 6}, "promote"),
        ({"rejected": 10}, {"rejected": 6}, "withdraw"),
        ({"rejected": 10}, {"rejected": 10}, "pause: no evidence"),
        ({"errors": 4}, {}, "roll back"),
        ({"errors": 4, "chosen_errors": 3}, {}, "roll back"),
    ],
)
def test_successes_are_compared(canary: Counts, stable: Counts, expected: str) -> None:
    assert judge(canary, stable).startswith(expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("canary", "stable"),
    [
        ({"requests": 30, "errors": 20, "chosen_errors": 20}, {}),
        ({"errors": 1}, {"requests": 1000, "errors": 1}),
        ({"rejected": 4}, {"requests": 1000, "rejected": 990}),
        ({"redirects": 4}, {"requests": 1000, "redirects": 990}),
        ({"errors": 4}, {"requests": 1000, "errors": 990, "chosen_errors": 990}),
    ],
    ids=[
        "errors aimed at the canary",
        "diluted stable errors",
        "masked 4xx responses",
        "masked redirects",
        "masked errors",
    ],
)
def test_a_client_with_cookies_can_only_withdraw_a_canary(canary: Counts, stable: Counts) -> None:
    assert judge(canary, stable).startswith("withdraw")


def test_busy_clients_of_the_stable_revision_do_not_withdraw_a_canary() -> None:
    def draw(_: float, layout: Layout) -> list[BucketCounts]:
        count = layout.share // BUCKET_SHARE
        return [
            BucketCounts(
                revision=CANARY if n < count else STABLE, bucket=n, requests=3 * load, rejected=load
            )
            for n, load in enumerate((3,) * (BUCKETS - 2) + (30, 30))
        ]

    assert judge_release(draw, AUTOMATIC, replicas=1).decision.action is Action.PROMOTE


def test_unknown_results_are_no_evidence() -> None:
    verdict = judge({"unknown": 10}, {"unknown": 10})
    assert verdict.startswith("pause: no evidence")
    assert "whose results the router cannot see" in verdict
    assert "0.0%" not in verdict
    assert judge({"unknown": 5, "errors": 5}, {"unknown": 10}).endswith(
        "compared with no requests with a known result for revision 1"
    )


def judge_by_dependents(traffic: Callable[[int], RouteCounts], **fields: Any) -> str:
    """Return the verdict, given the requests of an interval at each share. 0 is the baseline."""
    status, analysis = start_release(AUTOMATIC), CanaryAnalysis()
    earlier = RouteCounts()
    for _ in range(40):
        earlier = earlier.add(traffic(0))
    while True:
        counts = traffic(status.share)
        seen = Observation(("web",), counts, earlier, True, 1e4, 100.0 * status.share, True)
        interval = Interval(3 * SECOND_NS, (), SECOND_NS, dependents=seen._replace(**fields))
        analysis, earlier = observe(analysis, AUTOMATIC, status, interval), earlier.add(counts)
        action, verdict = decide(analysis, AUTOMATIC, status, interval)
        if action is Action.ADVANCE:
            step = status.step + 1
            status = replace(status, step=step, share=AUTOMATIC.share_at(step))
        elif action is not Action.WAIT:
            return f"{status.share}% {action.value}: {verdict}"


def routes(errors: int = 0, others: int = 0) -> RouteCounts:
    return RouteCounts(successes=100 - errors - others, errors=errors, others=others)


def test_a_regression_of_dependents_withdraws_the_canary() -> None:
    assert judge_by_dependents(lambda share: routes(errors=share)) == (
        "10% withdraw: the routes of web failed 60 of 600 requests (10.0%) in the last 18 s; "
        "before the release, they responded successfully to 4000 of 4000 requests (100.0%)"
    )
    assert "withdraw" in judge_by_dependents(lambda share: routes(others=share))
    assert "withdraw" in judge_by_dependents(lambda share: routes(others=50 + share))


def test_a_service_that_few_requests_need_is_still_judged() -> None:
    """The front end calls it for 4% of its requests, and all calls to the canary fail."""
    assert "withdraw" in judge_by_dependents(lambda share: routes(errors=share // 25))


def test_failures_from_before_the_release_do_not_count() -> None:
    assert judge_by_dependents(lambda _: routes(5, 30)).startswith(
        "50% promote: the routes of web responded successfully to 3900 of 6000 requests (65.0%)"
    )


def test_a_tick_of_cpu_time_does_not_show_that_a_canary_was_called() -> None:
    """Both revisions are idle, and only the canary's counters have happened to advance."""
    tally = DependentsTally(before=routes(), during=routes(), activity=0.02, expected_activity=0.01)
    assert "hardly called" in find_gap(tally, 100)
    assert not find_gap(replace(tally, activity=0.03), 100)


def test_dependents_can_be_no_evidence() -> None:
    for verdict, reason in (
        (judge_by_dependents(lambda _: RouteCounts()), "web had no requests"),
        (judge_by_dependents(lambda _: routes(errors=50)), "too many requests fail"),
        (judge_by_dependents(lambda _: routes(), canary_activity=100.0), "hardly called"),
        (judge_by_dependents(lambda _: routes(), activity=9, canary_activity=3), "hardly called"),
        (judge_by_dependents(lambda n: routes(others=n) if n else RouteCounts()), "before the"),
    ):
        assert verdict.startswith("50% pause: no evidence")
        assert reason in verdict
    assert "no data from any router" in judge_by_dependents(lambda _: routes(), is_reported=False)
