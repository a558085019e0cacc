"""`init`, `join` and `promote` reject an unusable node, and then leave nothing behind."""

from __future__ import annotations

import contextlib
import json
import socket
from collections.abc import Iterator

from tests.support.local_cluster import eventually
from tests.topologies.joining import STATE, check_rejected, check_succeeds, dropping, join_words
from tests.topologies.lab.machine import SupervisedMachine
from tests.topologies.lab.peers import download, peer_service
from tests.topologies.lab.topology import Topology

SOON_S = 90.0


def node_names(manager: SupervisedMachine) -> list[str]:
    return sorted(row["name"] for row in manager.rows("node", "ls"))


@contextlib.contextmanager
def holding(
    machine: SupervisedMachine, port: int, kind: int = socket.SOCK_STREAM
) -> Iterator[None]:
    with machine.call(lambda: socket.socket(type=kind)) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, kind == socket.SOCK_STREAM)
        sock.bind(("", port))
        if kind == socket.SOCK_STREAM:
            sock.listen()
        yield


def test_init_rejects_an_unusable_machine(topology: Topology) -> None:
    m1 = topology.add_server("m1")
    m1.configure("ip address add fd79::50/64 dev eth0 nodad")
    check_rejected(m1, "init", "--advertise-addr", "fd79::50", saying="requires IPv4")
    check_rejected(m1, "init", "--advertise-addr", "203.0.113.99", saying="no interface")
    with holding(m1, 7411):
        check_rejected(m1, "init", saying="TCP port 7411 is in use")
    with holding(m1, 4789, socket.SOCK_DGRAM):
        check_rejected(m1, "init", "--no-mesh", saying="UDP port 4789 is in use")
    with holding(m1, 51820, socket.SOCK_DGRAM):
        choices = check_rejected(m1, "init", saying="add --wireguard-port")
    assert "--advertise-addr" in choices
    assert "--no-mesh" in choices
    m1.configure("ip link set eth0 mtu 1300")
    check_rejected(m1, "init", "--mesh", saying="add --mesh-mtu 1232")
    m1.configure("ip link set eth0 mtu 1500")

    # A Swarm's VXLAN device shares the port.
    m1.configure("ip link add swarm up type vxlan id 4096 dstport 4789")
    with holding(m1, 7417):
        warnings = check_succeeds(m1, "init", "--no-mesh")
    assert "the web UI will not work" in warnings
    assert "we recommend a mesh" in warnings
    assert "skep-ing" in m1.configure("ip -br link")
    # The kernel reports the carrier of a new link up to a second late.
    eventually(lambda: "NO-CARRIER,BROADCAST,MULTICAST,UP,LOWER_UP" not in m1.shell(STATE), SOON_S)
    check_rejected(m1, "init", "--mesh", saying="cannot be switched")


def test_netproxy_failure_is_reported_and_leave_completes(topology: Topology) -> None:
    m1 = topology.add_server("m1")
    # The checks cannot foresee everything.
    m1.shell("touch /run/skep")
    result = m1.run("init", "--no-mesh")
    assert result.returncode == 1
    assert "netproxy does not work: [Errno 20] Not a directory" in result.stderr
    m1.shell("rm /run/skep")
    assert "Cluster initialized" in m1.skep("init")

    # Corrupt the configuration. The mount stands for a volume on a file server.
    m1.shell(
        f'sed -i \'s/"{m1.address}"/"fd79::50"/\' /etc/skep/netproxy.json\n'
        "echo '{' >/etc/skep/agent.json\n"
        "mkdir /var/lib/skep-agent/nfs; mount -t tmpfs nfs /var/lib/skep-agent/nfs\n"
        "touch /var/lib/skep-agent/nfs/data"
    )
    warnings = check_succeeds(m1, "leave", "--force")
    assert "/var/lib/skep-agent/nfs is still mounted" in warnings
    assert m1.shell("find /etc/skep /var/lib/skep* -type f") == "/var/lib/skep-agent/nfs/data\n"
    assert "skep" not in m1.configure("ip link; nft list tables").replace("skt-", "")


def test_join_and_promote_check_both_directions(topology: Topology) -> None:
    m1, w1 = topology.add_server("m1"), topology.add_server("w1")
    m1.skep("init", "--no-mesh")
    join = join_words(m1)
    check_rejected(topology.add_home_server("home"), *join, saying="this machine is behind NAT")
    inbound = f"m1 cannot reach this machine at {w1.address} on"
    with dropping(w1, "udp dport 4789"):
        check_rejected(w1, *join, saying=f"{inbound} UDP port 4789")
    with dropping(m1, "udp dport 4789"):
        check_rejected(w1, *join, saying=f"cannot reach m1 ({m1.address}) on UDP port 4789")
    with dropping(w1, "tcp dport 7411"):
        check_rejected(w1, *join_words(m1, "manager"), saying=f"{inbound} TCP port 7411")
    check_rejected(w1, *join, "--name", "m1", saying="already exists")
    assert node_names(m1) == ["m1"]

    w1.configure("ip link add swarm up type vxlan id 4096 dstport 4789")
    with dropping(w1, "udp dport 51820"):
        warnings = check_succeeds(w1, *join)
    assert f"{inbound} UDP port 51820, so encrypted networks" in warnings
    assert "4789" not in warnings
    assert "skipped" not in warnings
    assert "joined the cluster" in w1.skep(*join)

    promote = ("node", "promote", "w1")
    with dropping(w1, "tcp dport 7411"):
        check_rejected(m1, *promote, saying=f"m1 cannot reach w1 at {w1.address} on TCP port 7411")
    with holding(w1, 7410):
        check_rejected(m1, *promote, saying="TCP port 7410 is in use on w1")
    assert not (w1.disk / "var/lib/skep-manager").exists()
    assert "warning: skipped" not in check_succeeds(m1, *promote)
    m1.skep("node", "demote", "w1")
    # The former manager may still hold its ports.
    check_succeeds(m1, *promote)
    m1.skep("node", "demote", "w1")

    w1.power_off()
    eventually(lambda: "down" in m1.skep("node", "ls").lower(), SOON_S)
    assert "nodes that are down: w1" in check_succeeds(
        topology.add_server("m2"), *join_words(m1, "manager")
    )


