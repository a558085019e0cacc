"""Failed data paths between machines whose connections to the manager keep working."""

from __future__ import annotations

import contextlib
import re
import socket
from collections.abc import Iterable

from tests.support import netpeer
from tests.support.local_cluster import eventually
from tests.topologies.lab.delay import SlowLink
from tests.topologies.lab.machine import SupervisedMachine
from tests.topologies.lab.peers import PORT, download, peer_service
from tests.topologies.lab.topology import INTERNET, Topology

# `bench.paths` measures how long this takes.
WITHIN_S = 60.0


def start_cluster(
    topology: Topology, **stack: object
) -> tuple[SupervisedMachine, SupervisedMachine, SupervisedMachine]:
    m1, w1, w2 = (topology.add_server(name) for name in ("m1", "w1", "w2"))
    m1.skep("init", "--no-mesh")
    w1.join(m1)
    w2.join(m1)
    m1.deploy("app", {"services": {"web": peer_service()}, **stack})
    return m1, w1, w2


def list_backends(topology: Topology, entries: Iterable[SupervisedMachine]) -> set[str]:
    """Return the nodes that serve requests through some entry nodes, or {""} if one fails."""
    try:
        addresses = [entry.address for entry in entries for _ in range(6)]
        return {download(topology.client, address, timeout_s=2.0) for address in addresses}
    except OSError:
        return {""}


def explain(manager: SupervisedMachine, service: str = "app_web") -> str:
    return manager.run("why", service).stdout


def list_tasks(manager: SupervisedMachine) -> set[str]:
    return set(manager.skep("service", "ps", "--quiet", "app_web").split())


def test_traffic_avoids_a_blocked_node_and_returns(topology: Topology) -> None:
    m1, w1, w2 = start_cluster(topology)
    tasks = list_tasks(m1)
    path = "between w2 and m1, w1 over VXLAN"
    for match, hook, cause in (
        ("udp dport 4789", "input", "UDP port 4789 is probably blocked for packets to w2"),
        ("udp dport 4789", "output", "UDP port 4789 is probably blocked for packets from w2"),
        ("udp dport 4789 udp length > 1400", "input", "the network's MTU is probably lower"),
    ):
        w2.drop(match, hook)
        eventually(lambda: list_backends(topology, (m1, w1)) == {"m1", "w1"}, WITHIN_S)
        eventually(lambda: list_backends(topology, (w2,)) == {"w2"}, WITHIN_S)
        eventually(lambda text=f"{path}: {cause}": text in explain(m1), WITHIN_S)  # type: ignore[misc]
        if hook == "output":
            states = {row["name"]: row["data_path"] for row in m1.rows("node", "ls")}
            assert states == {"m1": "", "w1": "", "w2": "isolated"}
            doctor = m1.run("network", "doctor")
            assert doctor.returncode != 0
            assert "w1: no traffic passes between w1 and w2" in doctor.stdout + doctor.stderr
            service = peer_service(ports=["8101:7000"], deploy={"replicas": 3})
            m1.deploy("new", {"services": {"web": service}})
            assert {row["node"] for row in m1.rows("service", "ps", "new_web")} == {"m1", "w1"}
        w2.heal()
        eventually(lambda: list_backends(topology, (m1, w1)) == {"m1", "w1", "w2"}, WITHIN_S)
        eventually(lambda: "data path" not in explain(m1), WITHIN_S)
    assert list_tasks(m1) == tasks


def test_traffic_avoids_a_lossy_node_and_returns(topology: Topology) -> None:
    m1, w1, w2 = start_cluster(topology)
    tasks = list_tasks(m1)
    # Some firewalls do this by default, and it must not look like loss.
    w1.drop("icmp type echo-request limit rate over 1/second")
    for hook in ("input", "output"):
        w2.drop("udp dport 4789 numgen random mod 100 < 25", hook)
    text = "of round trips are lost between w2 and m1, w1 over VXLAN"
    eventually(lambda: text in explain(m1), 2 * WITHIN_S)
    eventually(lambda: list_backends(topology, (m1, w1)) == {"m1", "w1"}, WITHIN_S)
    eventually(lambda: list_backends(topology, (w2,)) == {"w2"}, WITHIN_S)
    states = {row["name"]: row["data_path"] for row in m1.rows("node", "ls")}
    assert states == {"m1": "", "w1": "", "w2": "degraded"}
    doctor = m1.run("network", "doctor")
    assert doctor.returncode != 0
    assert "round trips are lost between w1 and w2" in doctor.stdout + doctor.stderr
    assert not re.search("firewall|blocked", doctor.stdout + doctor.stderr + explain(m1))
    w2.heal()
    eventually(lambda: "data path" not in explain(m1), 2 * WITHIN_S)
    eventually(lambda: list_backends(topology, (m1, w1)) == {"m1", "w1", "w2"}, WITHIN_S)
    assert re.findall(r"path=\S+ over=vxlan to=(\w+)", w1.read_log("skep-netproxy"))[-2:] == [
        "lossy",
        "usable",
    ]
    assert len(set(re.findall(r"path=(\S+)", m1.read_log("skep-netproxy")))) == 1
    assert list_tasks(m1) == tasks


