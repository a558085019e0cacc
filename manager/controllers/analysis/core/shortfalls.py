"""Detects a canary that delivers too little, where counting its bad requests does not show it.

Routers do not count a response that is interrupted, or a request that never ends. And if many of
the stable revision's responses are redirects or 4xx, the canary cannot have several times as many.
Clients can cause both shortfalls, so they never roll a release back.
"""

from __future__ import annotations

import statistics

from skep.domain.base import SECOND_NS
from skep.domain.rows.analysis import CanaryAnalysis
from skep.domain.rows.canary import CanaryStatus
from skep.domain.spec.canary import BUCKET_SHARE
from skep.manager.controllers.analysis.core import evidence, verdicts

CONFIRMED_NS = 60 * SECOND_NS
"""Earlier in a release, a shortfall may be one backlog, and only delays the promotion."""
# With fewer buckets, the activity of their clients can explain a shortfall.
MIN_CANARY_BUCKETS, MIN_STABLE_BUCKETS = 2, 5
# The canary lacks successes if it has less than this fraction of at least this many.
MIN_SUCCESS_FRACTION, MIN_EXPECTED_SUCCESSES = 0.5, 20


def find_shortfall(analysis: CanaryAnalysis, status: CanaryStatus) -> str:
    """Describe what the canary has failed to deliver, or return ""."""
    # Errors have their own test, which allows for backlogs and can roll the canary back.
    excused = analysis.canary.successes + analysis.canary.errors
    if (expected := _estimate_successes(analysis)) >= MIN_EXPECTED_SUCCESSES and (
        excused < MIN_SUCCESS_FRACTION * expected
    ):
        return verdicts.compare_successes(analysis, status)
    due = _count_due_successes(analysis, status)
    if evidence.is_short_of(excused, due):
        is_missing = evidence.is_short_of(analysis.canary.requests, due)
        hint = "; responses that are interrupted or never end are not counted" if is_missing else ""
        return (
            f"revision {status.revision} had {analysis.canary.successes} successful responses in "
            f"{verdicts.format_seconds(analysis.observed_ns)}, where revision "
            f"{status.stable_revision} had at least {due} for the same share{hint}"
        )
    return ""


def _estimate_successes(analysis: CanaryAnalysis) -> float:
    """Return the successes that the canary's share, or its requests if fewer, should bring."""
    canary, stable = analysis.canary, analysis.stable
    # One client may send only requests that cannot succeed.
    others = canary.known - max(canary.by_bucket, default=0)
    return min(analysis.expected_successes, others * stable.successes / max(stable.known, 1))


def _count_due_successes(analysis: CanaryAnalysis, status: CanaryStatus) -> int:
    """Return the canary's successes if it had only the quietest of the stable revision's buckets.

    A client cannot lower this number, as it can lower the stable revision's ratio of successes.
    """
    count, stable = status.share // BUCKET_SHARE, analysis.stable.successes_by_bucket
    own, others = status.bucket_order[:count], status.bucket_order[count:]
    if not stable or len(own) < MIN_CANARY_BUCKETS or len(others) < MIN_STABLE_BUCKETS:
        return 0
    counts = [stable[number] for number in others]
    # The more the buckets differ, the quieter the canary's may be by chance.
    quietest = min(counts) - (statistics.median_low(counts) - min(counts)) // 2
    # The stable revision served some of the canary's buckets in earlier steps.
    return max(sum(quietest - stable[number] for number in own), 0)
