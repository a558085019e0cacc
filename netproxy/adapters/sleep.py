"""Builds the holder and its metrics, when the first service that can sleep reaches this node."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from skep.domain.base import NodeId
from skep.domain.messages.sleep import ActivityReport
from skep.netproxy.core.dataplane import Dataplane
from skep.netproxy.endpoint_watcher.actor import ActivityChanged, Message, Progress
from skep.netproxy.endpoint_watcher.core.endpoints import RetryReached
from skep.netproxy.relay.adapters.pool import Relay
from skep.netproxy.router.adapters.server import RouterServer
from skep.netproxy.sleep.adapters.relay import RelaySockets
from skep.netproxy.sleep.adapters.streams import Streams
from skep.netproxy.sleep.monitor import SleepMonitor, Sockets
from skep.runtime.env import Env


def create_sockets(
    env: Env, plane: Dataplane, relay: Relay, router: RouterServer | None
) -> Sockets:
    """Return the holder's sockets for a data plane."""
    # The rest of netproxy keeps half of the descriptors.
    streams = Streams(env, relay.config.connection_limit // 2)
    if plane.name != "kernel":
        return RelaySockets(streams, relay, router)
    from skep.netproxy.kernel.adapters.plane import KernelPlane
    from skep.netproxy.sleep.adapters.kernel import KernelSockets

    assert isinstance(plane, KernelPlane)
    sockets = KernelSockets(streams, plane)
    plane.controlled.restorers.append(sockets.restore)
    return sockets


def start_monitor(
    env: Env, node_id: NodeId, sockets: Sockets, progress: Progress, post: Callable[[Message], None]
) -> SleepMonitor:
    """Start a monitor that reports through the endpoint watcher, to which `post` sends messages."""

    def on_report(report: ActivityReport) -> None:
        progress.activity = report
        post(ActivityChanged())

    monitor = SleepMonitor(env, node_id, sockets, on_report, partial(post, RetryReached()))
    monitor.start()
    return monitor


class HolderMetrics(Collector):
    """Prometheus collector for held connections."""

    def __init__(self, monitor: SleepMonitor) -> None:
        self._monitor = monitor

    def collect(self) -> Iterator[Metric]:
        waiting = GaugeMetricFamily(
            "skep_netproxy_connections_waiting",
            "Connections that wait for a service to wake.",
            labels=("service",),
        )
        held = CounterMetricFamily(
            "skep_netproxy_connections_held",
            "Connections to a sleeping service, by outcome.",
            labels=("service", "outcome"),
        )
        for name, gate in {g.service.name: g for g in self._monitor.gates.values()}.items():
            waiting.add_metric((name,), gate.held)
            for outcome in ("forwarded", "timed_out", "rejected"):
                held.add_metric((name, outcome), gate.outcomes[outcome])
        yield from (waiting, held)
