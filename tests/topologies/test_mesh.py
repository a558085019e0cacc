"""Meshes of machines behind NAT, in clouds, and on IPv6. `test_smoke.py` has two more."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import subprocess
import time

import pytest

from tests.support import netpeer
from tests.support.local_cluster import eventually
from tests.support.netns import Host
from tests.support.traefik import install_traefik
from tests.topologies.lab.machine import SupervisedMachine
from tests.topologies.lab.mesh import CONVERGE_S, Mesh
from tests.topologies.lab.peers import PORT, TARGET, TRANSFER_BYTES, download
from tests.topologies.lab.topology import INTERNET, INTERNET_6, Topology

# Longer than the 120 s for which a NAT remembers an established UDP flow.
SILENCE_S = 150.0
# The nodes of a slow test machine must not be lost while a test waits.
PATIENT = ("--node-timeout", "2m")


def start_pair(
    topology: Topology, *flags: str
) -> tuple[Mesh, SupervisedMachine, SupervisedMachine]:
    """Return a working mesh of a public manager and a worker behind NAT."""
    m1, w1 = topology.add_server("m1"), topology.add_home_server("w1")
    mesh = Mesh(topology, m1, *flags)
    mesh.join(w1)
    mesh.deploy()
    eventually(mesh.serves_everywhere, CONVERGE_S)
    return mesh, m1, w1


def find_relay(mesh: Mesh) -> str:
    """Return the name of the node that the managers have selected as the relay."""
    names = [machine.name for machine in mesh.machines]
    paths = mesh.describe_paths()
    (relay,) = (name for name in names if "this node is the relay" in paths[name])
    return relay


def count_fragments(*hosts: Host) -> int:
    """Return the number of IPv4 fragments that these hosts have created."""
    total = 0
    for host in hosts:
        names, values = host.configure("grep ^Ip: /proc/net/snmp").splitlines()
        total += int(dict(zip(names.split(), values.split(), strict=True))["FragCreates"])
    return total


def test_worker_behind_nat_is_reachable_after_a_long_silence(topology: Topology) -> None:
    mesh, m1, w1 = start_pair(topology, "--node-timeout", "10m")
    with mesh.command_task(m1) as task:
        address = task.find_peers()["w1"]
        # Without netproxy there are no probes, so only the keepalive holds the NAT open.
        for machine in (m1, w1):
            machine.shell("systemctl stop skep-netproxy")
        silent_until = time.monotonic() + SILENCE_S
        eventually(lambda: time.monotonic() > silent_until, 2 * SILENCE_S)
        assert task.can_reach(address, timeout_s=5.0)
    for machine in (m1, w1):
        machine.shell("systemctl start skep-netproxy")
    mesh.check()


def test_worker_reconnects_soon_after_the_manager_reboots(topology: Topology) -> None:
    mesh, m1, w1 = start_pair(topology, *PATIENT)
    address = m1.configure("ip -4 -br address show skep-ing").split()[2].partition("/")[0]

    def responds() -> bool:
        # The manager does not know the worker's endpoint, so this needs a new handshake.
        connect = f"import socket; socket.create_connection(('{worker}', 7415), 0.5)"
        return m1.execute("/usr/bin/python3", "-S", "-c", connect).returncode == 0

    worker = w1.configure("ip -4 -br address show skep-ing").split()[2].partition("/")[0]
    assert responds()
    m1.power_off()
    m1.power_on()
    eventually(lambda: address in m1.configure("ip -4 -br address"), CONVERGE_S, "the tunnel")
    eventually(responds, 5.0, "traffic returns")
    mesh.check()


def test_no_request_is_lost_while_a_third_node_joins(topology: Topology) -> None:
    mesh, m1, _ = start_pair(topology, *PATIENT)
    w2 = topology.add_home_server("w2")
    # The threads inherit the namespace.
    load = topology.client.call(lambda: netpeer.Load([(m1.address, PORT)], per_s=20))
    try:
        mesh.join(w2)
        eventually(mesh.serves_everywhere, CONVERGE_S)
    finally:
        report = load.stop()
    assert (report["failures"], report["total"] > 20) == ([], True)
    mesh.check()


def test_managers_behind_one_to_one_nats_without_hairpin(topology: Topology) -> None:
    servers = [topology.add_cloud_server(name) for name in ("m1", "m2", "m3")]
    (m1, first), (m2, second), (m3, third) = servers
    for machine, _ in servers:
        topology.routers[machine].drop("udp dport 4789", hook="forward")
    mesh = Mesh(topology, m1, "--public-addr", first, *PATIENT)
    mesh.join(m2, "--public-addr", second, role="manager")
    mesh.join(m3, "--public-addr", third)
    m1.skep("node", "promote", "m3")
    managers = json.loads(m3.skep("cluster", "status", "--format", "json"))["managers"]
    assert {row["address"] for row in managers} == {f"{address}:7410" for _, address in servers}
    mesh.deploy()
    mesh.check()
    assert mesh.describe_paths()["m3"][0] == "direct to m1, m2"
    # Each agent must find the next leader, even if that is on its own machine.
    m1.power_off()
    mesh.manager = m2
    mesh.machines.remove(m1)
    flags = ("--name", "next", "--mode", "global", "--engine", "process", "--detach")
    m2.skep("service", "create", *flags, "--", "sleep", "3600")
    eventually(lambda: count_running(m2, "next") == 2, CONVERGE_S)


def count_running(manager: SupervisedMachine, service: str) -> int:
    return sum(row["state"] == "running" for row in manager.rows("service", "ps", service))


def test_another_manager_takes_over_from_a_dead_relay(topology: Topology) -> None:
    managers = {name: topology.add_server(name) for name in ("m1", "m2", "m3")}
    w1, w2 = (
        topology.add_home_server(name, topology.add_nat(f"{name}-nat", is_random=True))
        for name in ("w1", "w2")
    )
    # With this timeout, the failover cannot come from the relay being marked down.
    mesh = Mesh(topology, managers["m1"], *PATIENT)
    mesh.join(managers["m2"], role="manager")
    mesh.join(managers["m3"], role="manager")
    mesh.join(w1)
    mesh.join(w2)
    mesh.deploy()
    mesh.check()
    relay = managers.pop(find_relay(mesh))
    with mesh.command_task(w1) as task:
        address = task.find_peers()["w2"]
        task.order("hold", host=address, port=TARGET, key="open")
        relay.power_off()
        assert not task.can_reach(address)
        eventually(lambda: task.can_reach(address), 10.0, "another relay forwards")
        assert task.order("say", key="open", text="still open") == "still open"
    mesh.machines.remove(relay)
    mesh.manager = next(iter(managers.values()))
    assert find_relay(mesh) in managers


def test_relay_leaves_a_manager_that_relayed_nodes_reach_badly(topology: Topology) -> None:
    m1, m2 = topology.add_server("m1"), topology.add_server("m2")
    w1, w2 = topology.add_home_server("w1"), topology.add_home_server("w2")
    mesh = Mesh(topology, m1, *PATIENT, has_docker=False)
    mesh.join(m2, role="manager")
    mesh.join(w1)
    mesh.join(w2)
    mesh.deploy()
    eventually(mesh.serves_everywhere, CONVERGE_S)
    relay, other = (m1, m2) if find_relay(mesh) == "m1" else (m2, m1)
    # One failed path does not isolate the relay.
    for match in ("", "numgen random mod 100 < 25"):
        relay.drop(f"ip saddr {topology.routers[w1].address} udp dport 51820 {match}")
        route = f"relayed via {other.name} to w2"
        eventually(lambda r=route: r in mesh.describe_paths()["w1"], CONVERGE_S)  # type: ignore[misc]
        with mesh.command_task(w1) as task:
            addresses = task.order("resolve", name="tasks.web")["addresses"]
            assert sum(task.can_reach(address, 2.0) for address in addresses) >= 3
        relay.heal()
        eventually(mesh.serves_everywhere, CONVERGE_S)
        relay, other = other, relay


def test_workers_behind_one_nat_are_direct_only_within_a_site(topology: Topology) -> None:
    m1, nat = topology.add_server("m1"), topology.add_nat("nat")
    w1, w2, w3 = (topology.add_home_server(name, nat) for name in ("w1", "w2", "w3"))
    mesh = Mesh(topology, m1, *PATIENT)
    mesh.join(w1, "--site", "home")
    mesh.join(w2, "--site", "home")
    mesh.join(w3)
    mesh.deploy()
    mesh.check()
    assert mesh.describe_paths()["w1"] == ["direct to m1, w2", "relayed via m1 to w3"]
    tasks = mesh.list_tasks()
    # DHCP gives both nodes of the site new addresses at once.
    for machine, address in ((w1, "192.168.1.101"), (w2, "192.168.1.102")):
        machine.configure(
            f"ip address delete {machine.address}/24 dev eth0\n"
            f"ip address add {address}/24 dev eth0\n"
            "ip route replace default via 192.168.1.1"
        )
        machine.address = address
    eventually(mesh.serves_everywhere, CONVERGE_S, "the site follows its new addresses")
    w1.shell("systemctl restart skep-netproxy skep-agent")
    eventually(mesh.serves_everywhere, CONVERGE_S, "the daemons start with the old configuration")
    assert mesh.list_tasks() == tasks
    with mesh.command_task(w1) as task:
        peers = task.find_peers()
        m1.power_off()
        assert task.can_reach(peers["w2"], timeout_s=5.0)
        assert not task.can_reach(peers["w3"])


def test_narrow_hop_without_icmp_causes_no_fragments(topology: Topology) -> None:
    m1, nat = topology.add_machine("m1"), topology.add_nat("nat")
    topology.connect_to_internet(m1, mtu=1500)
    w1 = topology.add_home_server("w1", nat, mtu=9001)
    mesh = Mesh(topology, m1, *PATIENT)
    nat.configure("ip link set eth0 mtu 1492")
    # The control plane is plain TCP, which PPPoE routers clamp.
    nat.nft(
        "table ip clamp { chain forward { type filter hook forward priority -1; "
        "tcp flags syn tcp option maxseg size set 1452; }; }"
    )
    nat.drop("meta l4proto icmp", hook="output")
    mesh.join(w1)
    mesh.deploy()
    mesh.check()
    assert count_fragments(m1, nat, w1) == 0


def test_ipv6_only_and_ipv4_only_workers_are_relayed(topology: Topology) -> None:
    m1, w1, w2 = topology.add_machine("m1"), topology.add_machine("w1"), topology.add_server("w2")
    gateways = f"{INTERNET}.1 {INTERNET_6}:1"
    m1.connect(topology.internet, f"{INTERNET}.2/24", f"{INTERNET_6}:2/64", via=gateways)
    w1.connect(topology.internet, f"{INTERNET_6}:3/64", via=f"{INTERNET_6}:1")
    mesh = Mesh(topology, m1, "--public-addr", f"{INTERNET_6}:2", *PATIENT)
    mesh.join(w1, "--public-addr", w1.address, address=f"{INTERNET_6}:2")
    mesh.join(w2, "--public-addr", w2.address)
    mesh.deploy()
    mesh.check()
    assert mesh.describe_paths()["w1"] == ["direct to m1", "relayed via m1 to w2"]
    w1.shell("systemctl restart skep-agent skep-netproxy")
    w1.skep("leave")
    assert {row["name"] for row in m1.rows("node", "ls")} == {"m1", "w2"}


@pytest.mark.skipif(not (shutil.which("restic") and shutil.which("rsync")), reason="needs tools")
def test_backups_moves_and_metrics_pass_through_the_relay(topology: Topology) -> None:
    m1 = topology.add_server("m1")
    w1, w2 = topology.add_home_server("w1"), topology.add_home_server("w2")
    mesh = Mesh(topology, m1, "--availability", "pause", *PATIENT, has_docker=False)
    # The agent creates the mount point, and /srv would be the host's.
    for machine in (w1, w2):
        machine.shell("mount -t tmpfs srv /srv")
    mesh.join(w1)
    write = "[ -e /srv/data/file ] || head -c 200000 /dev/urandom >/srv/data/file"
    service = {
        "command": ["sh", "-c", f"{write}; exec sleep 3600"],
        "volumes": ["data:/srv/data"],
        "x-backup": {"schedule": "0 0 1 1 *", "destination": "nodes"},
    }
    m1.deploy("db", {"services": {"db": service}, "volumes": {"data": {}}})
    mesh.join(w2)

    def read_checksum() -> str:
        return m1.skep("exec", "db_db.1", "cksum", "/srv/data/file")

    checksum = read_checksum()
    m1.skep("backup", "run", "db_data")
    m1.skep("volume", "move", "db_data", "w2")
    rows = m1.rows("service", "ps", "db_db")
    assert [row["node"] for row in rows if row["state"] == "running"] == ["w2"]
    assert read_checksum() == checksum
    address = re.findall(r"inet ([\d.]+)", w2.configure("ip -4 address show skep-ing"))[0]
    scrape = (
        "import ssl, sys, urllib.request as u; c = ssl._create_unverified_context(); "
        "sys.argv[2:] and c.load_cert_chain(*sys.argv[2:]); u.urlopen(sys.argv[1], context=c)"
    )
    for port in (7414, 7415):
        command = ("/usr/bin/python3", "-c", scrape, f"https://{address}:{port}/metrics")
        assert w1.execute(*command).returncode != 0
        own = "/var/lib/skep-manager/identity"
        result = m1.execute(*command, f"{own}/cert.pem", f"{own}/key.pem")
        assert result.returncode == 0, result.stderr


def test_clone_does_not_attract_the_traffic_of_its_original(topology: Topology) -> None:
    m1, w1 = topology.add_server("m1"), topology.add_home_server("w1")
    mesh = Mesh(topology, m1, *PATIENT, has_docker=False)
    mesh.join(w1)
    eventually(lambda: m1.run("network", "doctor").returncode == 0, CONVERGE_S)
    clone = topology.add_home_server("clone")
    assert clone.address == w1.address
    clone.power_off()
    for directory in ("etc", "var/lib"):
        subprocess.run(("cp", "-aT", w1.disk / directory, clone.disk / directory), check=True)
    clone.power_on()
    eventually(lambda: "mesh=suspended" in clone.read_log("skep-netproxy"), CONVERGE_S)
    assert "mesh=suspended" not in w1.read_log("skep-netproxy")
    show = "nsenter --net=$(echo /run/skep/*/tunnel) wg show all endpoints"
    eventually(lambda: f"{topology.routers[w1].address}:" in m1.shell(show), CONVERGE_S)
    assert ":" not in clone.shell(show)


def test_restored_mesh_remains_a_mesh(topology: Topology) -> None:
    old, m1 = topology.add_server("old"), topology.add_server("m1")
    Mesh(topology, old, "--mesh-mtu", "1280", *PATIENT, has_docker=False).deploy()
    old.skep("cluster", "export", "--unencrypted", "/var/lib/root/backup")
    old.power_off()
    shutil.copy(old.disk / "var/lib/root/backup", m1.disk / "var/lib/root/backup")
    m1.skep("init", "--restore", "/var/lib/root/backup")
    w1 = topology.add_home_server("w1")
    w1.join(m1)

    def reaches_both() -> bool:
        with contextlib.suppress(OSError):
            return {download(topology.client, m1.address) for _ in range(4)} == {"m1", "w1"}
        return False

    eventually(reaches_both, CONVERGE_S)
    assert "mtu 1230" in w1.configure("ip link show skep-ing")


def test_routers_reach_tasks_on_both_sides_of_a_nat(topology: Topology) -> None:
    m1, w1 = topology.add_server("m1"), topology.add_home_server("w1")
    mesh = Mesh(topology, m1, *PATIENT, has_docker=False)
    mesh.join(w1)
    for machine in mesh.machines:
        machine.shell(
            f"mount -t tmpfs srv /srv; yes {machine.name} | head -c {TRANSFER_BYTES} >/srv/file"
        )
    m1.skep("ingress", "enable", "--program", install_traefik())
    service = {
        "command": ["/usr/bin/python3", "-m", "http.server", "--directory", "/srv", "8000"],
        "x-http": {"host": "shop.example.org", "port": 8000},
        "deploy": {"mode": "global"},
    }
    m1.deploy("shop", {"services": {"web": service}})

    def serves(machine: SupervisedMachine, *nodes: str) -> bool:
        client = topology.routers.get(machine, topology.client)
        curl = f"curl --noproxy '*' -s -m 3 -H 'Host: shop.example.org' {machine.address}/file"
        bodies = (client.configure(f"{curl} || true") for _ in range(4))
        return {(body[:2], len(body)) for body in bodies} == {(n, TRANSFER_BYTES) for n in nodes}

    eventually(lambda: serves(m1, "m1", "w1") and serves(w1, "m1", "w1"), CONVERGE_S, "routes")
    topology.routers[w1].drop("udp dport 51820", hook="forward")
    eventually(lambda: serves(m1, "m1") and serves(w1, "w1"), 30.0, "routers avoid the cut path")
    topology.routers[w1].heal()
    eventually(lambda: serves(m1, "m1", "w1") and serves(w1, "m1", "w1"), CONVERGE_S, "recovery")

    # Tasks that use nftables for their return path must follow too.
    w1.shell("""sed -i '1s/{/{"ports": "nft",/' /etc/skep/netproxy.json""")
    w1.shell("systemctl restart skep-netproxy")
    m1.skep("service", "update", "--force", "shop_web")
    m1.skep("cluster", "update", "--ingress-subnet", "auto")
    eventually(lambda: serves(m1, "m1", "w1") and serves(w1, "m1", "w1"), 30.0, "a new subnet")
