"""Decides when an automatic canary advances, is promoted, is paused or is rolled back.

All durations count only the time for which there are metrics, so neither missing data nor a jump of
the clock can promote a release. `bench.canary` measures how often the decisions are right.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import NamedTuple

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.livemetrics import BucketCounts
from skep.domain.rows.analysis import CanaryAnalysis, RevisionTally
from skep.domain.rows.canary import CanaryPhase, CanaryStatus
from skep.domain.spec.canary import (
    BUCKET_SHARE,
    BUCKETS,
    FULL_SHARE,
    CanaryPolicy,
    LowTrafficAction,
)
from skep.manager.controllers.analysis.core import evidence, verdicts

PERIOD_S = 3.0
"""The interval between observations. On a busy service, it determines the harm of a bad release."""
# A leader change or a router restart must not pause a release that has a short timeout.
MIN_UNOBSERVED_NS = 60 * SECOND_NS
# A canary counts as hanging if it has completed nothing in this time, or in its warm-up if that is
# longer, while every stable bucket has completed this many requests.
HANGING_NS, HANGING_REQUESTS = 15 * SECOND_NS, 5
# A canary with less than this fraction of its share may be failing in a way that is not counted.
MIN_SHARE_FRACTION = 0.1
# With fewer stable requests there is no baseline, and the canary may have at most this error ratio.
MIN_BASELINE_REQUESTS, MAX_UNCOMPARED_ERROR_RATIO = 20, 0.05


class Interval(NamedTuple):
    """What the leader has observed of a release since its previous observation."""

    span_ns: int
    buckets: Sequence[BucketCounts] = ()
    """The new requests. A router that reports lists its buckets even if they had no requests."""
    task_age_ns: int | None = None
    """How long the youngest canary task has been healthy, or None if no task is serving."""
    is_complete: bool = True
    """Whether every router has reported."""
    health_only_reason: str = ""
    """If set, why the service has no requests to judge."""
    task_ratio: float = 0.0
    """As in `evidence.Exposure`."""


class Action(enum.Enum):
    """What to do with a release."""

    WAIT = "wait"
    ADVANCE = "advance"
    PROMOTE = "promote"
    PAUSE = "pause"
    ROLL_BACK = "roll back"


class Decision(NamedTuple):
    """An action and, unless it is WAIT or ADVANCE, its reason."""

    action: Action
    verdict: str = ""


def observe(
    analysis: CanaryAnalysis, policy: CanaryPolicy, status: CanaryStatus, interval: Interval
) -> CanaryAnalysis:
    """Return the analysis after an interval. Nothing counts until the canary has a share."""
    if not status.share:
        return analysis
    if analysis.step != status.step:
        analysis = replace(analysis, step=status.step, step_observed_ns=0)
    is_counted = any(counts.revision == status.revision for counts in interval.buckets)
    if interval.task_age_ns is None or not (is_counted or interval.health_only_reason):
        return replace(analysis, unobserved_ns=analysis.unobserved_ns + interval.span_ns)
    if is_counted:
        # Caches and JIT compilers warm up only once there are requests.
        age_ns = min(interval.task_age_ns - interval.span_ns, analysis.observed_ns)
        is_warm = max(age_ns, 0) >= policy.warmup_ns
        analysis = _add_requests(analysis, status, interval, policy.judges_latency and is_warm)
    has_step_share = status.phase is CanaryPhase.RUNNING
    return replace(
        analysis,
        observed_ns=analysis.observed_ns + interval.span_ns,
        step_observed_ns=analysis.step_observed_ns + (interval.span_ns if has_step_share else 0),
        incomplete_ns=analysis.incomplete_ns + (0 if interval.is_complete else interval.span_ns),
        unobserved_ns=0,
    )


def decide(
    analysis: CanaryAnalysis, policy: CanaryPolicy, status: CanaryStatus, interval: Interval
) -> Decision:
    """Return the next action, given the result of `observe` for `interval`.

    A paused release can still be rolled back, but only a user can promote it.
    """
    suspicion = evidence.find_suspicion(analysis.evidence)
    if suspicion.score >= evidence.LIMIT:
        return Decision(Action.ROLL_BACK, verdicts.describe_window(analysis, status, suspicion))
    if _is_hanging(analysis, policy, status):
        return Decision(Action.ROLL_BACK, verdicts.describe_hanging(analysis, status))
    if status.is_held or status.phase is not CanaryPhase.RUNNING:
        return Decision(Action.WAIT)
    if analysis.unobserved_ns >= max(policy.timeout_ns, MIN_UNOBSERVED_NS):
        return Decision(Action.PAUSE, summarize(analysis, status, interval))
    step, *remaining = policy.effective_steps[status.step :] or policy.effective_steps[-1:]
    if analysis.unobserved_ns or analysis.step_observed_ns < step.duration_ns:
        return Decision(Action.WAIT)
    if remaining:
        return Decision(Action.ADVANCE)
    if interval.health_only_reason and not analysis.evidence:
        return Decision(Action.PROMOTE, summarize(analysis, status, interval))
    return _conclude(analysis, policy, status)


def summarize(analysis: CanaryAnalysis, status: CanaryStatus, interval: Interval) -> str:
    """Describe the results so far, and distinguish no requests from no data."""
    if analysis.unobserved_ns:
        missing = "healthy canary task" if interval.task_age_ns is None else "data from any router"
        return f"no {missing} for {verdicts.format_seconds(analysis.unobserved_ns)}"
    if interval.health_only_reason:
        return (
            f"revision {status.revision} was healthy for "
            f"{verdicts.format_seconds(analysis.observed_ns)}; only health was judged, because "
            f"{interval.health_only_reason}"
        )
    return verdicts.compare(analysis, status)


def _add_requests(
    analysis: CanaryAnalysis, status: CanaryStatus, interval: Interval, judge_latency: bool
) -> CanaryAnalysis:
    if analysis.share != status.share:
        numbers = status.bucket_order[: status.share // BUCKET_SHARE]
        entries = evidence.start_share(analysis.evidence, numbers)
        analysis = replace(analysis, share=status.share, evidence=entries)
    active = [c for c in interval.buckets if c.requests and 0 <= c.bucket < BUCKETS]
    if not active:
        return analysis
    canary = [counts for counts in active if counts.revision == status.revision]
    stable = [counts for counts in active if counts.revision == status.stable_revision]
    total = sum(counts.requests for counts in (*canary, *stable))
    end_ns = analysis.observed_ns + interval.span_ns
    exposure = evidence.Exposure(end_ns, interval.span_ns, interval.task_ratio)
    return replace(
        analysis,
        canary=_tally(analysis.canary, canary, judge_latency),
        stable=_tally(analysis.stable, stable, judge_latency),
        expected_requests=analysis.expected_requests + total * status.share / FULL_SHARE,
        evidence=evidence.add_interval(
            analysis.evidence, canary, stable, exposure, judge_latency=judge_latency
        ),
    )


def _tally(
    tally: RevisionTally, buckets: Sequence[BucketCounts], judge_latency: bool
) -> RevisionTally:
    by_bucket = list(tally.by_bucket or (0,) * BUCKETS)
    for counts in buckets:
        by_bucket[counts.bucket] += counts.requests
    histograms = [counts.latencies for counts in buckets] if judge_latency else []
    return RevisionTally(
        requests=sum(by_bucket),
        errors=tally.errors + sum(counts.errors for counts in buckets),
        latencies=evidence.sum_columns((tally.latencies, *histograms)),
        by_bucket=tuple(by_bucket),
        streams=tally.streams + sum(counts.requests - sum(counts.latencies) for counts in buckets),
    )


def _is_hanging(analysis: CanaryAnalysis, policy: CanaryPolicy, status: CanaryStatus) -> bool:
    """Return whether the canary must have received requests, but has completed none.

    Routers count a request only when it ends, so clients without a timeout cause no errors. That
    clients occupy all buckets except two or more specific ones is too unlikely to be chance.
    """
    count = status.share // BUCKET_SHARE
    return (
        analysis.canary.requests == 0 < analysis.stable.requests
        and count > 1
        and analysis.observed_ns >= max(policy.warmup_ns, HANGING_NS)
        and sum(n >= HANGING_REQUESTS for n in analysis.stable.by_bucket)
        >= max(BUCKETS - count, BUCKETS // 2)
    )


def _conclude(analysis: CanaryAnalysis, policy: CanaryPolicy, status: CanaryStatus) -> Decision:
    """Decide a release that has completed its last step."""
    requests = analysis.canary.requests
    doubt = _find_doubt(analysis, policy, status)
    if (doubt or requests < policy.min_requests) and analysis.observed_ns < policy.timeout_ns:
        return Decision(Action.WAIT)
    if doubt:
        return Decision(Action.PAUSE, f"inconclusive: {doubt}")
    results = verdicts.describe_results(analysis, status)
    if requests >= policy.min_requests:
        return Decision(Action.PROMOTE, results)
    return Decision(
        Action.PROMOTE if policy.on_low_traffic is LowTrafficAction.PROMOTE else Action.PAUSE,
        f"judged by {requests} requests only (min_requests is {policy.min_requests}); {results}",
    )


def _find_doubt(analysis: CanaryAnalysis, policy: CanaryPolicy, status: CanaryStatus) -> str:
    """Return why the absence of a proven regression does not justify a promotion, or ""."""
    canary, results = analysis.canary, verdicts.compare(analysis, status)
    suspicion = evidence.find_suspicion(analysis.evidence, include_raw=True)
    # One failing client is excused only if enough other requests show that the canary works.
    others = canary.requests - max(canary.by_bucket, default=0)
    if others < max(policy.min_requests / 10, MIN_BASELINE_REQUESTS):
        suspicion = evidence.find_suspicion(analysis.evidence[:1], include_raw=True)
    if suspicion.score >= evidence.LIMIT / 2:
        return verdicts.describe_window(analysis, status, suspicion)
    if (
        analysis.stable.requests < MIN_BASELINE_REQUESTS
        and canary.errors > MAX_UNCOMPARED_ERROR_RATIO * canary.requests
    ):
        return f"too few stable requests for a comparison; {results}"
    if canary.requests >= policy.min_requests:
        return ""
    if canary.requests < int(MIN_SHARE_FRACTION * analysis.expected_requests):
        return f"the canary completed far fewer requests than its share; {results}"
    if analysis.incomplete_ns > analysis.observed_ns / 2:
        return f"no data from some routers; {results}"
    return ""