def test_slow_path_is_measured_and_keeps_its_traffic(topology: Topology) -> None:
    m1, w1, far = topology.add_server("m1"), topology.add_machine("w1"), topology.add_switch("far")
    w1.connect(far, f"{INTERNET}.99/24", via=topology.client.address)
    link = SlowLink()
    with link.connect(topology.internet, far):
        m1.skep("init", "--no-mesh")
        w1.join(m1)
        m1.deploy("app", {"services": {"web": peer_service()}})
        link.delay_s = 0.3

        def is_measured() -> bool:
            doctor = m1.run("network", "doctor")
            times = re.findall(r"longest round trip: (\d+)", doctor.stdout)
            return doctor.returncode == 0 and [int(ms) >= 600 for ms in times] == [True, True]

        eventually(is_measured, WITHIN_S)
        w1.shell("systemctl restart skep-netproxy")
        eventually(is_measured, WITHIN_S)
        assert {download(topology.client, m1.address) for _ in range(2)} == {"m1", "w1"}
        assert "path=" not in m1.read_log("skep-netproxy") + w1.read_log("skep-netproxy")


def test_open_connection_survives_a_failed_path(topology: Topology) -> None:
    m1, _, w2 = start_cluster(topology)
    with contextlib.ExitStack() as stack:
        connections = [
            stack.enter_context(
                topology.client.call(lambda: socket.create_connection((m1.address, PORT), WITHIN_S))
            )
            for _ in range(3)
        ]
        nodes = [netpeer.hello(connection)[1] for connection in connections]
        assert "w2" in nodes
        w2.drop("udp dport 4789")
        eventually(lambda: "between w2 and" in explain(m1), WITHIN_S)
        eventually(lambda: list_backends(topology, (m1,)) == {"m1", "w1"}, WITHIN_S)
        for connection in connections:
            connection.sendall(b"source 100\n")
        w2.heal()
        for connection in connections:
            with connection.makefile("rb") as stream:
                assert stream.read() == b"".join(netpeer.pattern(100))


def test_firewall_and_stopped_netproxy_do_not_look_unreachable(topology: Topology) -> None:
    m1, w1, w2 = start_cluster(topology)
    w2.drop('iifname "skep-ing" ct state != established')
    w2.configure("sysctl -qw net.ipv4.icmp_echo_ignore_all=1")
    w2.shell("systemctl stop skep-netproxy")
    # A real failure that starts later shows that enough time has passed.
    w1.drop(f"ip saddr {m1.address} udp dport 4789")
    eventually(lambda: "between w1 and m1 over" in explain(m1), WITHIN_S)
    assert list_backends(topology, (m1,)) == {"m1", "w2"}
    assert list_backends(topology, (w1,)) == {"w1", "w2"}
    assert "w2" not in "".join(line for line in explain(m1).splitlines() if "data path" in line)
    w1.heal()
    w2.drop("udp dport 4789")
    eventually(lambda: "netproxy on w2 is not connected" in explain(m1), 2 * WITHIN_S)


def test_blocked_wireguard_port_affects_only_encrypted_networks(topology: Topology) -> None:
    m1, w1, w2 = start_cluster(topology)
    network = {"driver": "overlay", "driver_opts": {"encrypted": "true"}}
    service = peer_service(ports=[], networks=["vault"])
    m1.deploy("safe", {"services": {"web": service}, "networks": {"vault": network}})
    w2.drop("udp dport 51820")
    text = "between w2 and m1, w1 over WireGuard (encrypted networks): UDP port 51820"
    eventually(lambda: text in explain(m1, "safe_web"), WITHIN_S)
    assert "data path" not in explain(m1)
    assert list_backends(topology, (m1, w1)) == {"m1", "w1", "w2"}
    w2.heal()
    eventually(lambda: "data path" not in explain(m1, "safe_web"), WITHIN_S)


def test_lowering_the_mtu_repairs_a_narrow_path(topology: Topology) -> None:
    m1, w1 = topology.add_server("m1"), topology.add_server("w1")
    m1.skep("init", "--no-mesh")
    w1.join(m1)
    m1.deploy("app", {"services": {"web": peer_service()}})
    for hook in ("input", "output"):
        w1.drop("udp dport 4789 udp length > 1400", hook)
    eventually(lambda: "MTU is probably lower" in explain(m1), WITHIN_S)
    w1.configure("ip link set eth0 mtu 1400")

    def warns() -> bool:
        doctor = m1.run("network", "doctor")
        return doctor.returncode == 0 and "use the same MTU" in doctor.stdout + doctor.stderr

    eventually(warns, WITHIN_S)
    eventually(lambda: list_backends(topology, (w1,)) == {"m1", "w1"}, WITHIN_S)
    eventually(lambda: list_backends(topology, (m1,)) == {"m1", "w1"}, WITHIN_S)
    m1.configure("ip link set eth0 mtu 1400")
    eventually(lambda: m1.run("network", "doctor").returncode == 0, WITHIN_S)
    eventually(lambda: list_backends(topology, (w1,)) == {"m1", "w1"}, WITHIN_S)
    eventually(lambda: "data path" not in explain(m1), WITHIN_S)
