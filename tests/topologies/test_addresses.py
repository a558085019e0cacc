"""Conflicting networks, changes to the ingress subnet and the MTU, and second addresses."""

from __future__ import annotations

import json
import re
import shlex
import socket
from functools import partial
from ipaddress import IPv4Address, IPv4Network

import pytest

from tests.support.images import archive_of, make_image
from tests.support.local_cluster import eventually
from tests.topologies.joining import check_rejected, check_succeeds, dropping, join_words
from tests.topologies.lab.machine import SupervisedMachine
from tests.topologies.lab.mesh import CONVERGE_S, Mesh
from tests.topologies.lab.peers import TARGET, download, peer_service
from tests.topologies.lab.topology import INTERNET, Topology
from tests.topologies.lab.vxlan import interface_of

PATIENT = ("--node-timeout", "2m")
SECOND = f"{INTERNET}.99"
PODMAN = "/etc/containers/networks"
PODMAN_NETWORK = json.dumps({"name": "db", "subnets": [{"subnet": "10.255.4.0/24"}]})
# Commands that make a machine use a part of the ingress network, and that undo it.
CONFLICTS = {
    "route to 10.255.1.0/24 on eth0": (
        "ip route add 10.255.1.0/24 dev eth0 table 52",
        "ip route flush table 52",
    ),
    "routing rule for 10.255.2.0/24": (
        "ip rule add to 10.255.2.0/24 lookup 52",
        "ip rule delete to 10.255.2.0/24 lookup 52",
    ),
    "network 10.255.3.0/24 on spare": (
        "ip link add spare type bridge; ip address add 10.255.3.1/24 dev spare",
        "ip link delete spare",
    ),
    "container network 10.255.4.0/24": (
        f"mkdir -p {PODMAN}; echo '{PODMAN_NETWORK}' >{PODMAN}/db.json",
        f"rm {PODMAN}/db.json",
    ),
    "name server 10.255.5.53": (
        "echo nameserver 10.255.5.53 >/etc/resolv.conf",
        "rm /etc/resolv.conf",
    ),
}


def add_servers(topology: Topology, *names: str) -> list[SupervisedMachine]:
    """Boot machines that do not use the host's name servers."""
    machines = [topology.add_server(name) for name in names]
    for machine in machines:
        machine.shell("rm -f /etc/resolv.conf")
    return machines


def take_advice(machine: SupervisedMachine, message: str) -> str:
    """Run the `skep cluster update` command in a message, and return everything that it prints."""
    (command,) = re.findall(r"'skep (cluster update [^']*)'", message)
    result = machine.run(*shlex.split(command))
    assert result.returncode == 0, result.stderr
    return result.stderr + result.stdout


def read_ingress_address(machine: SupervisedMachine) -> IPv4Address:
    return IPv4Address(interface_of(machine, "skep-ing")[0])


def list_task_ids(manager: SupervisedMachine) -> list[str]:
    return sorted(row["id"] for row in manager.rows("service", "ps", "app_web"))


def test_join_is_rejected_until_the_ingress_network_has_moved(topology: Topology) -> None:
    m1, w1 = add_servers(topology, "m1", "w1")
    m1.skep("init", "--no-mesh")
    sleeping = peer_service(ports=[f"8101:{TARGET}"], deploy={})
    sleeping["x-autoscale"] = {"min": 0, "max": 1, "idle_timeout": "10m"}
    m1.deploy("app", {"services": {"web": peer_service(), "lazy": sleeping}})
    tasks, join = list_task_ids(m1), join_words(m1)
    for description, (add, remove) in CONFLICTS.items():
        w1.shell(add)
        check_rejected(w1, *join, saying=f"(10.255.0.0/16) overlaps this machine's {description}")
        w1.shell(remove)
    # The manager's responses to this address go to its ingress network.
    route = f"ip route replace {m1.address} dev eth0"
    w1.configure(f"ip address add 10.255.6.6/32 dev eth0; {route} src 10.255.6.6")
    assert "--ingress-subnet auto" in w1.run(*join).stderr
    w1.configure(f"{route}; ip address delete 10.255.6.6/32 dev eth0")
    w1.start_docker()
    # The second network is in the range that Skep would select next.
    for name, subnet in (("shop", "10.255.0.0/24"), ("blog", "10.79.0.0/24")):
        w1.shell(f"docker network create --subnet {subnet} {name}")
    message = check_rejected(w1, *join, saying="Docker network shop (10.255.0.0/24)")
    m1.skep("service", "scale", "app_lazy=0")
    eventually(lambda: "sleeping" in m1.skep("service", "ls").lower(), CONVERGE_S)

    assert "closes the connections to published ports" in take_advice(m1, message)
    assert read_ingress_address(m1) in IPv4Network("10.78.0.0/16")
    assert download(topology.client, m1.address) == "m1"
    assert download(topology.client, m1.address, 8101, timeout_s=60.0) == "m1"
    assert list_task_ids(m1) == tasks
    check_succeeds(w1, *join)
    m1.skep("service", "wait", "-p", "app")
    assert {download(topology.client, w1.address) for _ in range(4)} == {"m1", "w1"}
    assert "br-" in w1.configure("ip route get 10.255.0.2")

    update = ("cluster", "update", "--ingress-subnet")
    check_rejected(m1, *update, "10.79.0.0/16", saying="a network of node w1 (10.79.0.0/24)")
    # Docker's own choices stay clear of Skep's routes, but a user's need not.
    w1.shell("docker network create --subnet 10.78.200.0/24 late")
    eventually(lambda: "10.78.200.0" in m1.skep("node", "inspect", "w1"), CONVERGE_S)
    take_advice(m1, m1.run("network", "doctor").stdout)
    assert "overlaps" not in m1.skep("network", "doctor")
    assert {download(topology.client, w1.address) for _ in range(4)} == {"m1", "w1"}


