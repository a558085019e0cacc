"""What the leader has measured of an automatic canary. A new leader continues from here."""

from __future__ import annotations

from skep.domain.base import Struct


class RouteCounts(Struct, frozen=True, kw_only=True):
    """The results of requests to routes, as clients saw them."""

    successes: int = 0
    errors: int = 0
    """Responses with a server error."""
    others: int = 0
    """Redirects, 4xx responses, disconnects, and requests with an unknown result."""

    @property
    def requests(self) -> int:
        """The number of all requests."""
        return self.successes + self.errors + self.others

    def add(self, other: RouteCounts, sign: int = 1) -> RouteCounts:
        """Return the sum of both counts, or their difference if `sign` is -1."""
        return RouteCounts(
            successes=self.successes + sign * other.successes,
            errors=self.errors + sign * other.errors,
            others=self.others + sign * other.others,
        )


class RevisionTally(Struct, frozen=True, kw_only=True):
    """The requests that one revision has completed since the canary first received traffic."""

    requests: int = 0
    errors: int = 0
    """See `BucketCounts` for this class of requests, and for the next three."""
    rejected: int = 0
    redirects: int = 0
    unknown: int = 0
    latencies: tuple[int, ...] = ()
    """The histogram of the requests whose latency was judged, as in `BucketCounts`."""
    by_bucket: tuple[int, ...] = ()
    """The number of requests in each bucket."""
    successes_by_bucket: tuple[int, ...] = ()

    @property
    def known(self) -> int:
        """The requests of which the router could tell the result."""
        return self.requests - self.unknown

    @property
    def served(self) -> int:
        """The requests that were successful or redirected."""
        return self.known - self.errors - self.rejected

    @property
    def successes(self) -> int:
        """The requests that were successful."""
        return self.served - self.redirects


class DependentsTally(Struct, frozen=True, kw_only=True):
    """The requests to the routes of the services that depend on a service without routes."""

    names: tuple[str, ...] = ()
    """The names of the first few of those services."""
    before: RouteCounts = RouteCounts()
    """The requests of about two minutes before the canary first received traffic."""
    during: RouteCounts = RouteCounts()
    activity: float = 0.0
    """The bytes that the canary's tasks have received, or else their CPU time in seconds."""
    expected_activity: float = 0.0
    """The canary's share of the activity of both revisions."""
    is_activity_in_bytes: bool = False
    is_inherited: bool = False
    """Whether `before` precedes an earlier attempt, and so must not be measured again."""


class EvidenceWindow(Struct, frozen=True, kw_only=True):
    """The requests since one test started to count against the canary."""

    test: int
    """The index of the test in `CanaryEvidence.scores`."""
    since_ns: int
    """When the window started, as in `CanaryAnalysis.observed_ns`."""
    canary_requests: int = 0
    canary_bad: int = 0
    """How many of these requests failed, or were slower than the test's bound."""
    stable_requests: int = 0
    stable_bad: int = 0


class CanaryEvidence(Struct, frozen=True, kw_only=True):
    """The state of the sequential tests for one subset of the canary's requests."""

    omitted_bucket: int | None = None
    """The bucket that the subset excludes. If absent, the subset has all requests."""
    recent_known: tuple[float, ...] = ()
    """The recent requests with a known result, of the canary and then of the stable revision. Older
    requests count less.
    """
    recent_timed: tuple[float, ...] = ()
    """Like `recent_known`, for the requests with a latency."""
    scores: tuple[float, ...] = ()
    """The log-likelihood ratio of each test. Empty if all are zero."""
    windows: tuple[EvidenceWindow, ...] = ()
    """The window of each positive score. Empty if a bucket is omitted."""


class CanaryAnalysis(Struct, frozen=True, kw_only=True):
    """The comparison of a canary with the stable revision."""

    summary: str = ""
    """The results so far, for display."""
    canary: RevisionTally = RevisionTally()
    stable: RevisionTally = RevisionTally()
    observed_ns: int = 0
    """How long the canary has been observed. Time without metrics does not count."""
    step: int = 0
    step_observed_ns: int = 0
    """The part of `observed_ns` during which the canary had the share of `step`."""
    incomplete_ns: int = 0
    """The part of `observed_ns` during which some routers did not report."""
    unobserved_ns: int = 0
    """How long there have been no metrics at all, or 0 if there are."""
    expected_requests: float = 0.0
    """How many of the completed requests the canary would have had at its configured shares."""
    expected_successes: float = 0.0
    """How many successful responses the canary would have had, going by the stable revision or by
    its dependents.
    """
    assigned_errors: float = 0.0
    """The canary's excess of errors among the requests that the router assigned to a bucket."""
    share: int = 0
    """The canary's percentage of requests at the last observation."""
    evidence: tuple[CanaryEvidence, ...] = ()
    """One entry for all requests, and then one for each of the canary's buckets."""
    rejections: tuple[CanaryEvidence, ...] = ()
    """Like `evidence`, for the failures that any client can cause."""
    redirects: tuple[CanaryEvidence, ...] = ()
    """Like `evidence`, for redirects."""
    dependents: DependentsTally | None = None
    """Set instead of `canary` and `stable` for a service that is judged by its dependents."""
