"""Tests for the ingress router's metrics by hostname, protocol and revision."""

from __future__ import annotations

import math
import re
from collections import Counter

import pytest

from skep.domain.base import ServiceId
from skep.domain.messages.endpoints import ServiceEndpoints
from skep.domain.messages.history import LATENCY_BOUNDS_S, MEASURES, Subject
from skep.domain.rows.analysis import RouteCounts
from skep.netproxy.router.core.requests import RECENT_S, TRACE_S, Bucket, RequestTotals
from skep.netproxy.router.core.scrape import Scrape, ScrapeParser

ROUTERS, HOST, ID = "traefik.http.routers.", "shop.example.org", ServiceId("s1")
SHOP = ServiceEndpoints(
    service_id=ID,
    name="shop_web",
    router_labels=(
        (f"{ROUTERS}shop.rule", f"Host(`{HOST}`) && PathPrefix(`/`)"),
        (f"{ROUTERS}shop-tls.rule", f"Host(`{HOST}`)"),
        (f"{ROUTERS}idle.rule", "PathPrefix(`/`)"),
    ),
)


def series(count: int, duration_s: float = 0.003, **labels: str) -> str:
    """Return Traefik's lines for `count` equal requests. Without a router, they are attempts."""
    defaults = {"code": "200", "protocol": "http", "router": "shop-s1@swarm", "service": "s@swarm"}
    labels = defaults | labels
    counter = ",".join(f'{name}="{value}"' for name, value in sorted(labels.items()) if value)
    text = re.sub(r',progress="[^"]*"', "", counter)
    prefix = "traefik_router" if labels["router"] else "traefik_service"
    lines = [f"{prefix}_requests_total{{{counter}}} {count}\n"]
    for bound in (*LATENCY_BOUNDS_S, math.inf):
        name, within = f"{bound:g}".replace("inf", "+Inf"), count * (duration_s <= bound)
        lines.append(f'{prefix}_request_duration_seconds_bucket{{{text},le="{name}"}} {within}\n')
    return "".join(lines)


def parse_scrape(text: str) -> Scrape:
    """Parse a page in chunks that end within lines."""
    parser = ScrapeParser()
    for start in range(0, len(text), 1000):
        parser.feed(text[start : start + 1000])
    return parser.scrape


def add(totals: RequestTotals, *lines: str, started_at_s: int = 10) -> dict[str, dict[str, float]]:
    """Add a scrape, and return the totals that are not zero, by series name and measure."""
    totals.add(parse_scrape(f"process_start_time_seconds {started_at_s}\n{''.join(lines)}"), [SHOP])
    return {
        count.name: {
            measure: value
            for measure, value in zip(MEASURES[count.subject], count.values, strict=True)
            if value
        }
        for count in totals.report_history()
    }


def test_requests_count_for_the_host_of_their_router_and_streams_have_no_latency() -> None:
    assert add(
        RequestTotals(0),
        series(7),
        series(2, 60.0, code="499"),
        series(1, 0.007, router="shop-tls-s1@swarm"),
        series(1, 60.0, code="0", protocol="websocket"),
        series(9, router="others@swarm"),
    ) == {
        HOST: {"requests": 11, "errors": 2, "le0.005": 7, "le0.01": 1, "slower": 2},
        f"{HOST} http": {"requests": 10, "errors": 2, "le0.005": 7, "le0.01": 1, "slower": 2},
        f"{HOST} websocket": {"requests": 1},
        "*": {},
    }


@pytest.mark.parametrize(
    ("protocol", "errors", "others"),
    [
        ("http", "499 500 504", "200 404 429"),
        ("websocket", "502", "0 403"),
        ("sse", "500", "200 499"),
        ("grpc", "4 12 13 14 15", "0 2 3 5 16"),
    ],
)
def test_errors_depend_on_the_protocol(protocol: str, errors: str, others: str) -> None:
    for code in f"{errors} {others}".split():
        values = add(RequestTotals(0), series(1, code=code, protocol=protocol))[HOST]
        assert ("errors" in values) == (code in errors.split()), code


def test_totals_survive_deleted_series_and_router_restarts() -> None:
    totals = RequestTotals(0)
    add(totals, series(100), series(5, service="split@file"))
    epoch = totals.report_live([ID]).epoch
    assert add(totals, series(8, service="split@file"))[HOST]["requests"] == 108
    assert totals.report_live([ID]).epoch == epoch
    assert add(totals, series(9, service="split@file"), started_at_s=50)[HOST]["requests"] == 117
    assert totals.report_live([ID]).epoch != epoch


def test_a_restarted_netproxy_does_not_count_requests_again() -> None:
    totals = RequestTotals(20)
    assert add(totals, series(100))[HOST] == {}
    assert add(totals, series(103))[HOST]["requests"] == 3


