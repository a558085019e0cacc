"""Simulated traffic for a canary release, which the production code judges.

Requests arrive as a Poisson process and are independent, except for those of the failing client.
Their latency is log-normal. Shared by the unit tests, the simulator and `bench.canary`.
"""

from __future__ import annotations

import bisect
import functools
import itertools
import math
from collections.abc import Callable, Sequence
from random import Random
from statistics import NormalDist
from typing import NamedTuple

from skep.domain.base import SECOND_NS, replace
from skep.domain.canary_tasks import count_canary_tasks, count_stable_tasks
from skep.domain.messages.history import LATENCY_BOUNDS_S
from skep.domain.messages.livemetrics import BucketCounts
from skep.domain.rows.analysis import CanaryAnalysis
from skep.domain.rows.canary import CanaryPhase, CanaryStatus
from skep.domain.spec.canary import BUCKET_SHARE, BUCKETS, CanaryPolicy, UpdateStrategy
from skep.domain.spec.service import HttpRoute, RunSpec, ServiceSpec, TaskSpec
from skep.manager.controllers.analysis.core.judge import (
    PERIOD_S,
    Action,
    Decision,
    Interval,
    decide,
    observe,
)

STABLE, CANARY = 1, 2
AUTOMATIC = CanaryPolicy(strategy=UpdateStrategy.CANARY)
MEDIAN_S, SIGMA = 0.05, 0.8
OUTAGE_S, SLOW_START_S, SLOW_START_FACTOR = 30.0, 30.0, 10.0
_ROUTED = ServiceSpec(
    name="web",
    task=TaskSpec(run=RunSpec(command=("web",))),
    routes=(HttpRoute(host="example.org", port=80),),
)


class Workload(NamedTuple):
    """The requests of a service, and how its revisions respond."""

    requests_per_s: float
    baseline: float = 0.005
    """The error ratio of both revisions."""
    canary_errors: float = 0.0
    """The fraction of the canary's requests that it fails in addition."""
    slowdown: float = 1.0
    has_outage: bool = False
    """Whether all requests fail for 30 s, at a random time."""
    has_failing_client: bool = False
    """Whether a client in a random bucket also sends one failing request per second."""
    has_slow_start: bool = False


class Layout(NamedTuple):
    """The canary's percentage of requests, and the numbers of tasks that get traffic."""

    share: int
    stable_tasks: int
    canary_tasks: int


class Outcome(NamedTuple):
    """The result of a simulated release."""

    decision: Decision
    duration_s: float
    harmed: int
    """The canary's failed requests, including those of one interval after the decision."""


def start_release(policy: CanaryPolicy, order: Sequence[int] = range(BUCKETS)) -> CanaryStatus:
    """Return the status of a release in its first step."""
    return CanaryStatus(
        revision=CANARY,
        stable_revision=STABLE,
        phase=CanaryPhase.RUNNING,
        share=policy.share_at(0),
        bucket_order=tuple(order),
    )


def simulate_release(rng: Random, workload: Workload, policy: CanaryPolicy = AUTOMATIC) -> Outcome:
    """Run one release until it is promoted, paused or rolled back."""
    outage_at_s = rng.uniform(0, 150) if workload.has_outage else math.inf
    failing_bucket = rng.randrange(BUCKETS) if workload.has_failing_client else None
    mean = workload.requests_per_s * PERIOD_S / BUCKETS

    def draw_interval(at_s: float, layout: Layout) -> list[BucketCounts]:
        baseline = 1.0 if 0 <= at_s - outage_at_s < OUTAGE_S else workload.baseline
        errors = baseline + (1 - baseline) * workload.canary_errors
        is_cold = workload.has_slow_start and at_s < SLOW_START_S
        slowdown = SLOW_START_FACTOR if is_cold else workload.slowdown
        count = layout.share // BUCKET_SHARE
        buckets = [draw_bucket(rng, (CANARY, n), mean, errors, slowdown) for n in range(count)]
        buckets += [draw_bucket(rng, (STABLE, n), mean, baseline) for n in range(count, BUCKETS)]
        if failing_bucket is not None:
            owner = (buckets[failing_bucket].revision, failing_bucket)
            failures = draw_bucket(rng, owner, PERIOD_S, 1.0)
            # Routers report no latency for failed requests.
            buckets.append(replace(failures, latencies=(0,) * len(failures.latencies)))
        return buckets

    return judge_release(draw_interval, policy, replicas=1)


def judge_release(
    draw_interval: Callable[[float, Layout], list[BucketCounts]],
    policy: CanaryPolicy,
    replicas: int,
) -> Outcome:
    """Run a release with the production task counts and judge.

    `draw_interval` returns the requests of the interval that starts at the given time.
    """
    status, analysis = start_release(policy), CanaryAnalysis()
    spec = replace(_ROUTED, replicas=replicas, canary=policy)
    now_s, started_at_s, layout = 0.0, 0.0, Layout(0, 0, 0)
    while True:
        if layout.share != status.share:
            count = count_canary_tasks(spec, replicas, status.step)
            started_at_s = now_s if count > layout.canary_tasks else started_at_s
            layout = Layout(status.share, count_stable_tasks(spec, status.share) or replicas, count)
        buckets = draw_interval(now_s, layout)
        now_s += PERIOD_S
        interval = Interval(
            int(PERIOD_S * SECOND_NS),
            buckets,
            int((now_s - started_at_s) * SECOND_NS),
            task_ratio=layout.stable_tasks / layout.canary_tasks,
        )
        analysis = observe(analysis, policy, status, interval)
        decision = decide(analysis, policy, status, interval)
        if decision.action is Action.ADVANCE:
            status = replace(status, step=status.step + 1, share=policy.share_at(status.step + 1))
        elif decision.action is not Action.WAIT:
            late = sum(c.errors for c in draw_interval(now_s, layout) if c.revision == CANARY)
            return Outcome(decision, now_s, analysis.canary.errors + late)


def draw_bucket(
    rng: Random, owner: tuple[int, int], mean: float, error_ratio: float, slowdown: float = 1.0
) -> BucketCounts:
    """Return `mean` requests on average for `owner`, which is a revision and a bucket number."""
    latencies = tuple([bisect.bisect(cdf, rng.random()) for cdf in _latency_cdfs(mean, slowdown)])
    requests = sum(latencies)
    errors = bisect.bisect(_binomial_cdf(requests, error_ratio), rng.random()) if requests else 0
    return BucketCounts(
        revision=owner[0], bucket=owner[1], requests=requests, errors=errors, latencies=latencies
    )


@functools.cache
def _latency_cdfs(mean: float, slowdown: float) -> list[list[float]]:
    """Return the Poisson distribution of the number of requests in each latency range."""
    normal = NormalDist(math.log(MEDIAN_S * slowdown), SIGMA)
    edges = (0.0, *(normal.cdf(math.log(bound)) for bound in LATENCY_BOUNDS_S), 1.0)
    cdfs = []
    for low, high in itertools.pairwise(edges):
        rate = mean * (high - low)
        masses = [math.exp(-rate)]
        for count in range(1, int(3 * rate) + 12):
            masses.append(masses[-1] * rate / count)
        cdfs.append(list(itertools.accumulate(masses)))
    return cdfs


@functools.cache
def _binomial_cdf(trials: int, chance: float) -> list[float]:
    masses = (
        math.comb(trials, k) * chance**k * (1 - chance) ** (trials - k) for k in range(trials)
    )
    return list(itertools.accumulate(masses))
