"""States the numbers behind the decisions on a canary."""

from __future__ import annotations

from skep.domain.base import SECOND_NS
from skep.domain.messages.history import LATENCY_BOUNDS_S
from skep.domain.rows.analysis import CanaryAnalysis, RevisionTally
from skep.domain.rows.canary import CanaryStatus
from skep.manager.cluster.timeseries.core.quantiles import quantile


def compare(analysis: CanaryAnalysis, status: CanaryStatus, bound: int | None = None) -> str:
    """Compare the errors of both revisions, or their requests above `LATENCY_BOUNDS_S[bound]`."""
    period = format_seconds(analysis.observed_ns)
    if not (analysis.canary.requests or analysis.stable.requests):
        return f"no requests in {period}"

    def count(tally: RevisionTally) -> str:
        bad, total = tally.errors, tally.requests
        if bound is not None:
            bad, total = sum(tally.latencies[bound + 1 :]), sum(tally.latencies)
        return f"{bad} of {total} requests" + (f" ({bad / total:.1%})" if total else "")

    finding = f"failed {count(analysis.canary)} in {period}"
    if bound is not None:
        finding = (
            f"had a latency above {_format_ms(LATENCY_BOUNDS_S[bound])} in {count(analysis.canary)}"
        )
    return (
        f"revision {status.revision} {finding}, compared with {count(analysis.stable)} for "
        f"revision {status.stable_revision}"
    )


def describe_results(analysis: CanaryAnalysis, status: CanaryStatus) -> str:
    """Compare both the errors and the latency of the revisions."""
    errors = compare(analysis, status)
    if analysis.canary.streams > analysis.canary.requests / 2:
        errors += "; most were gRPC calls or streams, for which the router misses some failures"
    histograms = (analysis.canary.latencies, analysis.stable.latencies)
    if not all(map(any, histograms)):
        return f"{errors}; latency was not judged"
    canary, stable = (_format_ms(quantile(counts, LATENCY_BOUNDS_S, 0.99)) for counts in histograms)
    return f"{errors}; p99 latency was {canary}, compared with {stable}"


def describe_hanging(analysis: CanaryAnalysis, status: CanaryStatus) -> str:
    """Describe a canary that has not completed any request."""
    return (
        f"revision {status.revision} completed 0 requests in "
        f"{format_seconds(analysis.observed_ns)} with {status.share}% of the traffic, compared "
        f"with {analysis.stable.requests} for revision {status.stable_revision}"
    )


def format_seconds(duration_ns: int) -> str:
    """Format a duration in whole seconds."""
    return f"{duration_ns / SECOND_NS:.0f} s"


def _format_ms(duration_s: float) -> str:
    return f"{duration_s * 1000:.0f} ms"
