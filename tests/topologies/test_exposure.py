"""Only the cluster's nodes can send VXLAN packets to Skep's networks."""

from __future__ import annotations

import contextlib

from tests.support.local_cluster import eventually
from tests.topologies.lab.machine import SupervisedMachine
from tests.topologies.lab.peers import download, peer_service
from tests.topologies.lab.topology import INTERNET, Topology
from tests.topologies.lab.vxlan import INGRESS_VNI, encapsulate, is_delivered

WITHIN_S = 45.0


def reaches_both(topology: Topology, machine: SupervisedMachine) -> bool:
    with contextlib.suppress(OSError):
        return len({download(topology.client, machine.address, timeout_s=3) for _ in range(4)}) == 2
    return False


def send_from(machine: SupervisedMachine, address: str) -> None:
    """Rewrite the source address of the machine's VXLAN packets, as a router might."""
    machine.nft(
        "table ip source\ndelete table ip source\n"
        "table ip source { chain out { type filter hook postrouting priority 200; "
        f"oifname eth0 udp dport 4789 ip saddr set {address}; }}; }}"
    )


def test_only_nodes_can_send_to_skep_networks(topology: Topology) -> None:
    m1, w1, client = topology.add_server("m1"), topology.add_server("w1"), topology.client
    m1.configure(
        f"ip address add {INTERNET}.50/24 dev eth0; ip address add fd55::2/64 dev eth0 nodad"
    )
    w1.configure(f"ip address add {INTERNET}.51/24 dev eth0")
    client.configure("ip address add fd55::1/64 dev eth0 nodad")
    m1.skep("init", "--no-mesh")
    w1.join(m1)
    m1.deploy("app", {"services": {"web": peer_service()}})
    packet = encapsulate(m1, "skep-ing", INGRESS_VNI)
    large = encapsulate(m1, "skep-ing", INGRESS_VNI, size=1400)
    for sender in (w1, client):
        sender.configure(f"ip route add {INTERNET}.50 dev eth0 mtu lock 600")

    assert is_delivered(w1, m1, packet)
    assert is_delivered(w1, m1, packet, source=f"{INTERNET}.51")
    assert is_delivered(w1, m1, large, f"{INTERNET}.50")
    assert not is_delivered(client, m1, packet)
    assert not is_delivered(client, m1, packet, f"{INTERNET}.50")
    assert not is_delivered(client, m1, large, f"{INTERNET}.50")
    assert not is_delivered(client, m1, packet, "fd55::2")
    assert not is_delivered(m1, m1, packet, "127.0.0.1")
    for node in (m1, w1):
        assert not is_delivered(node.task_namespace(), m1, packet)
        assert not is_delivered(node.task_namespace(), m1, packet, source=f"{INTERNET}.51")

    for vni in (4097, 2_000_000):
        m1.configure(
            f"ip link add other{vni} up type vxlan id {vni} dstport 4789 noudpcsum\n"
            f"ip address add 192.168.{vni % 251}.1/24 dev other{vni}"
        )
        assert is_delivered(client, m1, encapsulate(m1, f"other{vni}", vni))

    report = m1.skep("network", "doctor")
    assert "skep init --mesh" in report

    # A firewall is reloaded.
    m1.nft("flush ruleset")
    eventually(lambda: not is_delivered(client, m1, packet), WITHIN_S)
    eventually(lambda: reaches_both(topology, m1), WITHIN_S)

    # No manager can be reached when netproxy restarts.
    to_w1 = encapsulate(w1, "skep-ing", INGRESS_VNI)
    m1.shell("systemctl stop skep-manager")
    w1.shell("systemctl restart skep-netproxy")
    eventually(lambda: w1.read_log("skep-netproxy").count("state=started") == 2, WITHIN_S)
    assert is_delivered(m1, w1, to_w1, source=f"{INTERNET}.50")
    assert not is_delivered(client, w1, to_w1)
    assert reaches_both(topology, w1)
    m1.shell("systemctl start skep-manager")

    # The node starts to send from an address that it does not have.
    send_from(w1, f"{INTERNET}.52")
    eventually(lambda: is_delivered(client, m1, packet, source=f"{INTERNET}.52"), WITHIN_S)
    eventually(lambda: reaches_both(topology, m1), WITHIN_S)

    eventually(lambda: m1.run("node", "rm", "--force", "w1").returncode == 0, WITHIN_S)
    eventually(lambda: not is_delivered(w1, m1, packet), WITHIN_S)


def test_node_changes_its_address(topology: Topology) -> None:
    m1, w1 = topology.add_server("m1"), topology.add_server("w1")
    m1.skep("init", "--no-mesh")
    w1.join(m1)
    m1.deploy("app", {"services": {"web": peer_service()}})
    old, w1.address = w1.address, f"{INTERNET}.60"
    w1.shell(
        "systemctl stop skep-agent skep-netproxy\n"
        f"ip address delete {old}/24 dev eth0; ip address add {w1.address}/24 dev eth0\n"
        f"sed -i s/{old}/{w1.address}/g /etc/skep/*.json\n"
        "systemctl start skep-netproxy skep-agent"
    )
    eventually(lambda: reaches_both(topology, m1), WITHIN_S)
    packet = encapsulate(m1, "skep-ing", INGRESS_VNI)
    eventually(lambda: not is_delivered(topology.client, m1, packet, source=old), WITHIN_S)
