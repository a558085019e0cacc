"""`skep cluster update --allow-published` limits every kind of published port."""

from __future__ import annotations

import contextlib
import json
import socket
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest

from tests.support import netpeer
from tests.support.local_cluster import eventually
from tests.support.netns import Namespace
from tests.topologies.lab.machine import SupervisedMachine
from tests.topologies.lab.peers import PORT, TARGET, download, peer_service
from tests.topologies.lab.topology import INTERNET, INTERNET_6, Topology

WITHIN_S = 45.0
HOST_MODE, PROXIED, SINGLE, IPV4_ONLY, OPEN, FOREIGN = range(PORT + 1, PORT + 7)
SLEEPING = {"x-autoscale": {"min": 0, "max": 1, "idle_timeout": "10s"}}
M1_6, W1_6 = f"{INTERNET_6}:10", f"{INTERNET_6}:11"


class Target(NamedTuple):
    address: str
    port: int
    is_udp: bool = False


def responds(source: Namespace, target: Target) -> bool:
    family = socket.AF_INET6 if ":" in target.address else socket.AF_INET
    kind = socket.SOCK_DGRAM if target.is_udp else socket.SOCK_STREAM
    with source.call(lambda: socket.socket(family, kind)) as probe, contextlib.suppress(OSError):
        probe.settimeout(2.0)
        probe.connect(target[:2])
        return not target.is_udp or bool(probe.send(b"hello") and probe.recv(1024))
    return False


def scan(source: Namespace, targets: set[Target]) -> set[Target]:
    with ThreadPoolExecutor(len(targets)) as pool:
        results = pool.map(lambda target: responds(source, target), targets)
        return {target for target, is_open in zip(targets, results, strict=True) if is_open}


def read_checklist(machine: SupervisedMachine) -> str:
    items = json.loads(machine.skep("cluster", "status", "--format", "json"))["checklist"]
    return str(next(item["message"] for item in items if item["topic"] == "ports"))


def deploy(machine: SupervisedMachine) -> set[Target]:
    """Publish one port of each kind, and return the addresses at which the first node listens."""
    ports = [
        f"{PORT}:{TARGET}",
        f"{PORT}:{TARGET}/udp",
        {"target": TARGET, "published": HOST_MODE, "mode": "host"},
        {"target": TARGET, "published": PROXIED, "x-proxy-protocol": "v2"},
        f"{machine.address}:{SINGLE}:{TARGET}",
        f"[{M1_6}]:{SINGLE}:{TARGET}",
        f"0.0.0.0:{IPV4_ONLY}:{TARGET}",
        f"{OPEN}:{TARGET}",
    ]
    machine.deploy("app", {"services": {"web": peer_service(ports=ports)}})
    targets = {Target(machine.address, IPV4_ONLY)}
    for address in (machine.address, M1_6):
        targets |= {Target(address, port) for port in (PORT, HOST_MODE, PROXIED, SINGLE, OPEN)}
        targets.add(Target(address, PORT, is_udp=True))
    return targets


