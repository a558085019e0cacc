"""States the numbers behind the decisions on a canary."""

from __future__ import annotations

from skep.domain.base import SECOND_NS
from skep.domain.messages.history import LATENCY_BOUNDS_S
from skep.domain.rows.analysis import CanaryAnalysis
from skep.domain.rows.canary import CanaryStatus
from skep.manager.cluster.timeseries.core.quantiles import quantile
from skep.manager.controllers.analysis.core.evidence import Suspicion


def compare(analysis: CanaryAnalysis, status: CanaryStatus) -> str:
    """Compare the errors of both revisions over the whole release."""
    canary, stable, period = analysis.canary, analysis.stable, format_seconds(analysis.observed_ns)
    if not (canary.requests or stable.requests):
        return f"no requests in {period}"
    return (
        f"revision {status.revision} failed {_format_count(canary.errors, canary.requests)} in "
        f"{period}, compared with {_format_count(stable.errors, stable.requests)} for revision "
        f"{status.stable_revision}"
    )


def describe_window(analysis: CanaryAnalysis, status: CanaryStatus, suspicion: Suspicion) -> str:
    """Compare both revisions over the requests that produced a positive score."""
    window, bound = suspicion.window, suspicion.criterion
    assert window is not None, suspicion
    finding = "failed"
    if bound is not None:
        finding = f"had a latency above {_format_ms(LATENCY_BOUNDS_S[bound])} in"
    return (
        f"revision {status.revision} {finding} "
        f"{_format_count(window.canary_bad, window.canary_requests)} in the last "
        f"{format_seconds(analysis.observed_ns - window.since_ns)}, compared with "
        f"{_format_count(window.stable_bad, window.stable_requests)} for revision "
        f"{status.stable_revision}"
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


def _format_count(bad: int, total: int) -> str:
    return f"{bad} of {total} requests" + (f" ({bad / total:.1%})" if total else "")


def _format_ms(duration_s: float) -> str:
    return f"{duration_s * 1000:.0f} ms"
