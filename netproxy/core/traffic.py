"""Per-service connection counters for the time-series store."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from skep.domain.messages.attach import TrafficCount
from skep.domain.messages.history import VIRTUAL_IP_SERIES, Subject
from skep.netproxy.core.stats import Stats, TrafficStats

_WAYS = {"ingress": "published", "ingress_udp": "published UDP", "vip": VIRTUAL_IP_SERIES}


def kernel_counts(stats: Stats) -> Iterator[TrafficCount]:
    """Yield the counters for published ports and virtual IPs, with values in `MEASURES` order."""
    for port in stats.ports:
        yield _count(port.service_name, port.port, port.connections, 0, port.bytes)
    for service, vip in stats.vips.items():
        traffic = stats.traffic.get(service, TrafficStats())
        total_bytes = traffic.from_client_bytes + traffic.from_task_bytes
        yield _count(service, VIRTUAL_IP_SERIES, vip.connections, vip.refused, total_bytes)


def relay_counts(counts: Mapping[tuple[str, str], tuple[int, int, int]]) -> Iterator[TrafficCount]:
    """Yield the relay workers' connections, failures and bytes, by service and entry point."""
    for (service, entry_point), values in counts.items():
        yield _count(service, _WAYS.get(entry_point, entry_point), *values)


def _count(service: str, name: str, *values: int) -> TrafficCount:
    return TrafficCount(
        subject=Subject.PORT, service=service, name=name, values=tuple(map(float, values))
    )
