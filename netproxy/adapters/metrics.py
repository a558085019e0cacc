"""Prometheus metrics for netproxy, collected on each scrape.

A dedicated thread reads objects that the event loop replaces atomically, so values may be slightly
stale but are never inconsistent. The same thread reads the kernel counters, which avoids blocking
the event loop.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    SummaryMetricFamily,
)
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from skep.domain.messages.attach import TrafficCount
from skep.domain.messages.history import Subject
from skep.netproxy.core.stats import Stats
from skep.netproxy.endpoint_watcher.actor import Progress
from skep.netproxy.paths.core.tracker import Path
from skep.netproxy.relay.adapters.pool import Relay
from skep.netproxy.relay.core.counts import LATENCY_BOUNDS_S
from skep.netproxy.relay.core.pipe import CLIENT, SIDE_NAMES, TASK
from skep.runtime.supervisor import Supervisor

# Values of the "way" label: how a connection reached the service.
INGRESS, VIP = "ingress", "vip"


class Metrics(Collector):
    """Prometheus collector for one netproxy.

    `stats` reads the kernel counters. `requests` returns the ingress router's last known request
    counts, and `paths` the measured data paths with the names of their peers.
    """

    requests: Callable[[], Iterable[TrafficCount]] = tuple

    def __init__(
        self,
        progress: Progress,
        relay: Relay,
        supervisor: Supervisor,
        stats: Callable[[], Stats] = Stats,
        paths: Callable[[], Iterable[tuple[str, Path]]] = tuple,
    ) -> None:
        self._list_paths = paths
        self._progress = progress
        self._relay = relay
        self._supervisor = supervisor
        self._stats = stats

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics. Called by the Prometheus client on each scrape."""
        yield from self._traffic()
        yield from self._state()
        yield from self._process()
        yield from self._paths()

    def _paths(self) -> Iterator[Metric]:
        labels = ("peer", "transport")
        loss = GaugeMetricFamily(
            "skep_netproxy_path_loss_ratio", "Share of recent probes that were lost.", labels=labels
        )
        rtt = GaugeMetricFamily(
            "skep_netproxy_path_rtt_seconds", "Round-trip time to another node.", labels=labels
        )
        for name, path in self._list_paths():
            key = name, path.target.key.transport.value
            loss.add_metric(key, path.quality.loss)
            if path.quality.rtt_s:
                rtt.add_metric(key, path.quality.rtt_s)
        yield from (loss, rtt)

    def _traffic(self) -> Iterator[Metric]:
        labels = ("service", "way")
        connections = CounterMetricFamily(
            "skep_netproxy_connections", "Accepted connections.", labels=labels
        )
        active = GaugeMetricFamily(
            "skep_netproxy_connections_active", "Open connections.", labels=labels
        )
        transferred = CounterMetricFamily(
            "skep_netproxy_bytes", "Bytes transferred, by sending side.", labels=(*labels, "side")
        )
        errors = CounterMetricFamily(
            "skep_netproxy_errors", "Failed connections.", labels=(*labels, "kind")
        )
        ejections = CounterMetricFamily(
            "skep_netproxy_ejections",
            "Number of times a task was temporarily ejected from load balancing after a failure.",
            labels=labels,
        )
        connects = HistogramMetricFamily(
            "skep_netproxy_connect_seconds",
            "Time from accepting a client to connecting it to a task.",
            labels=labels,
        )
        services = dict(self._relay.totals.services)
        for key, total in services.items():
            active.add_metric(key, total.active)
            for side, name in enumerate(SIDE_NAMES):
                transferred.add_metric((*key, name), total.received[side])
            for kind, count in total.errors.items():
                errors.add_metric((*key, kind), count)
            ejections.add_metric(key, total.ejections)
            connects.add_metric(key, list(_buckets(total.latencies)), total.connect_s)
        accepted = Counter({key: total.connections for key, total in services.items()})
        stats = self._stats()
        # The relay may serve the same port for loopback and IPv6 clients.
        for port in stats.ports:
            accepted[port.service_name, INGRESS] += port.connections
        for service, vip in stats.vips.items():
            accepted[service, VIP] += vip.connections
            errors.add_metric((service, VIP, "no_endpoints"), vip.refused)
        for service, traffic in stats.traffic.items():
            transferred.add_metric((service, VIP, SIDE_NAMES[CLIENT]), traffic.from_client_bytes)
            transferred.add_metric((service, VIP, SIDE_NAMES[TASK]), traffic.from_task_bytes)
        for key, connection_count in accepted.items():
            connections.add_metric(key, connection_count)
        yield from (connections, active, transferred, errors, ejections, connects)
        yield from _kernel_metrics(stats)
        yield from self._requests()

    def _requests(self) -> Iterator[Metric]:
        labels = ("service", "host")
        served = CounterMetricFamily(
            "skep_netproxy_requests", "HTTP requests served by the ingress router.", labels=labels
        )
        failed = CounterMetricFamily(
            "skep_netproxy_request_errors",
            "Requests with a 5xx or 499 status, or a gRPC server error.",
            labels=labels,
        )
        labels = ("service", "revision")
        attempts = CounterMetricFamily(
            "skep_netproxy_revision_requests",
            "Attempts at a revision in a canary release.",
            labels=labels,
        )
        errors = CounterMetricFamily(
            "skep_netproxy_revision_errors",
            "Failed attempts at a revision in a canary release.",
            labels=labels,
        )
        families = {Subject.HOST: (served, failed), Subject.REVISION: (attempts, errors)}
        for count in self.requests():
            for family, value in zip(families.get(count.subject, ()), count.values, strict=False):
                family.add_metric((count.service, count.name), value)
        yield from (served, failed, attempts, errors)

    def _state(self) -> Iterator[Metric]:
        progress, relay = self._progress, self._relay
        yield _gauge(
            "held_version",
            "Latest endpoints version received from a manager.",
            progress.held_version,
        )
        yield _gauge(
            "applied_version",
            "Latest endpoints version applied to the data plane.",
            progress.applied_version,
        )
        yield _gauge(
            "apply_errors",
            "Number of errors in the last attempt to apply the endpoints.",
            len(progress.errors),
        )
        yield _gauge(
            "manager_connected",
            "Whether the netproxy is connected to a manager.",
            progress.is_connected,
        )
        yield _counter("manager_streams", "Streams opened to managers.", progress.streams)
        yield _gauge("listeners", "Number of listening ports.", len(relay.listeners))
        yield _gauge(
            "buffered_bytes", "Bytes buffered for slow readers.", relay.totals.buffered_bytes
        )
        yield _counter("relay_restarts", "Relay worker restarts.", relay.restarts)

    def _process(self) -> Iterator[Metric]:
        supervisor = self._supervisor
        depth = GaugeMetricFamily(
            "skep_actor_queue_depth", "Messages waiting in the actor's mailbox.", labels=("actor",)
        )
        for mailbox in supervisor.mailboxes:
            depth.add_metric((mailbox.name,), len(mailbox))
        restarts = CounterMetricFamily("skep_actor_restarts", "Restarts.", labels=("actor",))
        for name, count in supervisor.restarts.items():
            restarts.add_metric((name,), count)
        yield from (depth, restarts)


