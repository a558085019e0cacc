"""States the numbers behind the decisions on a canary."""

from __future__ import annotations

from skep.domain.base import SECOND_NS
from skep.domain.messages.history import LATENCY_BOUNDS_S
from skep.domain.rows.analysis import CanaryAnalysis, DependentsTally
from skep.domain.rows.canary import CanaryStatus
from skep.manager.cluster.timeseries.core.quantiles import quantile
from skep.manager.controllers.analysis.core.evidence import Suspicion


def describe_window(
    analysis: CanaryAnalysis, status: CanaryStatus, suspicion: Suspicion, finding: str
) -> str:
    """Compare both revisions over the requests that produced a positive score.

    `finding` precedes the number of bad requests, unless the score is for latency.
    """
    window, bound = suspicion.window, suspicion.criterion
    assert window is not None, suspicion
    if bound is not None:
        finding = f"had a latency above {_format_ms(LATENCY_BOUNDS_S[bound])} in"
    finding = (
        f"{finding} {_format_ratio(window.canary_bad, window.canary_requests)} in the last "
        f"{format_seconds(analysis.observed_ns - window.since_ns)}"
    )
    if (tally := analysis.dependents) is not None:
        return f"the routes of {', '.join(tally.names)} {finding}; {_describe_baseline(tally)}"
    return (
        f"revision {status.revision} {finding}, compared with "
        f"{_format_ratio(window.stable_bad, window.stable_requests)} for revision "
        f"{status.stable_revision}"
    )


def compare_successes(analysis: CanaryAnalysis, status: CanaryStatus) -> str:
    """Compare the share of successful responses, among the requests with a known result."""
    if analysis.dependents is not None:
        return describe_dependents(analysis, analysis.dependents)
    canary, stable, period = analysis.canary, analysis.stable, format_seconds(analysis.observed_ns)
    if not (canary.requests or stable.requests):
        return f"no requests in {period}"
    if not canary.known:
        finding = f"{canary.unknown} requests, whose results the router cannot see,"
        return (
            f"revision {status.revision} completed {finding if canary.unknown else 'no requests'} "
            f"in {period}, compared with {stable.requests} for revision {status.stable_revision}"
        )
    kinds = (
        (canary.errors, "server errors"),
        (canary.rejected, "4xx responses or disconnects"),
        (canary.redirects, "redirects"),
        (canary.unknown, "not counted, because the result is unknown"),
    )
    details = "".join(f"; {kind}: {count}" for count, kind in kinds if count)
    new = _format_ratio(canary.successes, canary.known, details)
    old = _format_ratio(stable.successes, stable.known)
    return (
        f"revision {status.revision} responded successfully to {new} in {period}, compared with "
        f"{old} for revision {status.stable_revision}"
    )


def describe_dependents(analysis: CanaryAnalysis, tally: DependentsTally) -> str:
    """Compare the share of successful responses on the dependents' routes with that before."""
    routes, period = f"the routes of {', '.join(tally.names)}", format_seconds(analysis.observed_ns)
    if not tally.during.requests:
        return f"{routes} had no requests in {period}"
    during = _format_ratio(tally.during.successes, tally.during.requests)
    return f"{routes} responded successfully to {during} in {period}; {_describe_baseline(tally)}"


def _describe_baseline(tally: DependentsTally) -> str:
    if not tally.before.requests:
        return "they had no requests before the release"
    before = _format_ratio(tally.before.successes, tally.before.requests)
    return f"before the release, they responded successfully to {before}"


def describe_results(analysis: CanaryAnalysis, status: CanaryStatus) -> str:
    """Compare both the responses and the latency of the revisions."""
    errors = compare_successes(analysis, status)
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


def _format_ratio(count: int, total: int, details: str = "") -> str:
    if not total:
        return "no requests with a known result"
    return f"{count} of {total} requests ({count / total:.1%}{details})"


def _format_ms(duration_s: float) -> str:
    return f"{duration_s * 1000:.0f} ms"
