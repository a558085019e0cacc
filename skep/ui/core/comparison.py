"""Compares a canary with the stable revision. Too few requests yield no rate, rather than 0%."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from skep.domain.base import SECOND_NS, Struct
from skep.domain.messages.history import GetHistoryResponse
from skep.domain.rows.canary import CanaryStatus
from skep.domain.rows.objects import Service
from skep.domain.spec.routing import routing_of
from skep.explain.canary import BLUE_GREEN_GAP
from skep.explain.text import pluralize

MIN_REQUESTS = {"errors": 20, "p50": 20, "p99": 100}
"""The number of requests below which a measure means nothing."""
# Routers report every 5 seconds, even without requests.
MAX_SILENCE_S = 30
# Fewer errors than this raise no alarm.
MIN_ERRORS = 5


class Side(Struct, frozen=True, kw_only=True):
    """The requests of one revision. A measure is None if there is too little data for it."""

    revision: int
    share: int
    requests: int
    errors: int
    error_ratio: float | None
    p50: float | None
    p99: float | None
    lines: dict[str, Sequence[float]]
    """The points of the charts, by measure."""


def find_window(service: Service, history: GetHistoryResponse) -> range:
    """Return the indexes of the points since the canary first received traffic.

    Earlier points may be from another release of the stable revision.
    """
    assert service.update is not None, service.name
    assert service.canary is not None, service.name
    points = _get_points(history, service, service.canary.revision, "requests")
    started_at_s = service.update.started_at_ns // SECOND_NS
    first = max(0, (started_at_s - history.first_at_s) // history.step_s)
    known = (index for index in range(first, len(points)) if not math.isnan(points[index]))
    return range(next(known, len(points)), len(points))


def build_side(
    service: Service, revision: int, history: GetHistoryResponse, averages: GetHistoryResponse
) -> Side:
    """Summarize a revision, given the points of the release and their average."""
    assert service.canary is not None, service.name
    window = find_window(service, history)

    def get_line(measure: str) -> Sequence[float]:
        points = _get_points(history, service, revision, measure)
        return [points[index] if points else math.nan for index in window]

    rates, error_rates = get_line("requests"), get_line("errors")
    requests, errors = (_count(line, history.step_s) for line in (rates, error_rates))

    def get_latency(measure: str) -> float | None:
        points = _get_points(averages, service, revision, measure)
        is_known = requests >= MIN_REQUESTS[measure] and points and not math.isnan(points[0])
        return points[0] if is_known else None

    ratios = [
        bad / rate if rate else math.nan for bad, rate in zip(error_rates, rates, strict=True)
    ]
    share = service.canary.share
    return Side(
        revision=revision,
        share=share if revision == service.canary.revision else 100 - share,
        requests=requests,
        errors=errors,
        error_ratio=errors / requests if requests >= MIN_REQUESTS["errors"] else None,
        p50=get_latency("p50"),
        p99=get_latency("p99"),
        lines={"errors": ratios, "p99": get_line("p99")},
    )


def _get_points(
    history: GetHistoryResponse, service: Service, revision: int, measure: str
) -> Sequence[float]:
    key = f"{service.name} revision {revision}", measure
    return next((item.points for item in history.series if (item.name, item.measure) == key), ())


def _count(rates: Iterable[float], step_s: int) -> int:
    return round(sum(rate for rate in rates if not math.isnan(rate)) * step_s)


def has_more_errors(new: Side, stable: Side) -> bool:
    """Return whether the canary's errors deserve attention. This is not a statistical test."""
    return new.errors / max(new.requests, 1) > 2 * stable.errors / max(stable.requests, 1)


def describe_alarm(new: Side, stable: Side) -> str:
    """Warn of a canary that fails more often than the stable revision, or return ""."""
    if new.error_ratio is None or new.errors < MIN_ERRORS or not has_more_errors(new, stable):
        return ""
    text = f"{new.error_ratio:.1%} of requests to revision {new.revision} have failed"
    if stable.error_ratio is None:
        return text
    return f"{text}, compared with {stable.error_ratio:.1%} for revision {stable.revision}"


def describe_gap(service: Service, new: Side, stable: Side, history: GetHistoryResponse) -> str:
    """Return why the numbers do not show whether the canary works, or "" if there are enough."""
    policy = service.spec.canary
    if not routing_of(service.spec).ports:
        return "No requests to compare: the service has no HTTP routes"
    if policy.is_blue_green and not new.share:
        return f"No requests to compare: {BLUE_GREEN_GAP}"
    needed = max(policy.min_requests, MIN_REQUESTS["errors"])
    if new.requests < needed:
        count = pluralize(new.requests, "request")
        return f"Too little data to show that it works: {count}, where {needed} are needed"
    if stable.requests < MIN_REQUESTS["errors"]:
        count = pluralize(stable.requests, "request")
        return f"Too little data: revision {stable.revision} has completed only {count}"
    points = _get_points(history, service, new.revision, "requests")
    if new.share and all(map(math.isnan, points[-math.ceil(MAX_SILENCE_S / history.step_s) :])):
        return "No current data: the routers have stopped reporting this revision's requests"
    return ""


def describe_verdict(service: Service, canary: CanaryStatus) -> tuple[str, str]:
    """Return the severity class and the text of the manager's verdict so far."""
    if canary.is_held:
        return "bad" if canary.is_withdrawn else "busy", f"Paused: {canary.verdict}"
    if not canary.phase.is_undecided:
        return "", f"Promoted: {canary.verdict}"
    if not service.spec.canary.is_automatic:
        return "busy", "No verdict: this release is manual, so Skep checks only its health"
    summary = canary.analysis.summary if canary.analysis else ""
    return "busy", f"No verdict yet: {summary or 'nothing has been measured'}"
