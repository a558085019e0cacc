"""Decides when an automatic canary advances, is promoted, is paused or is rolled back.

A promotion needs successful requests, and a rollback needs server errors for complete requests.
Other signs of a regression **withdraw** the canary: it pauses, and loses its traffic. Without
evidence either way, it pauses with its share.

All durations count only the time for which there are metrics, so neither missing data nor a jump of
the clock can promote a release. `bench.canary` measures how often the decisions are right.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from typing import NamedTuple

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.livemetrics import BucketCounts
from skep.domain.rows.analysis import CanaryAnalysis, CanaryEvidence, RevisionTally
from skep.domain.rows.canary import CanaryPhase, CanaryStatus
from skep.domain.spec.canary import (
    BUCKET_SHARE,
    BUCKETS,
    FULL_SHARE,
    CanaryPolicy,
)
from skep.manager.controllers.analysis.core import dependents, evidence, shortfalls, verdicts
from skep.manager.controllers.analysis.core.dependents import Observation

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
# A client can aim its requests at the canary with a cookie. A rollback therefore needs this many
# errors among the requests without one, beyond this many times the stable revision's rate.
MIN_ASSIGNED_ERRORS, TOLERATED_ASSIGNED_RATIO = 3, 2
# A canary with more than these fractions of excess errors, or of 4xx responses and redirects, is
# also compared by volume. Good sites have many of the latter, and their clients differ in activity.
MAX_MASKED_ERROR_RATIO, MAX_MASKED_RATIO = 0.2, 0.9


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
    dependents: Observation | None = None
    """Set instead of `buckets` for a service that is judged by its dependents."""


class Action(enum.Enum):
    """What to do with a release."""

    WAIT = "wait"
    ADVANCE = "advance"
    PROMOTE = "promote"
    PAUSE = "pause"
    WITHDRAW = "withdraw"
    ROLL_BACK = "roll back"


class Decision(NamedTuple):
    """An action and, unless it is WAIT or ADVANCE, its reason."""

    action: Action
    verdict: str = ""


def observe(
    analysis: CanaryAnalysis, policy: CanaryPolicy, status: CanaryStatus, interval: Interval
) -> CanaryAnalysis:
    """Return the analysis after an interval. Nothing counts until the canary has a share."""
    seen = interval.dependents
    if not status.share:
        has_baseline = seen and seen.is_reported and not (status.is_held or analysis.observed_ns)
        return dependents.set_baseline(analysis, seen) if seen and has_baseline else analysis
    if analysis.step != status.step:
        analysis = replace(analysis, step=status.step, step_observed_ns=0)
    is_counted = any(counts.revision == status.revision for counts in interval.buckets)
    is_counted = is_counted or (seen is not None and seen.is_reported)
    if interval.task_age_ns is None or not (is_counted or interval.health_only_reason):
        return replace(analysis, unobserved_ns=analysis.unobserved_ns + interval.span_ns)
    if seen is not None:
        analysis = dependents.add_interval(analysis, seen, status.share, interval.span_ns)
    elif is_counted:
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

    A paused release can still be withdrawn or rolled back, but only a user can promote it.
    """
    if regression := _find_regression(analysis, policy, status):
        return regression
    if status.is_held or status.phase is not CanaryPhase.RUNNING:
        return Decision(Action.WAIT)
    if analysis.unobserved_ns >= max(policy.timeout_ns, MIN_UNOBSERVED_NS):
        return Decision(Action.PAUSE, summarize(analysis, status, interval))
    step, *remaining = policy.effective_steps[status.step :] or policy.effective_steps[-1:]
    if analysis.unobserved_ns or analysis.step_observed_ns < step.duration_ns:
        return Decision(Action.WAIT)
    is_health_only = bool(interval.health_only_reason) and not analysis.evidence
    # A larger share would only expose more clients to a revision that nobody observes.
    if is_health_only and not (remaining and policy.promotes_on_health):
        return _decide_without_evidence(analysis, policy, status, interval.health_only_reason)
    return Decision(Action.ADVANCE) if remaining else _conclude(analysis, policy, status)


def summarize(analysis: CanaryAnalysis, status: CanaryStatus, interval: Interval) -> str:
    """Describe the results so far, and distinguish no requests from no data."""
    if analysis.unobserved_ns:
        missing = "healthy canary task" if interval.task_age_ns is None else "data from any router"
        return f"no {missing} for {verdicts.format_seconds(analysis.unobserved_ns)}"
    if interval.health_only_reason:
        return f"only health can be judged, because {interval.health_only_reason}"
    return verdicts.compare_successes(analysis, status)


