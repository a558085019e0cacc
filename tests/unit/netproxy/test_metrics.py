"""Tests for the Prometheus metrics of both data planes."""

from __future__ import annotations

from typing import cast

from prometheus_client import CollectorRegistry, generate_latest

from skep.netproxy.adapters.metrics import Metrics
from skep.netproxy.core.stats import PortStats, Stats, TrafficStats, VipStats
from skep.netproxy.endpoint_watcher.actor import Progress
from skep.netproxy.relay.adapters.pool import Relay
from skep.netproxy.relay.core.counts import Totals
from skep.netproxy.relay.core.protocol import Count, Report
from skep.runtime.supervisor import Supervisor


class _Relay:
    listeners = ("127.0.0.1:80", "127.0.0.1:7946")
    restarts = 0

    def __init__(self, *counts: Count) -> None:
        self.totals = Totals()
        self.totals.add_report(0, Report(connections=0, buffered_bytes=0, counts=counts))


class _Supervisor:
    mailboxes = ()
    restarts: dict[str, int] = {}  # noqa: RUF012 - never changed


def scrape(relay: _Relay, stats: Stats | None = None) -> dict[str, float]:
    """Return the sample values, keyed by metric name and labels."""
    registry = CollectorRegistry()
    supervisor = cast(Supervisor, _Supervisor())
    registry.register(Metrics(Progress(), cast(Relay, relay), supervisor, lambda: stats or Stats()))
    lines = generate_latest(registry).decode().splitlines()
    pairs = [line.rsplit(" ", 1) for line in lines if line and not line.startswith("#")]
    assert len({name for name, _ in pairs}) == len(pairs), "duplicate sample"
    return {name.removeprefix("skep_netproxy_"): float(value) for name, value in pairs}


RELAYED = Count(
    service_name="web",
    way="ingress",
    connections=3,
    active=1,
    from_client=10,
    from_task=20,
    ejections=0,
    connect_s=0.1,
    latencies=(0,) * 15,
    errors={"refused": 2},
)


def test_relay_metrics_are_exported() -> None:
    samples = scrape(_Relay(RELAYED))
    assert samples['connections_total{service="web",way="ingress"}'] == 3
    assert samples['connections_active{service="web",way="ingress"}'] == 1
    assert samples['bytes_total{service="web",side="task",way="ingress"}'] == 20
    assert samples['errors_total{kind="refused",service="web",way="ingress"}'] == 2


def test_kernel_and_relay_counts_of_a_port_are_summed() -> None:
    ports = (
        PortStats("web", "80/tcp", 5, 50, 5000),
        PortStats("web", "81/udp", 7, 70, 7000),
        PortStats("api", "90/tcp", 1, 10, 1000),
    )
    samples = scrape(_Relay(RELAYED), Stats(ports=ports, strays=4))
    assert samples['connections_total{service="web",way="ingress"}'] == 3 + 5 + 7
    assert samples['connections_total{service="api",way="ingress"}'] == 1
    assert samples['port_packets_total{port="80/tcp",service="web"}'] == 50
    assert samples['port_bytes_total{port="81/udp",service="web"}'] == 7000
    assert samples["strays_total"] == 4


def test_vip_metrics_are_exported() -> None:
    stats = Stats(vips={"web": VipStats(9, 2, 6)}, traffic={"web": TrafficStats(8, 0.5, 100, 200)})
    samples = scrape(_Relay(), stats)
    assert samples['connections_total{service="web",way="vip"}'] == 9
    assert samples['errors_total{kind="no_endpoints",service="web",way="vip"}'] == 2
    assert samples['vip_flows_total{service="web"}'] == 6
    assert samples['bytes_total{service="web",side="client",way="vip"}'] == 100
    assert samples['bytes_total{service="web",side="task",way="vip"}'] == 200
    assert samples['vip_round_trip_seconds_count{service="web"}'] == 8
    assert samples['vip_round_trip_seconds_sum{service="web"}'] == 0.5
