"""Three of four workers are lost at once, in a cluster of real network namespaces."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator

import pytest

from tests.support.local_cluster import eventually
from tests.support.netcluster import Net, ingress, net_cluster, unavailable_reason

pytestmark = [pytest.mark.long]

LOST = ("w1", "w2", "w3")
WITHIN_S = 60.0
REPAIRED_WITHIN_S = 240.0


@pytest.fixture(scope="module")
def four(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Net]:
    if reason := unavailable_reason("kernel"):
        pytest.skip(reason)
    flags = ("--managers", "1", "--workers", "4")
    with net_cluster("kernel", tmp_path_factory.mktemp("mass"), *flags) as started:
        yield started


def list_statuses(net: Net) -> set[str]:
    return {row["status"] for row in net.cluster.nodes() if row["name"] in LOST}


def test_partition_from_the_manager_moves_no_task(four: Net) -> None:
    name = four.peers("web", replicas=8, publish=[ingress(four.port())])
    before, port = four.pids(name), four.port()
    single = four.peers("single", node="w1", publish=[ingress(port)])
    four.partition("m1", *LOST)
    eventually(lambda: list_statuses(four) == {"down"}, WITHIN_S)
    eventually(lambda: "paced" in four.cluster.skep("service", "ls"), WITHIN_S)
    assert "paced" in four.cluster.run("why", name).stdout
    assert "replacements are paced" in four.cluster.run("node", "ls").stderr
    eventually(lambda: has_been_down_for(four, 24.0), WITHIN_S, "the partition has lasted 30 s")
    # The only task of this service is on a node that is down, but is still running.
    with socket.create_connection((four.addresses["w4"], port), timeout=WITHIN_S) as connection:
        assert connection.recv(1)
    four.heal("m1")
    eventually(lambda: four.sdk.services.get(name).is_converged, WITHIN_S)
    assert four.pids(name) == before
    assert len(four.cluster.tasks(name)) == 8
    four.remove(name, single)


def has_been_down_for(net: Net, duration_s: float) -> bool:
    changed_at_ns = max(node.state_changed_at_ns for node in net.sdk.nodes.list())
    return time.time() - changed_at_ns / 1e9 >= duration_s


def test_real_loss_is_repaired(four: Net) -> None:
    name = four.peers("web", replicas=4)
    for node in LOST:
        four.power_off(node)
    eventually(lambda: list_statuses(four) == {"down"}, WITHIN_S)
    eventually(lambda: four.sdk.services.get(name).is_converged, REPAIRED_WITHIN_S)
    assert four.sdk.services.get(name).running == 4
    assert four.nodes_of(name) == {"w4"}