def _kernel_metrics(stats: Stats) -> Iterator[Metric]:
    """Yield the metrics specific to the kernel data plane."""
    labels = ("service", "port")
    packets = CounterMetricFamily(
        "skep_netproxy_port_packets",
        "Packets through a published port, in both directions.",
        labels=labels,
    )
    transferred = CounterMetricFamily(
        "skep_netproxy_port_bytes",
        "Bytes through a published port, in both directions, including headers.",
        labels=labels,
    )
    for port in stats.ports:
        packets.add_metric((port.service_name, port.port), port.packets)
        transferred.add_metric((port.service_name, port.port), port.bytes)
    flows = CounterMetricFamily(
        "skep_netproxy_vip_flows",
        "UDP sockets connected to a task through a virtual IP.",
        labels=("service",),
    )
    for service, vip in stats.vips.items():
        flows.add_metric((service,), vip.flows)
    trips = SummaryMetricFamily(
        "skep_netproxy_vip_round_trip_seconds",
        "Round-trip time to tasks, measured when each connection is established.",
        labels=("service",),
    )
    for service, traffic in stats.traffic.items():
        trips.add_metric((service,), traffic.established, traffic.round_trip_s)
    strays = _counter(
        "strays", "Packets dropped because their address was not translated.", stats.strays
    )
    yield from (packets, transferred, flows, trips, strays)


def _buckets(latencies: list[int]) -> Iterator[tuple[str, float]]:
    """Convert per-bucket counts to cumulative Prometheus buckets."""
    seen = 0
    for bound, count in zip((*LATENCY_BOUNDS_S, "+Inf"), latencies, strict=True):
        seen += count
        yield str(bound), seen


def _gauge(name: str, text: str, value: Any) -> Metric:
    return GaugeMetricFamily(f"skep_netproxy_{name}", text, value=value)


def _counter(name: str, text: str, value: Any) -> Metric:
    return CounterMetricFamily(f"skep_netproxy_{name}", text, value=value)
