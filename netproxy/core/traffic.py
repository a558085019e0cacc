"""Counts of connections to services, for the history."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from skep.domain.messages.attach import TrafficCount
from skep.domain.messages.history import VIRTUAL_IP_SERIES, Subject
from skep.netproxy.core.stats import Stats, TrafficStats

_WAYS = {"ingress": "published", "ingress_udp": "published UDP", "vip": VIRTUAL_IP_SERIES}


def in_kernel(stats: Stats) -> Iterator[TrafficCount]:
    """The counts of published ports and virtual addresses, in the order of `MEASURES`."""
    for port in stats.ports:
        yield _count(port.service_name, port.port, port.connections, 0, port.bytes)
    for service, vip in stats.vips.items():
        traffic = stats.traffic.get(service, TrafficStats())
        moved = traffic.from_client_bytes + traffic.from_task_bytes
        yield _count(service, VIRTUAL_IP_SERIES, vip.connections, vip.refused, moved)


def in_relay(counts: Mapping[tuple[str, str], tuple[int, int, int]]) -> Iterator[TrafficCount]:
    """The same of relay workers: connections, failures and bytes by service and way."""
    for (service, way), values in counts.items():
        yield _count(service, _WAYS.get(way, way), *values)


def _count(service: str, name: str, *values: int) -> TrafficCount:
    return TrafficCount(
        subject=Subject.PORT, service=service, name=name, values=tuple(map(float, values))
    )
