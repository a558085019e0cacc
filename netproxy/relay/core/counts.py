"""Relay worker counters, stored as plain integers because every connection updates them."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container
from dataclasses import dataclass, field

from skep.netproxy.relay.core.pipe import CLIENT, TASK
from skep.netproxy.relay.core.protocol import Count, Report

# Histogram bucket bounds for the time from accept to connected, in seconds. A local task responds
# in tens of microseconds, while a failing one takes seconds. The last bucket is unbounded.
LATENCY_BOUNDS_S = (
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 2.5, 5.0, 10.0,
)  # fmt: skip


class Counts:
    """The counters for one service and entry point (`way`: "ingress" or "ingress_udp")."""

    __slots__ = (
        "active", "connect_s", "connections", "ejections", "errors", "latencies", "received",
        "service_name", "way",
    )  # fmt: skip

    def __init__(self, service_name: str, way: str) -> None:
        self.service_name = service_name
        self.way = way
        self.connections = 0
        self.active = 0
        self.received = [0, 0]  # bytes, by sender
        self.ejections = 0
        self.connect_s = 0.0
        self.latencies = [0] * (len(LATENCY_BOUNDS_S) + 1)
        self.errors: dict[str, int] = {}

    def failed(self, kind: str) -> None:
        """Count an error."""
        self.errors[kind] = self.errors.get(kind, 0) + 1

    def connected(self, after_s: float) -> None:
        """Record the latency from accepting a client to connecting to a task."""
        self.connect_s += after_s
        self.latencies[bisect_left(LATENCY_BOUNDS_S, after_s)] += 1

    def add(self, count: Count) -> None:
        """Add the counters reported by a worker."""
        self.connections += count.connections
        self.active += count.active
        self.received[CLIENT] += count.from_client
        self.received[TASK] += count.from_task
        self.ejections += count.ejections
        self.connect_s += count.connect_s
        self.latencies = [a + b for a, b in zip(self.latencies, count.latencies, strict=True)]
        for kind, number in count.errors.items():
            self.errors[kind] = self.errors.get(kind, 0) + number

    def snapshot(self) -> Count:
        """Return an immutable copy for reporting."""
        return Count(
            service_name=self.service_name,
            way=self.way,
            connections=self.connections,
            active=self.active,
            from_client=self.received[CLIENT],
            from_task=self.received[TASK],
            ejections=self.ejections,
            connect_s=self.connect_s,
            latencies=tuple(self.latencies),
            errors=dict(self.errors),
        )


class AllCounts:
    """All counters of a worker, and the values it last reported."""

    def __init__(self) -> None:
        self._counts: dict[tuple[str, str], Counts] = {}
        self._reported: dict[tuple[str, str], Count] = {}
        self._forgotten: list[tuple[str, str]] = []

    def get(self, service_name: str, way: str) -> Counts:
        """Return the counters for a service and entry point, creating them if necessary."""
        key = (service_name, way)
        counts = self._counts.get(key)
        if counts is None:
            counts = self._counts[key] = Counts(service_name, way)
        return counts

    def forget(self, present: Container[str]) -> None:
        """Drop the counters of removed services that have no connections."""
        for key, counts in tuple(self._counts.items()):
            if key[0] not in present and not counts.active:
                del self._counts[key]
                if self._reported.pop(key, None) is not None:
                    self._forgotten.append(key)

    def changed(self) -> tuple[Count, ...]:
        """Return the counters that changed since the last call."""
        updated = []
        for key, counts in self._counts.items():
            snapshot = counts.snapshot()
            if snapshot != self._reported.get(key):
                self._reported[key] = snapshot
                updated.append(snapshot)
        return tuple(updated)

    def forgotten(self) -> tuple[tuple[str, str], ...]:
        """Return the keys that were dropped since the last call."""
        keys, self._forgotten = tuple(self._forgotten), []
        return keys


Key = tuple[str, str]
"""A service name and an entry point ("ingress" or "ingress_udp")."""


@dataclass(slots=True)
class _Reported:
    """The latest counters reported by one worker."""

    counts: dict[Key, Count] = field(default_factory=dict)
    connections: int = 0
    buffered_bytes: int = 0


class Totals:
    """Counters summed over all workers.

    Values in `services` are replaced rather than mutated, so another thread can read them safely.
    """

    def __init__(self) -> None:
        self._workers: dict[int, _Reported] = {}
        self._ended: dict[Key, Counts] = {}
        self.services: dict[Key, Counts] = {}

    def add_report(self, worker: int, report: Report) -> None:
        """Record a worker's report. Its counters are cumulative since the worker started."""
        reported = self._workers.setdefault(worker, _Reported())
        reported.connections, reported.buffered_bytes = report.connections, report.buffered_bytes
        for key in report.forgotten:
            dropped = reported.counts.pop(key, None)
            if dropped is not None:
                self._retain(dropped)
        for count in report.counts:
            key = (count.service_name, count.way)
            reported.counts[key] = count
            self._sum(key)

    def remove_worker(self, worker: int) -> None:
        """Remove an exited worker's connections while preserving its cumulative counters."""
        reported = self._workers.pop(worker, _Reported())
        for key, count in reported.counts.items():
            self._retain(count)
            self._sum(key)

    def forget(self, present: frozenset[str]) -> None:
        """Drop the totals of removed services that have no connections."""
        for key in tuple(self.services):
            if key[0] not in present and not self.services[key].active:
                del self.services[key]
                self._ended.pop(key, None)

    @property
    def connections(self) -> int:
        """The number of open and pending connections across all workers."""
        return sum(reported.connections for reported in self._workers.values())

    @property
    def buffered_bytes(self) -> int:
        """The number of bytes buffered across all workers."""
        return sum(reported.buffered_bytes for reported in self._workers.values())

    def _retain(self, count: Count) -> None:
        key = (count.service_name, count.way)
        total = self._ended.setdefault(key, Counts(*key))
        total.add(count)
        total.active = 0

    def _sum(self, key: Key) -> None:
        total = Counts(*key)
        if key in self._ended:
            total.add(self._ended[key].snapshot())
        for reported in self._workers.values():
            if key in reported.counts:
                total.add(reported.counts[key])
        self.services[key] = total