def test_attempts_count_for_the_revision_that_had_the_bucket() -> None:
    totals = RequestTotals(0)
    totals.buckets = {"s": Bucket(ID, 1, 4)}
    add(totals, series(10), series(10, router=""))
    totals.buckets = {"s": Bucket(ID, 2, 4)}
    refused = series(2, router="", code="502", progress="dial-")
    values = add(totals, series(13), series(13, router=""), refused)
    assert (values["1"]["requests"], values["2"]["requests"], values["2"]["errors"]) == (10, 5, 2)
    [live] = totals.report_live([ID, ServiceId("unrouted")]).services
    assert live.requests == 13
    assert [(counts.revision, counts.bucket, counts.errors) for counts in live.buckets] == [
        (2, 4, 2)
    ]


@pytest.mark.parametrize(
    ("field", "cases"),
    [
        ("successes", "http,200,sent- http,304,sent+ websocket,0,hang- sse,200,hang- grpc,0,sent-"),
        ("redirects", "http,301,sent- http,307,sent+"),
        ("errors", "http,500,sent- http,502,dial- http,499,hang- sse,499,hang- grpc,14,sent-"),
        ("chosen_errors", "http,500,sent+ http,499,hang+"),
        ("rejected", "http,403,sent- websocket,403,sent- http,501,sent- grpc,12,sent-"),
        ("rejected", "http,499,send- http,500,send- http,502,send- http,504,send+"),
        ("rejected", "http,499,sent- http,499,dial- http,500,"),
        ("unknown", "grpc,2,sent- grpc,2,dial-"),
    ],
)
def test_only_complete_requests_can_be_errors_of_a_revision(field: str, cases: str) -> None:
    for protocol, code, progress in (case.split(",") for case in cases.split()):
        totals = RequestTotals(0)
        totals.buckets = {"s": Bucket(ID, 2, 4)}
        add(totals, series(3, router="", protocol=protocol, code=code, progress=progress))
        [counts] = totals.report_live([ID]).services[0].buckets
        assert (counts.requests, getattr(counts, field)) == (3, 3), (protocol, code, progress)
        has_latency = protocol == "http" and field in ("successes", "redirects")
        assert any(counts.latencies) == has_latency


def test_slow_failures_are_counted_separately() -> None:
    totals = RequestTotals(0)
    totals.buckets = {"s": Bucket(ID, 2, 4)}
    cases = ((1, 3.0, "200"), (2, 0.9, "502"), (4, 1.1, "504"), (8, 30.0, "499"))
    add(totals, *(series(n, s, router="", code=code, progress="sent-") for n, s, code in cases))
    assert totals.report_live([ID]).services[0].buckets[0].slow_failures == 12


def test_recent_results_of_routes_fade() -> None:
    totals = RequestTotals(0)
    page = f"process_start_time_seconds 1\n{series(100)}{series(30, code='502')}"
    totals.add(parse_scrape(page), [SHOP], 5.0)
    totals.add(parse_scrape(page + series(4, code="403")), [SHOP], 5.0 + RECENT_S)
    [live] = totals.report_live([ID]).services
    assert live.total == RouteCounts(successes=100, errors=30, others=4)
    assert live.recent == RouteCounts(successes=37, errors=11, others=4)


def count_failures(totals: RequestTotals, now_s: float, *requests: tuple[int, str, str]) -> float:
    """Add a scrape with the count, status and progress of requests. Return the total failures."""
    by_code = Counter[str]()
    for count, code, _ in requests:
        by_code[code] += count
    seen = (series(count, code=code) for code, count in by_code.items())
    attempts = (
        series(count, code=code, router="", service="web-s1@swarm", progress=stage)
        for count, code, stage in requests
    )
    page = f"process_start_time_seconds 10\n{''.join((*seen, *attempts))}"
    totals.add(parse_scrape(page), [SHOP], now_s)
    return sum(c.values[0] for c in totals.report_history() if c.subject is Subject.FAILURE)


def test_errors_are_traced_and_count_as_failures_only_if_the_task_caused_them() -> None:
    totals = RequestTotals(0)
    assert not count_failures(totals, 1, (9, "200", ""), (9, "404", ""), (9, "499", ""))
    assert not totals.failures.traced
    fabricated = ((5, "500", ""), (7, "502", "send-"), (3, "501", "sent-"), (9, "499", "hang-"))
    assert not count_failures(totals, 2, *fabricated)
    assert totals.failures.traced == {ID}
    assert count_failures(totals, 3, (4, "500", "sent-"), *fabricated) == 4
    # Nothing has succeeded for a while.
    assert count_failures(totals, 40, (8, "499", "sent-"), (11, "499", "hang-")) == 6
    count_failures(totals, 40 + TRACE_S)
    assert not totals.failures.traced


def test_rejections_count_only_while_nothing_succeeds() -> None:
    totals = RequestTotals(0)
    count_failures(totals, 1, (1, "200", ""), (5, "403", ""))
    count_failures(totals, 20, (1, "200", ""), (9, "403", ""))
    assert not totals.failures.rejections
    count_failures(totals, 40, (1, "200", ""), (16, "403", ""))
    (count,) = (item for item in totals.report_history() if item.subject is Subject.FAILURE)
    assert (count.values, totals.failures.traced) == ((0, 7), frozenset())