def test_later_conflict_is_shown_until_containers_have_moved(topology: Topology) -> None:
    m1, w1 = add_servers(topology, "m1", "w1")
    w1.start_docker()
    m1.skep("init", "--no-mesh", *PATIENT)
    w1.join(m1)
    (w1.disk / "var/lib/root/image.tar").write_bytes(archive_of({"tool:1": make_image()}))
    w1.shell("docker load -i /var/lib/root/image.tar")
    web = {
        "image": "tool:1",
        "x-engine": "docker",
        "command": ["nc", "-ll", "-p", "80", "-e", "echo", "canary"],
        "ports": ["8100:80"],
        "deploy": {"placement": {"constraints": ["node.hostname==w1"]}},
    }
    m1.deploy("app", {"services": {"web": web}})
    tasks = list_task_ids(m1)

    w1.shell("docker network create --subnet 10.255.0.0/24 late")
    warning = "node w1 uses 10.255.0.0/24, which overlaps the ingress network"
    eventually(lambda: warning in m1.run("node", "ls").stderr, CONVERGE_S)
    # This brings netproxy's periodic check forward.
    assert m1.run("network", "doctor").returncode != 0
    eventually(lambda: "Converging" in m1.skep("service", "ls"), CONVERGE_S)

    take_advice(m1, m1.run("node", "ls").stderr)
    for machine in (m1, w1):
        dial = partial(socket.create_connection, (machine.address, 8100), 10.0)
        with topology.client.call(dial) as connection:
            assert connection.recv(100) == b"canary\n"
    eventually(lambda: not m1.run("node", "ls").stderr, CONVERGE_S)
    m1.skep("service", "wait", "-p", "app")
    assert list_task_ids(m1) == tasks


def test_init_and_restore_stay_out_of_the_machines_networks(topology: Topology) -> None:
    m1, m2 = add_servers(topology, "m1", "m2")
    m1.configure(f"ip route add 10.0.0.0/16 via {topology.client.address}")
    check_rejected(
        m1,
        "init",
        "--no-mesh",
        "--default-addr-pool",
        "10.0.0.0/16",
        saying="omit --default-addr-pool",
    )
    assert "using 10.72.0.0/13" in check_succeeds(m1, "init", "--no-mesh")
    m1.deploy("app", {"services": {"web": peer_service()}})
    for name in ("skep-ing", "skep-gw"):
        assert not re.match(r"172\.(1[7-9]|[23])|192\.168\.", interface_of(m1, name)[0])

    passphrase = ("--key-file", "/var/lib/root/passphrase")
    for machine in (m1, m2):
        machine.shell("echo 'a long enough passphrase' >/var/lib/root/passphrase")
    m1.skep("cluster", "export", "/var/lib/root/backup", *passphrase)
    (m2.disk / "var/lib/root/backup").write_bytes((m1.disk / "var/lib/root/backup").read_bytes())
    m1.power_off()
    m2.configure("ip route add 10.72.0.0/24 dev eth0")
    warnings = check_succeeds(
        m2, "init", "--no-mesh", "--restore", "/var/lib/root/backup", *passphrase
    )
    assert "using 10.79.0.0/16 instead" in warnings
    assert "eth0" in m2.configure("ip route get 10.72.0.2")
    m2.skep("service", "wait", "-p", "app")
    eventually(lambda: m2.run("network", "doctor").returncode == 0, CONVERGE_S)
    assert download(topology.client, m2.address) == "m2"


