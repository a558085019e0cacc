"""Tests for the decisions on automatic canaries. `bench.canary` measures their error rates."""

from __future__ import annotations

from collections.abc import Callable, Container
from random import Random
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, decoder, encode, replace
from skep.domain.messages.livemetrics import BucketCounts
from skep.domain.rows.analysis import CanaryAnalysis
from skep.domain.spec.canary import (
    BUCKET_SHARE,
    BUCKETS,
    CanaryPolicy,
    CanaryStep,
    NoEvidenceAction,
)
from skep.manager.controllers.analysis.core.judge import Action, Interval, decide, observe
from tests.support.canary_model import (
    AUTOMATIC,
    CANARY,
    STABLE,
    Workload,
    simulate_release,
    start_release,
)

pytestmark = pytest.mark.slow


ON_HEALTH = replace(AUTOMATIC, on_no_evidence=NoEvidenceAction.PROMOTE)
Traffic = Callable[[int, int], tuple[int, int]]
"""Returns the requests and errors of 10 s, given a revision and a bucket."""


def run(
    traffic: Traffic, policy: CanaryPolicy = AUTOMATIC, silent_s: Container[int] = (), **fields: Any
) -> str:
    """Return the time and the verdict of a release. The analysis is reloaded for each interval."""
    status, analysis, decode = start_release(policy), CanaryAnalysis(), decoder(CanaryAnalysis)
    for now_s in range(10, 2000, 10):
        buckets = []
        for number in () if now_s in silent_s else range(BUCKETS):
            revision = CANARY if number < status.share // BUCKET_SHARE else STABLE
            requests, errors = traffic(revision, number)
            counts = BucketCounts(revision=revision, bucket=number, requests=requests)
            buckets.append(replace(counts, errors=errors, latencies=(requests, *[0] * 11)))
        interval = Interval(10 * SECOND_NS, buckets, now_s * SECOND_NS)._replace(**fields)
        analysis = observe(decode(encode(analysis)), policy, status, interval)
        action, verdict = decide(analysis, policy, status, interval)
        if action is Action.ADVANCE:
            status = replace(status, step=status.step + 1, share=policy.share_at(status.step + 1))
        elif action is not Action.WAIT:
            return f"{now_s} {action.value}: {verdict}"
    raise AssertionError("undecided")


def good(_revision: int, _bucket: int) -> tuple[int, int]:
    return 30, 0


def bad(revision: int, _bucket: int) -> tuple[int, int]:
    return 30, 10 * (revision == CANARY)


def test_verdicts_state_their_numbers() -> None:
    assert run(good) == (
        "180 promote: revision 2 responded successfully to 3780 of 3780 requests (100.0%) in 180 "
        "s, compared with 7020 of 7020 requests (100.0%) for revision 1; p99 latency was 5 ms, "
        "compared with 5 ms"
    )
    assert run(bad) == (
        "20 roll back: revision 2 failed 40 of 120 requests (33.3%) in the last 20 s, compared "
        "with 0 of 1080 requests (0.0%) for revision 1"
    )


def test_no_requests_differ_from_no_data() -> None:
    reason = "too few requests were successful; no requests in 600 s"
    for min_requests in (0, 300):
        policy = replace(AUTOMATIC, min_requests=min_requests)
        assert run(lambda *_: (0, 0), policy) == f"600 pause: no evidence: {reason}"
    assert run(lambda *_: (0, 0), ON_HEALTH).endswith(f"only health was judged, because {reason}")
    assert run(lambda _, n: (n in (0, 10), 0)).startswith("600 promote: judged by 60 requests only")
    assert run(good, silent_s=range(2000)) == "600 pause: no data from any router for 600 s"
    assert "pause: no data from some" in run(lambda *_: (0, 0), ON_HEALTH, is_complete=False)
    assert run(good, silent_s=range(50, 150)).startswith("280 promote")


def test_a_service_without_routes_is_promoted_only_on_request() -> None:
    assert run(good, buckets=(), health_only_reason="x") == "30 pause: no evidence: x"
    verdict = run(good, ON_HEALTH, buckets=(), health_only_reason="x")
    assert verdict.startswith("180 promote: revision 2 was healthy for 180 s; only health")
    assert "pause: no healthy" in run(good, buckets=(), health_only_reason="x", task_age_ns=None)


def test_a_canary_that_completes_nothing_is_never_promoted() -> None:
    hanging = run(lambda revision, _: (30 * (revision == STABLE), 0))
    assert hanging.startswith("30 roll back: revision 2 completed 0 requests in 30 s")
    assert "withdraw: inconclusive: the canary completed" in run(lambda _, n: (30 * (n == 19), 0))


def test_one_failing_client_is_excused_only_by_other_clients() -> None:
    assert run(lambda _, n: (30, 30 * (n == 0))).startswith("180 promote")
    for clients in ({0: (30, 10)}, {0: (30, 10), 19: (30, 0)}):
        assert run(of_clients(clients)).startswith("600 withdraw: inconclusive")


def of_clients(clients: dict[int, tuple[int, int]]) -> Traffic:
    return lambda _, bucket: clients.get(bucket, (0, 0))


def test_busier_clients_on_the_canary_are_not_evidence() -> None:
    assert run(lambda _, n: (500, 10) if n < 2 else (50, 1)).startswith("180 promote")


@pytest.mark.parametrize(("share", "result"), [(5, "20 roll back"), (100, "600 withdraw")])
def test_extreme_shares(share: int, result: str) -> None:
    policy = replace(AUTOMATIC, steps=(CanaryStep(share=share, duration_ns=100 * SECOND_NS),))
    assert run(bad, policy).startswith(result)
    assert run(good, policy).startswith("100 promote")


def test_latency_is_judged_after_the_warmup() -> None:
    def judge(workload: Workload, **settings: Any) -> Action:
        return simulate_release(Random(1), workload, replace(AUTOMATIC, **settings)).decision.action

    slow, cold = Workload(50, slowdown=5), Workload(50, has_slow_start=True)
    assert "had a latency above" in simulate_release(Random(1), slow).decision.verdict
    assert judge(slow) is judge(cold, warmup_ns=0) is Action.WITHDRAW
    assert judge(cold) is judge(slow, judges_latency=False) is Action.PROMOTE
    assert judge(Workload(50, 0.02, slowdown=2, has_outage=True)) is Action.PROMOTE
