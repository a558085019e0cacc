"""What a real cluster knows about its last minutes, without Prometheus."""

from __future__ import annotations

import http.client
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.client import sync
from skep.domain.messages.history import GetHistoryResponse, HistoryOf
from tests.support.local_cluster import LocalCluster, eventually, local_cluster

pytestmark = pytest.mark.process

WITHIN_S = 90.0
HTTP_PORT, HTTPS_PORT = 8280, 8643
HOST = "shop.example.org"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with local_cluster(tmp_path_factory.mktemp("history") / "skep") as made:
        router = ("--http-port", str(HTTP_PORT), "--https-port", str(HTTPS_PORT))
        made.skep("ingress", "enable", *router, within_s=WITHIN_S)
        route = f"host={HOST},port=8080"
        made.skep("service", "update", "demo_web", "--http-add", route, within_s=WITHIN_S)
        yield made


def highest(answer: GetHistoryResponse, measure: str) -> dict[str, float]:
    """The highest points of the curves of a measure that have any."""
    found = {}
    for curve in answer.series:
        known = [each for each in curve.points if each == each]
        if curve.measure == measure and any(known):
            found[curve.name] = max(known)
    return found


def ask(cluster: LocalCluster, port: int) -> int:
    """The status of an answer to a request by host name."""
    node = cluster.workers()[0]["address"]
    connection = http.client.HTTPConnection(str(node), port, timeout=10)
    try:
        connection.request("GET", "/", headers={"Host": HOST})
        return connection.getresponse().status
    except OSError:
        return 0
    finally:
        connection.close()


def test_ports_and_host_names_have_curves(cluster: LocalCluster) -> None:
    eventually(lambda: ask(cluster, HTTP_PORT) == 200, WITHIN_S)

    def curves() -> bool:
        for port in (8080, HTTP_PORT):
            assert ask(cluster, port) == 200
        ports = cluster.sdk.history.get(HistoryOf.PORTS, "demo_web", since_s=120, step_s=5)
        hosts = cluster.sdk.history.get(HistoryOf.HOSTS, HOST, since_s=120, step_s=5)
        has_latency = highest(hosts, "p99").keys() == {HOST}
        return has_latency and bool(highest(ports, "connections") and highest(hosts, "requests"))

    eventually(curves, WITHIN_S, "curves of a port and a host")
    shown = cluster.skep("service", "stats", "demo_web", "--since", "2m")
    assert HOST in shown
    assert "p99 latency" in shown
    assert "release: revision 1" in shown


def test_each_manager_has_the_history_also_of_lost_nodes(cluster: LocalCluster) -> None:
    names = {str(row["name"]) for row in cluster.workers()}

    def has_copy(manager: str) -> bool:
        """Whether this manager knows by itself what nodes have used."""
        address = next(row["address"] for row in cluster.nodes() if row["name"] == manager)
        with sync.connect([f"{address}:7410"], identity=cluster.identity) as one:
            answer = one.history.get(HistoryOf.NODES, since_s=300, step_s=5, allow_stale=True)
        return highest(answer, "memory").keys() == names

    eventually(lambda: has_copy("m1"), WITHIN_S)
    lost = min(names)
    cluster.kill(f"{lost}.agent")
    for manager in ("m1", "m2", "m3"):
        cluster.kill(manager)
        cluster.start(manager)
        eventually(cluster.is_led, WITHIN_S)
        eventually(lambda: has_copy(manager), WITHIN_S)  # noqa: B023
    cluster.start(f"{lost}.agent")


def test_the_board_shows_what_is_used(cluster: LocalCluster, tmp_path: Path) -> None:
    def shown() -> bool:
        lines = cluster.skep("top", "--once", "--sort", "memory").splitlines()
        [line] = [line for line in lines if line.startswith("demo_web ")]
        return "MiB" in line

    eventually(shown, WITHIN_S)
