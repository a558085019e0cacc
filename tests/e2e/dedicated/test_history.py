"""The built-in metrics history on a real cluster, without Prometheus."""

from __future__ import annotations

import http.client
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.client import sync
from skep.domain.messages.history import GetHistoryResponse, HistoryScope
from tests.support.local_cluster import LocalCluster, eventually, local_cluster
from tests.support.traefik import install_traefik

WITHIN_S = 90.0
HTTP_PORT, HTTPS_PORT = 8280, 8643
HOST = "shop.example.org"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with local_cluster(tmp_path_factory.mktemp("history") / "skep") as started:
        router = ("--http-port", str(HTTP_PORT), "--https-port", str(HTTPS_PORT))
        started.skep(
            "ingress", "enable", "--program", install_traefik(), *router, within_s=WITHIN_S
        )
        route = f"host={HOST},port=8080"
        started.skep("service", "update", "demo_web", "--http-add", route, within_s=WITHIN_S)
        yield started


def peak_values(response: GetHistoryResponse, measure: str) -> dict[str, float]:
    """Return the maximum of each series of a metric, omitting series without nonzero data."""
    peaks = {}
    for curve in response.series:
        values = [point for point in curve.points if point == point]
        if curve.measure == measure and any(values):
            peaks[curve.name] = max(values)
    return peaks


def request_status(cluster: LocalCluster, port: int) -> int:
    """Send a request with the test's Host header, and return its status, or 0 on failure."""
    node = cluster.workers()[0]["address"]
    connection = http.client.HTTPConnection(str(node), port, timeout=10)
    try:
        connection.request("GET", "/", headers={"Host": HOST})
        return connection.getresponse().status
    except OSError:
        return 0
    finally:
        connection.close()


def test_ports_and_hosts_have_time_series(cluster: LocalCluster) -> None:
    eventually(lambda: request_status(cluster, HTTP_PORT) == 200, WITHIN_S)

    def has_series() -> bool:
        for port in (8080, HTTP_PORT):
            assert request_status(cluster, port) == 200
        ports = cluster.sdk.history.get(HistoryScope.PORTS, "demo_web", since_s=120, step_s=5)
        hosts = cluster.sdk.history.get(HistoryScope.HOSTS, HOST, since_s=120, step_s=5)
        has_latency = peak_values(hosts, "p99").keys() == {HOST}
        return has_latency and bool(
            peak_values(ports, "connections") and peak_values(hosts, "requests")
        )

    eventually(has_series, WITHIN_S, "time series of a port and a host")
    output = cluster.skep("service", "stats", "demo_web", "--since", "2m")
    assert HOST in output
    assert "p99 latency" in output
    assert "release: revision 1" in output


def test_every_manager_retains_history_of_lost_nodes(cluster: LocalCluster) -> None:
    names = {str(row["name"]) for row in cluster.workers()}

    def has_copy(manager: str) -> bool:
        """Return whether this manager has a local copy of all nodes' usage history."""
        address = next(row["address"] for row in cluster.nodes() if row["name"] == manager)
        with sync.connect([f"{address}:7410"], identity=cluster.identity) as connection:
            response = connection.history.get(
                HistoryScope.NODES, since_s=300, step_s=5, allow_stale=True
            )
        return peak_values(response, "memory").keys() == names

    eventually(lambda: has_copy("m1"), WITHIN_S)
    lost = min(names)
    cluster.kill(f"{lost}.agent")
    for manager in ("m1", "m2", "m3"):
        cluster.kill(manager)
        cluster.start(manager)
        eventually(cluster.has_leader, WITHIN_S)
        eventually(lambda: has_copy(manager), WITHIN_S)  # noqa: B023
    cluster.start(f"{lost}.agent")


def test_top_shows_resource_usage(cluster: LocalCluster, tmp_path: Path) -> None:
    def shows_memory() -> bool:
        lines = cluster.skep("top", "--once", "--sort", "memory").splitlines()
        [line] = [line for line in lines if line.startswith("demo_web ")]
        return "MiB" in line

    eventually(shows_memory, WITHIN_S)
