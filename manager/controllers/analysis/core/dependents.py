"""Judges a service without routes by the routes of the services that depend on it.

Those requests cannot be attributed to a revision, so the time before the release stands in for the
stable revision. Anything else may have changed since, so this evidence never rolls a release back.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from skep.domain.base import replace
from skep.domain.messages.livemetrics import BucketCounts
from skep.domain.rows.analysis import CanaryAnalysis, CanaryEvidence, DependentsTally, RouteCounts
from skep.domain.rows.canary import CanaryStatus
from skep.domain.spec.canary import FULL_SHARE
from skep.manager.controllers.analysis.core import evidence, verdicts

MIN_BASELINE_REQUESTS = 20
# Both ratios vary over time. Lower baselines would pause releases for a few unrelated requests.
MIN_ERROR_RATIO, MIN_UNSUCCESSFUL_RATIO = 0.002, 0.04
# Assumed if there were too few requests before the release.
UNKNOWN_ERROR_RATIO = 0.02
# Among more errors than this, those of the canary would not stand out.
MAX_ERROR_RATIO = 0.1
# The baseline enters the tests as a stable revision with this many times the requests.
_BASELINE_WEIGHT = 3
# The canary was called if it had this fraction of the activity that its share would bring, and
# received this many bytes for each required request.
MIN_ACTIVITY_FRACTION, MIN_BYTES_PER_REQUEST = 0.25, 50
# The kernel reports user and system time in ticks of 10 ms, so an idle process can gain two.
MIN_CPU_S = 0.025


class Observation(NamedTuple):
    """What the leader has observed of a service's dependents in one interval."""

    names: tuple[str, ...]
    counts: RouteCounts = RouteCounts()
    earlier: RouteCounts = RouteCounts()
    """The requests of about two minutes before the interval."""
    is_reported: bool = True
    """Whether any router has reported."""
    activity: float = 0.0
    """What all of the service's tasks received or, if that is unknown, their CPU seconds."""
    canary_activity: float = 0.0
    is_in_bytes: bool = False


def set_baseline(analysis: CanaryAnalysis, seen: Observation) -> CanaryAnalysis:
    """Return the analysis of a canary that has had no traffic yet, with the latest baseline."""
    if analysis.dependents is not None and analysis.dependents.is_inherited:
        return analysis
    return replace(analysis, dependents=DependentsTally(names=seen.names, before=seen.earlier))


def add_interval(
    analysis: CanaryAnalysis, seen: Observation, share: int, span_ns: int
) -> CanaryAnalysis:
    """Return the analysis after an interval in which the canary had `share` percent."""
    old = analysis.dependents or DependentsTally(before=seen.earlier)
    exposure = evidence.Exposure(analysis.observed_ns + span_ns, span_ns)
    tally = DependentsTally(
        names=seen.names,
        before=old.before,
        during=old.during.add(seen.counts),
        activity=old.activity + seen.canary_activity,
        expected_activity=old.expected_activity + seen.activity * share / FULL_SHARE,
        is_activity_in_bytes=seen.is_in_bytes if seen.activity else old.is_activity_in_bytes,
    )
    before, counts = old.before, seen.counts
    error_ratio, unsuccessful_ratio = UNKNOWN_ERROR_RATIO, 1.0
    if before.requests >= MIN_BASELINE_REQUESTS:
        error_ratio = _bound_ratio(before.errors, before.requests, MIN_ERROR_RATIO)
        unsuccessful = before.requests - before.successes
        unsuccessful_ratio = _bound_ratio(unsuccessful, before.requests, MIN_UNSUCCESSFUL_RATIO)

    def test(
        entries: Sequence[CanaryEvidence], bad: int, ratio: float
    ) -> tuple[CanaryEvidence, ...]:
        # Rounding the running totals does not lose the fractions of small intervals.
        start, end = (round(ratio * _BASELINE_WEIGHT * t.during.requests) for t in (old, tally))
        during = BucketCounts(revision=0, bucket=0, requests=counts.requests, errors=bad)
        baseline = replace(during, requests=_BASELINE_WEIGHT * counts.requests, errors=end - start)
        entries = entries or evidence.start_share((), (0,))
        return evidence.add_interval(entries, [during], [baseline], exposure, judge_latency=False)

    return replace(
        analysis,
        dependents=tally,
        expected_successes=analysis.expected_successes + counts.successes * share / FULL_SHARE,
        evidence=test(analysis.evidence, counts.errors, error_ratio),
        rejections=test(analysis.rejections, counts.errors + counts.others, unsuccessful_ratio),
    )


def find_doubt(analysis: CanaryAnalysis, status: CanaryStatus, tally: DependentsTally) -> str:
    """Return a sign of a regression that the tests have not proven, or ""."""
    before, during = tally.before, tally.during
    suspicion = evidence.find_suspicion(analysis.evidence, include_raw=True)
    if suspicion.score >= evidence.LIMIT / 2:
        return verdicts.describe_window(analysis, status, suspicion, "failed")
    if before.requests >= MIN_BASELINE_REQUESTS:
        # The tests cannot detect a regression if most requests were never successful.
        deviation = math.sqrt(before.successes * (1 - before.successes / before.requests))
        expected = during.requests * max(before.successes - 2 * deviation, 0) / before.requests
        if evidence.is_short_of(during.successes, expected):
            return verdicts.describe_dependents(analysis, tally)
    return ""


def find_gap(tally: DependentsTally, min_requests: int) -> str:
    """Return why the dependents' requests show nothing about the canary, or ""."""
    during = tally.during
    if not during.successes:
        return ""
    min_bytes = MIN_BYTES_PER_REQUEST * min(min_requests, during.successes / 10)
    minimum = min_bytes if tally.is_activity_in_bytes else MIN_CPU_S
    if tally.activity <= max(MIN_ACTIVITY_FRACTION * tally.expected_activity, minimum):
        return (
            "the new tasks were hardly called, as when callers keep their connections to the "
            "stable tasks"
        )
    if during.errors > MAX_ERROR_RATIO * during.requests:
        return "too many requests fail for a comparison"
    has_baseline = tally.before.requests >= MIN_BASELINE_REQUESTS
    if not has_baseline and during.successes < (1 - MAX_ERROR_RATIO) * during.requests:
        return "there were too few requests before the release for a comparison"
    return ""


def _bound_ratio(bad: int, total: int, minimum: float) -> float:
    """Return the highest ratio of bad requests that the baseline plausibly has."""
    return min(max((bad + 2 * math.sqrt(bad) + 2) / total, minimum), 1.0)
