"""Tests for the ingress router's metrics by host name."""

from __future__ import annotations

from collections.abc import Mapping

from skep.domain.base import ServiceId
from skep.domain.messages.endpoints import ServiceEndpoints
from skep.domain.messages.history import LATENCY_BOUNDS_S, MEASURES, Subject
from skep.netproxy.router.core.requests import parse_request_counts

ROUTERS = "traefik.http.routers."


def counter_line(router: str, code: int, count: int) -> str:
    labels = f'code="{code}",method="GET",protocol="http",router="{router}@swarm",service="s@swarm"'
    return f"traefik_router_requests_total{{{labels}}} {count}\n"


def histogram_lines(router: str, times: Mapping[float, int]) -> str:
    """Return cumulative histogram buckets for these request durations."""
    lines = []
    for bound in (*LATENCY_BOUNDS_S, float("inf")):
        within = sum(count for time, count in times.items() if time <= bound)
        name = "+Inf" if bound == float("inf") else f"{bound:g}"
        labels = f'code="200",router="{router}@swarm",le="{name}"'
        lines.append(f"traefik_router_request_duration_seconds_bucket{{{labels}}} {within}\n")
    return "".join(lines)


def test_requests_count_for_the_host_of_their_router() -> None:
    shop = ServiceEndpoints(
        service_id=ServiceId("s1"),
        name="shop_web",
        router_labels=(
            (f"{ROUTERS}shop.rule", "Host(`shop.example.org`) && PathPrefix(`/`)"),
            (f"{ROUTERS}shop-tls.rule", "Host(`shop.example.org`)"),
            (f"{ROUTERS}idle.rule", "PathPrefix(`/`)"),
            ("traefik.http.services.shop.loadbalancer.server.port", "80"),
        ),
    )
    text = "# HELP traefik_router_requests_total How many HTTP requests are processed\n"
    text += counter_line("shop-s1", 200, 7) + counter_line("shop-s1", 502, 2)
    text += counter_line("shop-tls-s1", 200, 1)
    text += counter_line("others", 200, 9) + histogram_lines(
        "shop-s1", {0.003: 3, 0.007: 2, 60.0: 4}
    )
    [count] = parse_request_counts(text, [shop])
    assert (count.subject, count.service) == (Subject.HOST, "shop_web")
    assert count.name == "shop.example.org"
    values = dict(zip(MEASURES[Subject.HOST], count.values, strict=True))
    assert {name: value for name, value in values.items() if value} == {
        "requests": 10,
        "errors": 2,
        "le0.005": 3,
        "le0.01": 2,
        "slower": 4,
    }
