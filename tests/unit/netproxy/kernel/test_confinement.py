"""Tests for the destinations that tasks and other nodes can reach through a node.

The node has no other firewall, which equals one that accepts everything from Skep's interfaces.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from skep.localcluster import masquerade
from skep.netproxy.kernel.ingress.adapters.ingress import DesiredIngress, Ingress, differences
from skep.netproxy.kernel.ingress.core.confinement import find_uplinks
from skep.netproxy.kernel.ingress.core.table import Egress, table_of
from skep.netproxy.kernel.links.core.names import HOST_INGRESS
from skep.netproxy.kernel.links.core.observed import LinkRecord
from skep.netproxy.linux.netns import sysctl
from tests.support.netns import Lab, lab, needs_namespaces, run_in
from tests.unit.netproxy.kernel.support import (
    DEADLINE_S,
    Node,
    connect,
    link,
    network,
    run_sync,
)

pytestmark = needs_namespaces()

NET = network("net-a", 4097, internal=False)
NODE, PEER, TASK = "10.0.1.1", "10.0.1.2", "10.0.1.11"
BRIDGE, CONTAINER = "172.18.0.1", "172.18.0.2"
PORT, PUBLISHED, UNTRACKED = 5432, 15432, 4789
ENGINE = f"""\
table ip engine {{ chain publish {{
  type nat hook prerouting priority -100
  fib daddr type local udp dport {PUBLISHED} dnat to {CONTAINER}:{PORT}
}}; }}
"""
Target = tuple[str, int]


@dataclass
class Host:
    """The node n1 with one task. n2 is another node, n3 a neighbor, and n4 a container on n1."""

    machine: Lab
    task: Path
    ingress: Ingress
    desired: DesiredIngress

    def ip(self, name: str, command: str) -> None:
        self.machine.command(self.machine.path(name), "ip", *command.split())

    def audit(self) -> list[str]:
        """Return the differences, and repair them."""
        problems = list(map(str, differences(self.desired, self.ingress.observe({}))))
        self.ingress.forget()
        assert self.ingress.apply(self.desired) == ()
        return problems


def add_container(machine: Lab) -> None:
    """Connect n4 to a bridge on n1 that has a custom name, and publish one of its ports."""
    host, container = machine.path("n1"), machine.path("n4")
    for namespace, command in (
        (host, "link add private up type bridge"),
        (host, f"address add {BRIDGE}/24 dev private"),
        (host, f"link add port up master private type veth peer name guest netns {container}"),
        (container, "link set guest up"),
        (container, f"address add {CONTAINER}/24 dev guest"),
        (container, f"route replace default via {BRIDGE}"),
    ):
        machine.command(namespace, "ip", *command.split())
    for interface in ("all", "guest"):
        run_in(container, sysctl, f"ipv4/conf/{interface}/rp_filter", 0)
    machine.command(host, "nft", ENGINE)


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    with lab(4) as machine:
        nodes = [Node(machine, name, tmp_path) for name in ("n1", "n2")]
        try:
            places = {NODE: "n1", PEER: "n2", TASK: "n1"}
            connect(nodes, [NET], {f"net-a {address}": name for address, name in places.items()})
            for node, address in zip(nodes, (NODE, PEER), strict=True):
                run_sync(node.links.ensure_ingress(link("net-a", address, HOST_INGRESS)))
            task = nodes[0].attach("t", link("net-a", TASK))
            gateways = (nodes[0].links.gateway.subnet, f"{TASK}/32")
            desired = DesiredIngress(egress=Egress(gateways, (NET.subnet,), (UNTRACKED,)))
            ingress = Ingress("n1", str(machine.path("n1")), HOST_INGRESS)
            assert ingress.apply(desired) == ()
            add_container(machine)  # a new bridge is closed before netproxy has seen it
            yield Host(machine, task, ingress, desired)
        finally:
            for node in nodes:
                node.remove()


def arrivals(sender: Path, receiver: Path, *targets: Target, port: int = PORT) -> list[Target]:
    """Send a datagram to each target, and return those that arrive at a port of `receiver`.

    The last target must be reachable. It marks the end, so that no timeout is needed.
    """

    def listen() -> socket.socket:
        listener = socket.socket(type=socket.SOCK_DGRAM)
        listener.bind(("", port))
        listener.settimeout(DEADLINE_S)
        return listener

    def send() -> None:
        # Datagrams stay in order only if one CPU handles them. This thread is temporary.
        os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            for number, target in enumerate(targets):
                sock.sendto(bytes([number]), target)

    arrived: list[Target] = []
    with run_in(receiver, listen) as listener:
        run_in(sender, send)
        while targets[-1] not in arrived:
            arrived.append(targets[listener.recv(1)[0]])
    return arrived


def test_task_reaches_only_the_published_ports_of_a_container(host: Host) -> None:
    container, published = host.machine.path("n4"), (host.machine.address("n1"), PUBLISHED)
    assert arrivals(host.task, container, (CONTAINER, PORT), published) == [published]
    host.machine.command(host.task, "ip", "route", "add", CONTAINER, "via", NODE)
    published = NODE, PUBLISHED
    assert arrivals(host.task, container, (CONTAINER, PORT), published) == [published]


def test_untracked_packets_do_not_reach_a_container(host: Host) -> None:
    rule = f"insert rule ip engine publish udp dport {PUBLISHED} dnat to {CONTAINER}:{UNTRACKED}"
    host.machine.command(host.machine.path("n1"), "nft", rule)
    targets = (CONTAINER, UNTRACKED), (BRIDGE, PUBLISHED)
    assert arrivals(host.task, host.machine.path("n4"), *targets, port=UNTRACKED) == [targets[1]]


def test_other_node_reaches_only_the_ingress_network(host: Host) -> None:
    peer, neighbor = host.machine.path("n2"), host.machine.address("n3")
    for target in ("172.18.0.0/24", neighbor):
        host.ip("n2", f"route add {target} via {NODE}")
    targets = (CONTAINER, PORT), (BRIDGE, PUBLISHED), (NODE, PUBLISHED)
    assert arrivals(peer, host.machine.path("n4"), *targets) == [(NODE, PUBLISHED)]
    assert arrivals(peer, host.machine.path("n1"), (BRIDGE, PORT), (NODE, PORT)) == [(NODE, PORT)]
    # The node publishes a port of its neighbor, which serves as the marker.
    rule = f"insert rule ip engine publish udp dport {PUBLISHED} dnat to {neighbor}:{PORT}"
    host.machine.command(host.machine.path("n1"), "nft", rule)
    host.ip("n3", f"route add {PEER} via {host.machine.address('n1')}")
    targets2 = (neighbor, PORT), (NODE, PUBLISHED)
    assert arrivals(peer, host.machine.path("n3"), *targets2) == [(NODE, PUBLISHED)]


def test_task_reaches_other_machines_also_through_an_uplink_bridge(host: Host) -> None:
    neighbor = host.machine.address("n3"), PORT
    assert arrivals(host.task, host.machine.path("n3"), neighbor) == [neighbor]
    host.ip("n1", f"route add default via {CONTAINER} metric 9")
    assert host.audit() == ["the bridges that tasks can reach do not match the uplinks"]
    assert arrivals(host.task, host.machine.path("n4"), (CONTAINER, PORT)) == [(CONTAINER, PORT)]
    assert host.audit() == []


@pytest.mark.parametrize("chain", ["admitting", "from_ingress", "from_task"])
def test_flushed_rules_are_restored(host: Host, chain: str) -> None:
    host.machine.command(host.machine.path("n1"), "nft", f"flush chain ip {table_of('n1')} {chain}")
    (problem,) = host.audit()
    assert "has been modified" in problem
    assert host.audit() == []


def test_local_cluster_reaches_only_the_published_ports_of_the_hosts_containers() -> None:
    with lab(4) as machine:
        host, node = machine.path("n1"), machine.path("n2")
        add_container(machine)
        for namespace, command in (
            (host, f"link add skep9 up type veth peer name out netns {node}"),
            (host, "address add 10.9.0.1/24 dev skep9"),
            (node, "link set out up"),
            (node, "address add 10.9.0.2/24 dev out"),
            (node, "route add 172.18.0.0/24 via 10.9.0.1"),
        ):
            machine.command(namespace, "ip", *command.split())
        run_in(host, masquerade.enable, "skep9", "10.9.0.0/24", pytest.fail)
        targets = (CONTAINER, PORT), (BRIDGE, PUBLISHED)
        assert arrivals(node, machine.path("n4"), *targets) == [targets[1]]


def test_uplinks_lead_to_other_machines_and_do_not_belong_to_an_engine() -> None:
    names = ("br0", "vmbr1", "br-lan", "custom", "empty", "docker0", "br-0123456789ab", "podman1")
    links = [LinkRecord(index, name, "bridge") for index, name in enumerate(names, 1)]
    ports = {1: "", 2: "tun", 3: "veth", 4: "veth", 6: "", 7: "vlan", 8: "tun"}
    links += [LinkRecord(20 + i, f"p{i}", kind, master=i) for i, kind in ports.items()]
    assert find_uplinks(links, {"br-lan", "docker0"}) == {"br0", "vmbr1", "br-lan"}