def test_mesh_changes_reach_nodes_that_were_down(topology: Topology) -> None:
    m1 = topology.add_server("m1")
    # Both have the address 192.168.1.10.
    cut_off, off = topology.add_home_server("w1"), topology.add_home_server("w2", mtu=1400)
    mesh = Mesh(topology, m1, has_docker=False)
    mesh.join(cut_off)
    take_advice(m1, check_rejected(off, *join_words(m1), saying="has an MTU of 1400"))
    mesh.join(off)
    mesh.deploy()
    eventually(mesh.serves_everywhere, CONVERGE_S)
    tasks = mesh.list_tasks()
    old_gateway = str(read_ingress_address(m1) - 1)

    topology.routers[cut_off].drop("", hook="forward")
    off.power_off()
    eventually(lambda: m1.skep("node", "ls").lower().count("down") == 2, CONVERGE_S)
    check_rejected(
        m1, "cluster", "update", "--mesh-mtu", "1360", saying="node w2 has an MTU of 1400"
    )
    changes = ("--ingress-subnet", "10.99.0.0/24", "--mesh-mtu", "1200")
    assert "when they return: w1, w2" in check_succeeds(m1, "cluster", "update", *changes)
    assert mesh.download(m1) == "m1"

    topology.routers[cut_off].heal()
    off.power_on()
    eventually(lambda: len(mesh.list_tasks()) == 3, CONVERGE_S)
    mesh.check()
    assert [mesh.list_tasks()[name] for name in ("m1", "w1")] == [tasks["m1"], tasks["w1"]]
    for machine in mesh.machines:
        assert read_ingress_address(machine) in IPv4Network("10.99.0.0/24")
        assert "skep-ing" not in machine.configure(f"ip route get {old_gateway}")
        links = machine.task_namespace().configure("ip link")
        assert re.findall(r"eth\d\S* \S+ mtu (\d+)", links) == ["1150", "1150"]

    repeated_init = ("init", "--mesh", "--mesh-mtu", "1328")
    take_advice(m1, check_rejected(m1, *repeated_init, saying="has an MTU of 1200"))
    check_succeeds(m1, *repeated_init)
    m1.shell("systemctl restart skep-netproxy")
    mesh.check()
    assert "mtu 1278" in m1.configure("ip link show skep-ing")


def test_loss_of_a_node_spares_another_home_with_its_address(topology: Topology) -> None:
    m1 = topology.add_server("m1")
    w1, w2 = topology.add_home_server("w1"), topology.add_home_server("w2")
    assert w1.address == w2.address
    mesh = Mesh(topology, m1, has_docker=False)
    mesh.join(w1)
    mesh.join(w2)
    mesh.deploy()
    eventually(mesh.serves_everywhere, CONVERGE_S)
    target = (w1.address, 5432)
    with (
        w1.call(lambda: socket.create_server(target)) as server,
        w1.task_namespace().call(lambda: socket.create_connection(target, 10.0)) as client,
        server.accept()[0] as accepted,
    ):
        w2.power_off()
        eventually(lambda: " reset=" in w1.read_log("skep-netproxy"), CONVERGE_S)
        accepted.sendall(b"canary")
        assert client.recv(100) == b"canary"


@pytest.mark.parametrize(
    "flags",
    [
        ("--public-addr", SECOND),
        ("--advertise-addr", SECOND),
        ("--public-addr", SECOND, "--listen-addr", "0.0.0.0"),
    ],
    ids=("public", "advertised", "wildcard"),
)
def test_manager_serves_its_second_address(topology: Topology, flags: tuple[str, ...]) -> None:
    m1, w1 = topology.add_server("m1"), topology.add_home_server("w1")
    m1.configure(f"ip address add {SECOND}/24 dev eth0")
    with dropping(m1, f"ip daddr {SECOND} tcp dport 7410"):
        check_rejected(m1, "init", "--mesh", *flags, saying=f"its own manager at {SECOND}")
    (command,) = re.findall(r"skep (join \S+ \S+)\n", m1.skep("init", "--mesh", *flags, *PATIENT))
    assert command.endswith(f" {SECOND}")
    assert "cannot reach" not in check_succeeds(w1, *command.split())
    m1.skep("cluster", "update", "--public-listeners")
    eventually(lambda: ":7417" in m1.configure("ss -tln"), 30.0)
    for port in (7410, 7411, 7413, 7416, 7417):
        topology.client.call(lambda p=port: socket.create_connection((SECOND, p), 5.0)).close()  # type: ignore[misc]
    # The router admits only replies from the address that was dialed.
    w1.nft(
        f"table inet seen {{ chain input {{ type filter hook input priority 0; "
        f"ip saddr {SECOND} udp sport 7410 counter; }}; }}"
    )
    eventually(lambda: "packets 0 " not in w1.configure("nft list table inet seen"), CONVERGE_S)
    m1.deploy("app", {"services": {"web": peer_service()}})
    names = {"m1", "w1"}
    eventually(lambda: {download(topology.client, SECOND) for _ in range(4)} == names, CONVERGE_S)


def test_promoted_worker_serves_its_second_address(topology: Topology) -> None:
    (m1, public), m2 = topology.add_cloud_server("m1"), topology.add_server("m2")
    m2.configure(f"ip address add {SECOND}/24 dev eth0")
    warnings = check_succeeds(m1, "init", "--mesh", "--public-addr", public, *PATIENT)
    assert f"cannot reach its own manager at {public}" in warnings
    m2.join(m1, "--public-addr", SECOND, address=public)
    m1.skep("node", "promote", "m2")
    m1.skep("cluster", "transfer-leader", "m2")
    topology.add_home_server("w1").join(m1, address=SECOND)