def _find_regression(
    analysis: CanaryAnalysis, policy: CanaryPolicy, status: CanaryStatus
) -> Decision | None:
    """Return the decision for a canary that is significantly worse, or None if it is not."""
    if _is_hanging(analysis, policy, status):
        return Decision(Action.ROLL_BACK, verdicts.describe_hanging(analysis, status))
    for entries, finding in _list_tests(analysis):
        suspicion = evidence.find_suspicion(entries)
        if suspicion.score < evidence.LIMIT:
            continue
        verdict = verdicts.describe_window(analysis, status, suspicion, finding)
        if _may_be_fabricated(analysis, entries, suspicion):
            return Decision(Action.WITHDRAW, verdict)
        if not _is_beyond_clients(analysis):
            return Decision(Action.WITHDRAW, f"{verdict}; those clients may have chosen the canary")
        return Decision(Action.ROLL_BACK, verdict)
    is_confirmed = analysis.observed_ns >= max(shortfalls.CONFIRMED_NS, policy.warmup_ns)
    if is_confirmed and (shortfall := shortfalls.find_shortfall(analysis, status)):
        return Decision(Action.WITHDRAW, shortfall)
    return None


def _list_tests(analysis: CanaryAnalysis) -> list[tuple[Sequence[CanaryEvidence], str]]:
    """Return the state of each test, and what its bad requests are, as in `describe_window`."""
    rejected = "had a 4xx response or a disconnect in"
    return [
        (analysis.evidence, "failed"),
        (analysis.rejections, "had no successful response to" if analysis.dependents else rejected),
        (analysis.redirects, "redirected"),
    ]


def _may_be_fabricated(
    analysis: CanaryAnalysis, entries: Sequence[CanaryEvidence], suspicion: evidence.Suspicion
) -> bool:
    """Return whether a test's evidence is anything but the canary's own server errors.

    That includes latency, to which a client adds by uploading or downloading slowly.
    """
    is_errors = entries is analysis.evidence and suspicion.criterion is None
    return not is_errors or analysis.dependents is not None


def _is_beyond_clients(analysis: CanaryAnalysis) -> bool:
    """Return whether the canary also fails the requests that no client could aim at it."""
    return analysis.assigned_errors >= MIN_ASSIGNED_ERRORS


