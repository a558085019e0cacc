"""How busy nodes and services are, from the metrics of the nodes' processes.

Metrics count from the start of a process. What viewers see are differences between two readings of
the same node.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from skep.ui.core.viewmodels import ShownNodeFigures, ShownServiceFigures

# Other lines, such as those of histograms, are most of a reading.
_LINE = re.compile(
    r"^(skep_(?:node_\w+|task_cpu_seconds_total|task_memory_bytes|netproxy_(?:connections_total"
    r"|errors_total|connect_seconds_sum|connect_seconds_count)))(?:\{(.*)\})? (\S+)$",
    re.MULTILINE,
)
_SERVICE = re.compile(r'(?:^|,)service="((?:[^"\\]|\\.)*)"')
_WAY = re.compile(r'(?:^|,)way="ingress"')
_NODE = "skep_node_"
_TRAFFIC = "skep_netproxy_"


class Counts(NamedTuple):
    """One node's counters for a service; `memory_bytes` is no counter."""

    connections: float = 0
    errors: float = 0
    connects: float = 0
    connect_s: float = 0
    cpu_s: float = 0
    memory_bytes: float = 0


_FIELDS = {
    "skep_netproxy_connections_total": "connections",
    "skep_netproxy_errors_total": "errors",
    "skep_netproxy_connect_seconds_count": "connects",
    "skep_netproxy_connect_seconds_sum": "connect_s",
    "skep_task_cpu_seconds_total": "cpu_s",
    "skep_task_memory_bytes": "memory_bytes",
}


class Reading(NamedTuple):
    """The metrics of one node at a time in seconds: about itself, and for each service."""

    at_s: float
    node: Mapping[str, float]
    services: Mapping[str, Counts]


def read(texts: Iterable[str], at_s: float) -> Reading:
    """Find the figures in what a node's processes answer to Prometheus. Of traffic, only that of
    published ports counts."""
    node: dict[str, float] = {}
    services: dict[str, dict[str, float]] = {}
    for name, labels, value in (found for text in texts for found in _LINE.findall(text)):
        if name.startswith(_NODE):
            node[name.removeprefix(_NODE)] = float(value)
            continue
        service = _SERVICE.search(labels)
        if service is None or (name.startswith(_TRAFFIC) and not _WAY.search(labels)):
            continue
        counts = services.setdefault(service[1], {})
        field = _FIELDS[name]
        counts[field] = counts.get(field, 0) + float(value)
    return Reading(at_s, node, {name: Counts(**counts) for name, counts in services.items()})


class Figures:
    """The newest figures of all nodes."""

    def __init__(self) -> None:
        self._readings: dict[str, Reading] = {}
        self._rates: dict[str, dict[str, Counts]] = {}

    def take(self, node_id: str, reading: Reading | None) -> set[str]:
        """Take in a node's metrics; None if it doesn't answer. Returns the names of the services
        whose figures may have changed."""
        before, old = self._readings.pop(node_id, None), self._rates.pop(node_id, {})
        if reading is None:
            return set(old)
        self._readings[node_id] = reading
        if before is not None and reading.at_s > before.at_s:
            self._rates[node_id] = dict(_rates(before, reading))
        return old.keys() | reading.services.keys()

    def of_node(self, node_id: str) -> ShownNodeFigures | None:
        """How busy and how full a node is; None if that isn't known."""
        reading = self._readings.get(node_id)
        if reading is None or not reading.node:
            return None
        has = reading.node.get
        return ShownNodeFigures(
            id=f"{node_id}/figures",
            load=round(has("load", 0.0), 1),
            memory_free=_rounded(has("memory_free_bytes", 0)),
            disk=_rounded(has("disk_bytes", 0)),
            disk_free=_rounded(has("disk_free_bytes", 0)),
        )

    def of_service(self, service_id: str, name: str) -> ShownServiceFigures | None:
        """The figures of a service on all nodes together; None if they aren't known."""
        found = [rates[name] for rates in self._rates.values() if name in rates]
        if not found:
            return None
        connects = sum(each.connects for each in found)
        connect_s = sum(each.connect_s for each in found)
        return ShownServiceFigures(
            id=f"{service_id}/figures",
            connections=round(sum(each.connections for each in found), 1),
            errors=round(sum(each.errors for each in found), 1),
            latency_ms=round(1000 * connect_s / connects, 1) if connects else 0,
            cpu=round(sum(each.cpu_s for each in found), 2),
            memory=_rounded(sum(each.memory_bytes for each in found)),
        )


def _rates(before: Reading, now: Reading) -> Iterator[tuple[str, Counts]]:
    """Counts per second. A process that has started again counts from zero."""
    span_s = now.at_s - before.at_s
    for name, counts in now.services.items():
        old = before.services.get(name, counts)
        rates = (max(0.0, new - was) / span_s for new, was in zip(counts, old, strict=True))
        yield name, Counts(*rates)._replace(memory_bytes=counts.memory_bytes)


def _rounded(size: float) -> int:
    """A size to about a percent, so that not every change of it is sent."""
    step = 1 << max(0, int(size).bit_length() - 7)
    return int(size) // step * step
