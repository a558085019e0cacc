"""Follows the documentation on rebalancing and on power outages."""

from __future__ import annotations

import contextlib

from tests.support.local_cluster import eventually
from tests.topologies.lab.peers import download, peer_service
from tests.topologies.lab.topology import Topology

WITHIN_S = 120.0


def test_rebalance_and_power_outage(topology: Topology) -> None:
    m1, w1 = topology.add_server("m1"), topology.add_server("w1")
    m1.skep("init")
    m1.deploy("app", {"services": {"web": peer_service(deploy={"replicas": 2})}})
    w1.join(m1)

    def list_serving_nodes() -> set[str]:
        with contextlib.suppress(OSError):
            return {download(topology.client, m1.address) for _ in range(6)}
        return set()

    assert list_serving_nodes() == {"m1"}
    m1.skep("node", "rebalance")
    eventually(lambda: list_serving_nodes() == {"m1", "w1"}, WITHIN_S, "tasks on both nodes")

    m1.power_off()
    w1.power_off()
    w1.power_on()
    m1.power_on()
    eventually(list_serving_nodes, WITHIN_S, "the service responds")
    eventually(lambda: m1.run("node", "ls").stdout.count("Ready") == 2, WITHIN_S, "both nodes")
    m1.skep("service", "scale", "app_web=3")