def _add_requests(
    analysis: CanaryAnalysis, status: CanaryStatus, interval: Interval, judge_latency: bool
) -> CanaryAnalysis:
    if analysis.share != status.share:
        numbers = status.bucket_order[: status.share // BUCKET_SHARE]
        analysis = replace(
            analysis,
            share=status.share,
            evidence=evidence.start_share(analysis.evidence, numbers),
            rejections=evidence.start_share(analysis.rejections, numbers),
            redirects=evidence.start_share(analysis.redirects, numbers),
        )
    active = [c for c in interval.buckets if c.requests and 0 <= c.bucket < BUCKETS]
    if not active:
        return analysis
    canary = [counts for counts in active if counts.revision == status.revision]
    stable = [counts for counts in active if counts.revision == status.stable_revision]
    total = sum(counts.requests for counts in (*canary, *stable))
    end_ns = analysis.observed_ns + interval.span_ns
    exposure = evidence.Exposure(end_ns, interval.span_ns, interval.task_ratio)
    odds = status.share / max(FULL_SHARE - status.share, 1)
    successes = sum(counts.successes for counts in stable)
    new, old = (sum(c.errors - c.chosen_errors for c in side) for side in (canary, stable))
    excess = analysis.assigned_errors + new - TOLERATED_ASSIGNED_RATIO * odds * old

    def test(
        entries: Sequence[CanaryEvidence], count: Callable[[BucketCounts], int]
    ) -> tuple[CanaryEvidence, ...]:
        first, second = ([replace(c, errors=count(c)) for c in side] for side in (canary, stable))
        return evidence.add_interval(entries, first, second, exposure, judge_latency=False)

    return replace(
        analysis,
        canary=_tally(analysis.canary, canary, judge_latency),
        stable=_tally(analysis.stable, stable, judge_latency),
        expected_requests=analysis.expected_requests + total * status.share / FULL_SHARE,
        expected_successes=analysis.expected_successes + successes * odds,
        assigned_errors=max(excess, 0.0),
        rejections=test(analysis.rejections, lambda counts: counts.rejected),
        redirects=test(analysis.redirects, lambda counts: counts.redirects),
        evidence=evidence.add_interval(
            analysis.evidence, canary, stable, exposure, judge_latency=judge_latency
        ),
    )


def _tally(
    tally: RevisionTally, buckets: Sequence[BucketCounts], judge_latency: bool
) -> RevisionTally:
    by_bucket = list(tally.by_bucket or (0,) * BUCKETS)
    successes = list(tally.successes_by_bucket or (0,) * BUCKETS)
    for counts in buckets:
        by_bucket[counts.bucket] += counts.requests
        successes[counts.bucket] += counts.successes
    histograms = [counts.latencies for counts in buckets] if judge_latency else []
    return RevisionTally(
        requests=sum(by_bucket),
        errors=tally.errors + sum(counts.errors for counts in buckets),
        latencies=evidence.sum_columns((tally.latencies, *histograms)),
        by_bucket=tuple(by_bucket),
        successes_by_bucket=tuple(successes),
        rejected=tally.rejected + sum(counts.rejected for counts in buckets),
        redirects=tally.redirects + sum(counts.redirects for counts in buckets),
        unknown=tally.unknown + sum(counts.unknown for counts in buckets),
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
    served, gap = analysis.canary.served, ""
    if (tally := analysis.dependents) is None:
        doubt = _find_doubt(analysis, policy, status)
    else:
        served, doubt = (
            round(analysis.expected_successes),
            dependents.find_doubt(analysis, status, tally),
        )
        gap = dependents.find_gap(tally, policy.min_requests)
    results = verdicts.describe_results(analysis, status)
    if not (doubt or gap) and served >= max(policy.min_requests, 1):
        return Decision(Action.PROMOTE, results)
    if analysis.observed_ns < policy.timeout_ns:
        return Decision(Action.WAIT)
    if doubt:
        return Decision(Action.WITHDRAW, f"inconclusive: {doubt}")
    if analysis.incomplete_ns > analysis.observed_ns / 2:
        return Decision(Action.PAUSE, f"no data from some routers; {results}")
    if gap or served < max(policy.min_requests / 10, MIN_BASELINE_REQUESTS):
        gap = gap or "too few requests were successful"
        comparison = verdicts.compare_successes(analysis, status)
        return _decide_without_evidence(analysis, policy, status, f"{gap}; {comparison}")
    caveat = f"judged by {served} requests only (min_requests is {policy.min_requests})"
    return Decision(Action.PROMOTE, f"{caveat}; {results}")


def _decide_without_evidence(
    analysis: CanaryAnalysis, policy: CanaryPolicy, status: CanaryStatus, reason: str
) -> Decision:
    if not policy.promotes_on_health:
        return Decision(Action.PAUSE, f"no evidence: {reason}")
    period = verdicts.format_seconds(analysis.observed_ns)
    verdict = f"revision {status.revision} was healthy for {period}; only health was judged"
    return Decision(Action.PROMOTE, f"{verdict}, because {reason}")


def _find_doubt(analysis: CanaryAnalysis, policy: CanaryPolicy, status: CanaryStatus) -> str:
    """Return a sign of a regression that the tests have not proven, or ""."""
    canary, results = analysis.canary, verdicts.compare_successes(analysis, status)
    # One failing client is excused only if enough other requests show that the canary works.
    others = canary.requests - max(canary.by_bucket, default=0)
    is_excused = others >= max(policy.min_requests / 10, MIN_BASELINE_REQUESTS)
    for entries, finding in _list_tests(analysis):
        suspicion = evidence.find_suspicion(
            entries if is_excused else entries[:1], include_raw=True
        )
        if suspicion.score >= evidence.LIMIT / 2:
            return verdicts.describe_window(analysis, status, suspicion, finding)
    if (
        analysis.stable.requests < MIN_BASELINE_REQUESTS
        and canary.errors > MAX_UNCOMPARED_ERROR_RATIO * canary.requests
    ):
        return f"too few stable requests for a comparison; {results}"
    # Failures that a client aims at the stable revision hide the canary's from the tests.
    may_be_masked = (
        analysis.assigned_errors > MAX_MASKED_ERROR_RATIO * canary.known
        or canary.rejected + canary.redirects > MAX_MASKED_RATIO * canary.known
    )
    if may_be_masked and evidence.is_short_of(canary.successes, analysis.expected_successes):
        return f"the canary had far fewer successful responses than its share; {results}"
    if shortfall := shortfalls.find_shortfall(analysis, status):
        return shortfall
    if canary.requests >= policy.min_requests:
        return ""
    if canary.requests < int(MIN_SHARE_FRACTION * analysis.expected_requests):
        return f"the canary completed far fewer requests than its share; {results}"
    return ""
