"""Skep repairs or reports changes to the host, and avoids the host's networks."""

from __future__ import annotations

import contextlib
import json
from ipaddress import IPv4Address, IPv4Network

from tests.support.local_cluster import eventually
from tests.topologies.lab.machine import SupervisedMachine
from tests.topologies.lab.peers import download, peer_service
from tests.topologies.lab.topology import Topology
from tests.topologies.lab.vxlan import interface_of

WITHIN_S = 45.0
# Commands, and what netproxy logs when it finds their effect.
CHANGES = {
    "sysctl -w net.ipv4.ip_forward=0": "net.ipv4.ip_forward is 0",
    "sysctl -w net.ipv4.conf.eth0.forwarding=0": "eth0.forwarding is 0",
    "sysctl -w net.ipv4.conf.skep-ing.forwarding=0": "skep-ing.forwarding is 0",
    "sysctl -w net.netfilter.nf_conntrack_tcp_be_liberal=0": "be_liberal is 0",
    "ip link set skep-ing down": "skep-ing is down",
    "ip address flush dev skep-gw": "skep-gw has lost its address",
    "ip route flush dev skep-ing": "instead of skep-ing",
    "ip link set skep-ing mtu 600": "skep-ing has MTU 600",
    "ip link delete skep-gw": "skep-gw is missing",
    "ip link set eth0 mtu 1400": "with MTU 1350",
}


def doctor(machine: SupervisedMachine) -> tuple[int, str]:
    result = machine.run("network", "doctor")
    return result.returncode, result.stdout


def test_changes_are_reported_and_repaired(topology: Topology) -> None:
    m1 = topology.add_server("m1")
    m1.shell("rm -f /etc/resolv.conf")
    m1.skep("init", "--no-mesh")
    m1.deploy("app", {"services": {"web": peer_service()}})

    def is_repaired() -> bool:
        with contextlib.suppress(OSError):
            return doctor(m1)[0] == 0 and download(topology.client, m1.address) == "m1"
        return False

    # Strict reverse path filtering needs no repair.
    m1.configure("sysctl -w net.ipv4.conf.all.rp_filter=1")
    assert is_repaired()
    for command, finding in CHANGES.items():
        m1.configure(command)
        status, report = doctor(m1)
        # An audit may have been faster than the command.
        assert (status and finding in report) or finding in m1.read_log("skep-netproxy"), report
        eventually(is_repaired, WITHIN_S)
    assert "mtu 1350" in m1.shell("nsenter --net=$(echo /run/skep/*/netns/*) ip link show eth0")

    # A VPN client takes over the ingress network.
    m1.configure("ip route add 10.255.0.0/17 dev eth0 table 52; ip rule add lookup 52")
    status, report = doctor(m1)
    assert status != 0
    assert "to eth0 instead of skep-ing" in report
    assert "network ingress (10.255.0.0/16) overlaps the host's route to 10.255.0.0/17" in report
    m1.configure("ip route flush table 52")
    eventually(is_repaired, WITHIN_S)


def test_subnets_avoid_the_routes_of_all_nodes(topology: Topology) -> None:
    m1, w1 = topology.add_server("m1"), topology.add_server("w1")
    for machine in (m1, w1):
        machine.shell("rm -f /etc/resolv.conf")
    on_m1 = ("10.255.7.0/24", "10.0.0.0/23", "172.16.209.0/24")
    for route in (*on_m1, "0.0.0.0/1", "128.0.0.0/1"):
        m1.configure(f"ip route add {route} via {topology.client.address}")
    w1.configure("ip route add 10.0.2.0/24 dev eth0 table 52")
    m1.skep("init", "--no-mesh", "--default-addr-pool", "10.0.0.0/8")
    w1.join(m1)
    m1.deploy("app", {"services": {"web": peer_service()}})

    def subnet_of(name: str) -> IPv4Network:
        (row,) = (row for row in m1.rows("network", "ls") if name in row.values())
        (subnet,) = (word for word in json.dumps(row).split('"') if word.endswith(("/16", "/24")))
        return IPv4Network(subnet)

    assert subnet_of("ingress") == IPv4Network("10.1.0.0/16")
    assert subnet_of("app_default") == IPv4Network("10.0.3.0/24")
    assert IPv4Address(interface_of(m1, "skep-gw")[0]) in IPv4Network("10.79.240.0/20")
    assert "overlaps" not in m1.skep("network", "doctor")

    w1.configure("ip route add 10.0.3.128/25 dev eth0")
    assert "w1: warning: network app_default (10.0.3.0/24) overlaps" in m1.skep("network", "doctor")
    assert subnet_of("app_default") == IPv4Network("10.0.3.0/24")