def test_mesh_rejects_nodes_that_it_cannot_serve(topology: Topology) -> None:
    m1, home = topology.add_server("m1"), topology.add_home_server("home")
    m1.skep("init", "--mesh", "--wireguard-port", "51821")
    join = join_words(m1)
    check_rejected(home, *join_words(m1, "manager"), saying="use the machine as a worker")
    check_rejected(home, *join, "--public-addr", "203.0.113.11", saying="omit --public-addr")
    for machine in (m1, home):
        with dropping(machine, "udp dport 51821"):
            check_rejected(home, *join, saying=f"cannot reach m1 ({m1.address}) on UDP port 51821")
    with holding(home, 51821, socket.SOCK_DGRAM):
        check_rejected(home, *join, saying="UDP port 51821 is in use")
    with dropping(m1, "udp dport 51821 meta length > 1400"):
        check_rejected(home, *join, saying="packets of 1420 bytes do not")
    home.configure("ip link set eth0 mtu 1400")
    check_rejected(home, *join, saying="has an MTU of 1400")
    home.configure("ip link set eth0 mtu 1500")
    if home.execute("sh", "-c", "ip link add test type wireguard && ip link del test").returncode:
        home.shell("mount --bind /dev/null /dev/net/tun")
        check_rejected(home, *join, saying="a mesh cannot work")
        home.shell("umount /dev/net/tun")
    assert node_names(m1) == ["m1"]

    with holding(home, 51820, socket.SOCK_DGRAM):
        assert "--node-timeout" in check_succeeds(home, *join)
    check_rejected(m1, "node", "promote", "home", saying="use the machine as a worker")


def connect_vpn(one: SupervisedMachine, other: SupervisedMachine) -> None:
    """Connect two machines as 100.64.0.1 and 100.64.0.2, with WireGuard on its usual port."""
    keys = [one.shell("wg genkey").strip() for _ in range(2)]
    for number, machine, peer in ((0, one, other), (1, other, one)):
        machine.shell(
            "wireguard-go wg0 >/dev/null 2>&1\n"
            f"echo {keys[number]} >/run/key\n"
            "wg set wg0 listen-port 51820 private-key /run/key "
            f"peer $(echo {keys[1 - number]} | wg pubkey) "
            f"endpoint {peer.address}:51820 allowed-ips 100.64.0.0/24\n"
            f"ip address add 100.64.0.{number + 1}/24 dev wg0; ip link set wg0 mtu 1280 up"
        )


def test_own_vpn_works_and_its_port_conflict_is_named(topology: Topology) -> None:
    m1, w1 = topology.add_server("m1"), topology.add_server("w1")
    connect_vpn(m1, w1)
    conflict = "UDP port 51820 is in use by another program"
    warnings = check_succeeds(m1, "init", "--advertise-addr", "wg0")
    assert conflict in warnings
    assert "recommend" not in warnings
    assert conflict in check_succeeds(w1, *join_words(m1, address="100.64.0.1"))
    m1.deploy("app", {"services": {"web": peer_service()}})
    assert {download(topology.client, w1.address) for _ in range(4)} == {"m1", "w1"}

    create = ("network", "create", "--opt", "encrypted", "secure")
    assert conflict in m1.run(*create).stderr

    def apply_remedy(machine: SupervisedMachine) -> None:
        path = machine.disk / "etc/skep/netproxy.json"
        config = json.dumps({**json.loads(path.read_text()), "wireguard-port": 51821})
        machine.shell(f"echo '{config}' >/etc/skep/netproxy.json; systemctl restart skep-netproxy")

    apply_remedy(m1)
    eventually(lambda: m1.run(*create).returncode == 0, SOON_S)
    service = peer_service(ports=["8101:7000"], networks=["secure"])
    stack = {"services": {"db": service}, "networks": {"secure": {"external": True}}}
    (m1.disk / "var/lib/root/db.yml").write_text(json.dumps(stack))
    warnings = check_succeeds(m1, "stack", "deploy", "-c", "/var/lib/root/db.yml", "db")
    assert f"on w1, {conflict}" in warnings
    assert f"on w1, {conflict}" in m1.run("why", "db_db").stdout
    apply_remedy(w1)
    # The agent reports netproxy's new settings within a few seconds.
    eventually(lambda: len(m1.rows("service", "ps", "db_db")) == 2, SOON_S)
    m1.deploy("db", stack)
    assert [row["node"] for row in m1.rows("service", "ps", "db_db")].count("w1") == 1
    assert conflict not in m1.skep("node", "inspect", "w1", "m1")
