"""Servers with public addresses on one network."""

from __future__ import annotations

import contextlib
import subprocess

from tests.support.local_cluster import eventually
from tests.topologies.lab.peers import download, peer_service
from tests.topologies.lab.topology import Topology


def test_node_serves_again_after_a_power_cut_and_leaves_cleanly(topology: Topology) -> None:
    m1, w1 = topology.add_server("m1"), topology.add_server("w1")
    m1.skep("init", "--no-mesh")
    w1.join(m1)
    m1.deploy("app", {"services": {"web": peer_service()}})

    def reaches_both() -> bool:
        with contextlib.suppress(OSError):
            return {download(topology.client, w1.address) for _ in range(4)} == {"m1", "w1"}
        return False

    assert reaches_both()
    w1.power_off()
    w1.power_on()
    eventually(reaches_both, 120.0)
    w1.skep("leave")
    assert "skep" not in w1.configure("ip link; nft list tables").replace("skt-", "")


def test_join_and_promote_through_a_follower(topology: Topology) -> None:
    m1, m2, w1 = (topology.add_server(name) for name in ("m1", "m2", "w1"))
    m1.skep("init", "--no-mesh")
    m2.join(m1, role="manager")
    w1.join(m2)
    m2.skep("node", "promote", "w1")


def test_node_with_a_corrupt_configuration_removes_its_record(topology: Topology) -> None:
    m1, w1 = topology.add_server("m1"), topology.add_server("w1")
    m1.skep("init", "--no-mesh")
    w1.join(m1)
    w1.shell("echo { >/etc/skep/agent.json")
    result = w1.run("leave", "--force")
    assert [row["name"] for row in m1.rows("node", "ls")] == ["m1"], result


def test_only_the_original_can_leave_without_a_lineage(topology: Topology) -> None:
    m1, w1, clone = (topology.add_server(name) for name in ("m1", "w1", "clone"))
    m1.skep("init", "--no-mesh")
    w1.join(m1)
    w1.shell("systemctl stop skep-agent; rm /var/lib/skep-agent/agent/lineage")
    subprocess.run(("cp", "-a", w1.disk / "var/lib/skep-agent", clone.disk / "var/lib"), check=True)
    clone.skep("leave", "--force")
    assert {row["name"] for row in m1.rows("node", "ls")} == {"m1", "w1"}
    w1.skep("leave")
    assert {row["name"] for row in m1.rows("node", "ls")} == {"m1"}