@pytest.mark.parametrize("mode", ["--mesh", "--no-mesh"])
def test_only_allowed_clients_nodes_and_tasks_connect(topology: Topology, mode: str) -> None:
    m1, w1, stranger = topology.add_server("m1"), topology.add_server("w1"), topology.client
    office = topology.add_host("office")
    office.connect(topology.internet, f"{INTERNET}.200/24", f"{INTERNET_6}:200/64")
    m1.configure(f"ip address add {M1_6}/64 dev eth0 nodad")
    w1.configure(f"ip address add {W1_6}/64 dev eth0 nodad")
    m1.skep("init", mode)
    targets = deploy(m1)
    unlimited = {target for target in targets if target.port == OPEN}
    eventually(lambda: scan(stranger, targets) == targets, WITHIN_S)
    assert not responds(stranger, Target(M1_6, IPV4_ONLY))
    assert f"port_6_{IPV4_ONLY}" in m1.shell("nft list ruleset")
    assert f"address: {PORT}-{OPEN}/tcp {PORT}/udp (app_web)" in read_checklist(m1)

    with stranger.call(lambda: socket.create_connection((m1.address, PORT), 5.0)) as connection:
        netpeer.hello(connection)
        connection.sendall(f"source {1 << 50}\n".encode())
        assert connection.recv(1 << 20)
        allowed = f"{INTERNET}.192/26,{INTERNET_6}:200,{OPEN}"
        m1.skep("cluster", "update", "--allow-published", allowed)

        def has_stalled() -> bool:
            with contextlib.suppress(TimeoutError):
                for _ in range(1000):
                    assert connection.recv(1 << 20)
                return False
            return True

        eventually(has_stalled, WITHIN_S)
    assert scan(stranger, targets) == unlimited
    assert scan(office, targets) == scan(m1, targets) == targets
    assert responds(m1.task_namespace(), Target(m1.address, PORT))
    assert f"address: {OPEN}/tcp (app_web)" in read_checklist(m1)

    # A node joins later.
    assert scan(w1, targets) == unlimited
    w1.join(m1)
    on_w1 = {Target(address, port) for address in (w1.address, W1_6) for port in (PORT, HOST_MODE)}
    eventually(lambda: scan(office, on_w1) == on_w1, WITHIN_S)
    assert not scan(stranger, on_w1)
    eventually(lambda: scan(w1, targets) == targets, WITHIN_S)
    assert responds(w1.task_namespace(), Target(m1.address, PORT))

    # A firewall is reloaded.
    m1.nft("flush ruleset")
    eventually(lambda: scan(stranger, targets) == unlimited, WITHIN_S)
    eventually(lambda: scan(office, targets) == targets, WITHIN_S)

    # netproxy starts from its saved state, with an empty kernel and without a manager.
    m1.shell("systemctl stop skep-manager")
    w1.shell("systemctl stop skep-netproxy")
    assert not scan(stranger, on_w1)
    w1.nft("flush ruleset")
    w1.shell("systemctl start skep-netproxy")
    eventually(lambda: scan(office, on_w1) == on_w1, WITHIN_S)
    assert not scan(stranger, on_w1)
    m1.shell("systemctl start skep-manager")

    eventually(
        lambda: m1.run("cluster", "update", "--allow-published", "all").returncode == 0, WITHIN_S
    )
    eventually(lambda: scan(stranger, targets | on_w1) == targets | on_w1, WITHIN_S)
    assert "skep_access" not in m1.shell("nft list tables")


def test_limit_spares_other_processes_and_outlives_a_stale_state(topology: Topology) -> None:
    m1, stranger = topology.add_server("m1"), topology.client
    m1.skep("init", "--no-mesh")
    service = peer_service(ports=[f"{PORT}:{TARGET}"])
    m1.deploy("app", {"services": {"web": service}})
    published, foreign = Target(m1.address, PORT), Target(m1.address, FOREIGN)
    state = "/var/lib/skep-netproxy/endpoints"
    m1.shell(f"systemctl stop skep-netproxy; cp -p {state} /root/; systemctl start skep-netproxy")

    with m1.call(lambda: socket.create_server(("0.0.0.0", FOREIGN))):
        m1.skep("service", "update", "app_web", "--detach", "--publish-add", f"{FOREIGN}:{TARGET}")
        m1.skep("cluster", "update", "--allow-published", "none")
        assert scan(stranger, {published, foreign}) == {foreign}

    m1.shell("systemctl stop skep-manager; systemctl stop skep-netproxy")
    m1.shell(f"cp -p /root/endpoints {state}; systemctl start skep-netproxy")
    # Only netproxy serves the loopback address.
    eventually(lambda: responds(m1, Target("127.0.0.1", PORT)), WITHIN_S)
    assert not responds(stranger, published)


def test_stranger_cannot_wake_a_sleeping_service(topology: Topology) -> None:
    m1, stranger = topology.add_server("m1"), topology.client
    m1.configure(f"ip address add {M1_6}/64 dev eth0 nodad")
    m1.skep("init", "--no-mesh")
    m1.skep("cluster", "update", "--allow-published", "none")
    m1.deploy("app", {"services": {"web": {**peer_service(deploy={}), **SLEEPING}}})
    eventually(lambda: "leeping" in m1.skep("service", "ls"), 2 * WITHIN_S)
    assert not scan(stranger, {Target(m1.address, PORT), Target(M1_6, PORT)})
    assert "leeping" in m1.skep("service", "ls")
    assert download(m1, m1.address, timeout_s=WITHIN_S) == "m1"
