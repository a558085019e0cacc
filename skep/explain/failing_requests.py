"""Reports a service's failing requests, and the release that introduced them."""

from __future__ import annotations

import math
from typing import NamedTuple

from skep.domain.messages.history import Annotation, GetHistoryResponse
from skep.explain.advice import logs_command, rollback_command
from skep.explain.releases import MIN_ERROR_RATIO, MIN_ERRORS, REGRESSION_FACTOR
from skep.explain.series import describe_release
from skep.explain.services import Observation

# The periods in which errors are reported. The longer one applies if the shorter has few requests.
PERIODS_S = (60, 300)
ENOUGH_REQUESTS = 100


class Failing(NamedTuple):
    """A hostname with failing requests."""

    finding: Observation
    is_regression: bool
    """Whether the errors started with the service's latest release."""


class _Counts(NamedTuple):
    requests: int
    errors: int

    @property
    def ratio(self) -> float:
        return self.errors / self.requests if self.requests else 0.0


def find_failing_requests(
    name: str, releases: list[Annotation], recent: GetHistoryResponse, longer: GetHistoryResponse
) -> list[Failing]:
    """Return the hostnames of a service on which a noticeable share of requests is failing.

    Args:
        name: The service's name.
        releases: The service's releases and rollbacks, oldest first.
        recent: The hostnames' series for at least the last five minutes, at the finest resolution.
        longer: The same series for a range that includes the latest release.
    """
    released_s = releases[-1].at_s if releases else 0
    results = []
    for series in (series for series in recent.series if series.measure == "errors"):
        end_s = recent.first_at_s + len(series.points) * recent.step_s
        for period_s in PERIODS_S:
            # The first sample after a release also covers the revision that it replaced.
            start_s = max(end_s - period_s, released_s + recent.step_s)
            if (now := _count(recent, series.name, start_s, end_s)).requests >= ENOUGH_REQUESTS:
                break
        if now.errors < MIN_ERRORS or now.ratio < MIN_ERROR_RATIO:
            continue
        history = recent if released_s - PERIODS_S[0] >= recent.first_at_s else longer
        origin = _describe_origin(history, series.name, releases, now.ratio)
        message = (
            f"{now.ratio:.0%} of requests are failing ({now.errors} errors in the last "
            f"{now.requests} requests){origin}"
        )
        advice = "check the logs: " + logs_command(name)
        if origin:
            advice = "to roll back: " + rollback_command(name)
        results.append(Failing(Observation(series.name, message, advice), bool(origin)))
    return results


def _describe_origin(
    history: GetHistoryResponse, host: str, releases: list[Annotation], ratio: float
) -> str:
    """Return the end of a sentence that blames the latest release, or "" if it is not the cause."""
    if not releases or releases[-1].kind != "release":
        return ""
    *earlier, release = releases
    start_s = earlier[-1].at_s + history.step_s if earlier else 0
    before = _count(history, host, start_s, release.at_s - history.step_s + 1)
    since = _count(history, host, release.at_s, math.inf)
    is_first = release.revision == 1
    began_later = since.ratio * REGRESSION_FACTOR < ratio
    if is_first or began_later or ratio < REGRESSION_FACTOR * before.ratio:
        return ""
    comparison = f", up from {before.ratio:.1%}" if before.requests else ""
    return f" with {describe_release(release)}{comparison}"


def _count(history: GetHistoryResponse, host: str, start_s: int, end_s: float) -> _Counts:
    def total(measure: str) -> int:
        rates = (
            rate
            for series in history.series
            if (series.name, series.measure) == (host, measure)
            for index, rate in enumerate(series.points)
            if start_s <= history.first_at_s + index * history.step_s < end_s
        )
        return round(sum(filter(math.isfinite, rates)) * history.step_s)

    return _Counts(total("requests"), total("errors"))
