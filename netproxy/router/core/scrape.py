"""Parses the ingress router's Prometheus metrics, and decides which requests are errors."""

from __future__ import annotations

import itertools
import re
from typing import NamedTuple

from skep.domain.ingress import PROGRESS_LABEL
from skep.domain.messages.history import LATENCY_BOUNDS_S
from skep.netproxy.router.core.outcomes import CLIENT_CLOSED, GRPC, Outcome, classify

HTTP = "http"
GENERATION_MARK = "~"
"""Precedes the number that `skep.netproxy.router.core.series` adds to names to reset series."""
_GENERATION = re.compile(rf"{GENERATION_MARK}\d+")
# The server errors of OpenTelemetry's semantic conventions for gRPC, except UNKNOWN (2). Traefik
# reports that code for every call with its status in the trailers, which includes all successes.
_GRPC_ERRORS = frozenset(("4", "12", "13", "14", "15"))

_TOTAL = re.compile(r"^traefik_(?:router|service)_requests_total\{(.*)\} (\S+)$", re.MULTILINE)
_HISTOGRAM = re.compile(
    r'^traefik_(?:router|service)_request_duration_seconds_bucket\{(.*),le="([^"]+)"\} (\S+)$',
    re.MULTILINE,
)
_STARTED = re.compile(r"^process_start_time_seconds (\S+)$", re.MULTILINE)
_LABEL = re.compile(r'(\w+)="((?:[^"\\]|\\.)*)"')
_COLUMNS = {
    bound: column
    for column, bound in enumerate((*(f"{bound:g}" for bound in LATENCY_BOUNDS_S), "+Inf"), 1)
}
_FIRST_OUTCOME = 1 + len(_COLUMNS)
_EMPTY = (0,) * (_FIRST_OUTCOME + len(Outcome))
# Only the request counters have this label, so it is not part of a series' key.
_PROGRESS = re.compile(rf',{PROGRESS_LABEL}="([^"]*)"')
_STATUS = re.compile(r'code="([^"]*)".*?,protocol="([^"]*)"(,router=)?')


class Scrape(NamedTuple):
    """The router's counters at one time."""

    started_at_s: float
    """The Unix time at which the router's process started."""
    series: dict[str, list[int]]
    """The request count, the cumulative histogram and the outcomes, by the unparsed labels."""


class Increase(NamedTuple):
    """The new requests of one series. Names include neither a generation nor a provider."""

    router: str
    """Empty if the series counts the attempts at `service` rather than client requests."""
    service: str
    protocol: str
    values: tuple[int, ...]
    """Counts in the order of `MEASURES[Subject.HOST]`."""
    outcomes: tuple[int, ...]
    """The number of requests with each `Outcome`."""
    code: str


class ScrapeParser:
    """An incremental parser for a response of the metrics endpoint."""

    def __init__(self) -> None:
        self.scrape = Scrape(0.0, {})
        """The counters in the complete lines that were fed so far."""
        self._incomplete = ""

    def feed(self, chunk: str) -> None:
        """Parse the next part of the response. Raises ValueError if a value is not a number."""
        text, _, self._incomplete = f"{self._incomplete}{chunk}".rpartition("\n")
        series = self.scrape.series
        for labels, value in _TOTAL.findall(text):
            counts = series.setdefault(_PROGRESS.sub("", labels), list(_EMPTY))
            for column in (0, _FIRST_OUTCOME + _classify(labels)):
                counts[column] += int(float(value))
        for labels, bound, value in _HISTOGRAM.findall(text):
            if bound in _COLUMNS:
                series.setdefault(labels, list(_EMPTY))[_COLUMNS[bound]] = int(float(value))
        if started := _STARTED.search(text):
            self.scrape = Scrape(float(started[1]), series)


def _classify(labels: str) -> Outcome:
    if (status := _STATUS.search(labels)) is None:
        return Outcome.UNKNOWN
    code, protocol, is_router = status.groups()
    progress = _PROGRESS.search(labels)
    return classify(protocol, code, None if is_router else progress[1] if progress else "")


def strip_generation(name: str) -> str:
    """Return the name that a Traefik object had before its series were first reset."""
    return _GENERATION.sub("", name)


def list_increases(old: Scrape | None, new: Scrape) -> list[Increase]:
    """Return the requests that were completed between two scrapes, or since the router started.

    Each series is compared separately. Traefik deletes the series of removed services, so sums of
    series can decrease.
    """
    increases = []
    for key, counts in new.series.items():
        before = _EMPTY if old is None else old.series.get(key, _EMPTY)
        if counts == before:
            continue
        added = [b - a for a, b in zip(before, counts, strict=True)]
        added = added if min(added) >= 0 else counts
        (requests, *cumulative), outcomes = added[:_FIRST_OUTCOME], tuple(added[_FIRST_OUTCOME:])
        labels = dict(_LABEL.findall(key))
        protocol, code = labels.get("protocol", HTTP), labels.get("code", "")
        errors = requests if is_error(protocol, code) else 0
        # The duration of a stream is its lifetime, and any gRPC call may be a stream.
        latencies = (
            max(0, b - a) if protocol == HTTP else 0
            for a, b in itertools.pairwise((0, *cumulative))
        )
        router, service = (
            strip_generation(labels.get(name, "").partition("@")[0])
            for name in ("router", "service")
        )
        values = (requests, errors, *latencies)
        increases.append(Increase(router, service, protocol, values, outcomes, code))
    return increases


def is_error(protocol: str, code: str) -> bool:
    """Return whether Traefik's `protocol` and `code` labels indicate a failure of the server."""
    if len(code) == 3 and code.startswith("5"):
        return True
    return code in _GRPC_ERRORS if protocol == GRPC else (protocol, code) == (HTTP, CLIENT_CLOSED)
