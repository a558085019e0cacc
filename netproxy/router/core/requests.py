"""Extracts per-service request counts from the ingress router's Prometheus metrics."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping

from skep.domain.messages.attach import TrafficCount
from skep.domain.messages.endpoints import ServiceEndpoints
from skep.domain.messages.history import LATENCY_BOUNDS_S, Subject

_LINE = re.compile(
    r"^traefik_router_(requests_total|request_duration_seconds_bucket)\{(.*)\} (\S+)$", re.MULTILINE
)
_LABEL = re.compile(r'(\w+)="((?:[^"\\]|\\.)*)"')
_RULE = re.compile(r"traefik\.http\.routers\.([^.]+)\.rule", re.IGNORECASE)
_HOST = re.compile(r"Host(?:Regexp)?\(\s*[`'\"]([^`'\"]+)[`'\"]", re.IGNORECASE)
_INFINITE = "+Inf"


def parse_request_counts(text: str, services: Iterable[ServiceEndpoints]) -> Iterator[TrafficCount]:
    """Yield request counts by service and hostname, with values in `MEASURES` order."""
    counts: dict[str, list[float]] = {}
    for name, pairs, value in _LINE.findall(text):
        labels = dict(_LABEL.findall(pairs))
        row = counts.setdefault(
            labels.get("router", "").partition("@")[0], [0.0] * (3 + len(LATENCY_BOUNDS_S))
        )
        if name == "requests_total":
            row[0] += float(value)
            row[1] += float(value) if labels.get("code", "").startswith("5") else 0.0
        elif (index := _BUCKET_INDEXES.get(labels.get("le", ""))) is not None:
            row[2 + index] += float(value)
    sums: dict[tuple[str, str], list[float]] = {}
    for router, (service, host) in hosts(services).items():
        if router in counts:
            total = sums.setdefault((service, host), [0.0] * len(counts[router]))
            total[:] = map(sum, zip(total, _to_per_bucket(counts[router]), strict=True))
    for (service, host), values in sums.items():
        yield TrafficCount(subject=Subject.HOST, service=service, name=host, values=tuple(values))


_BUCKET_INDEXES = {
    each: place
    for place, each in enumerate((*(f"{bound:g}" for bound in LATENCY_BOUNDS_S), _INFINITE))
}


def _to_per_bucket(counts: list[float]) -> list[float]:
    """Convert cumulative Prometheus buckets to per-bucket counts."""
    buckets = counts[2:]
    return [*counts[:2], *(b - a for a, b in zip([0.0, *buckets], buckets, strict=False))]


def hosts(services: Iterable[ServiceEndpoints]) -> Mapping[str, tuple[str, str]]:
    """Map each Traefik router to its service and the first hostname in its rule.

    The hostname is "*" if the rule matches all hosts.
    """
    by_router = {}
    for service in services:
        for label, rule in service.router_labels:
            if (router := _RULE.fullmatch(label)) is not None:
                host = _HOST.search(rule)
                # The router's full name, as in `skep.domain.claims`.
                name = f"{router[1]}-{service.service_id}"
                by_router[name] = service.name, "*" if host is None else host[1]
    return by_router
