"""The network between the nodes of a local cluster, on a machine whose firewall drops forwarded
packets."""

from __future__ import annotations

import random
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.discovery.local import core
from skep.localcluster import masquerade, namespaces
from skep.runtime.env import RandomIds
from tests.support.dockerd import Dockerd
from tests.support.dockerd import why_not as no_dockerd
from tests.support.netns import Lab, lab, needs_namespaces, run_in

pytestmark = [
    pytest.mark.process,
    needs_namespaces(),
    pytest.mark.skipif(bool(no_dockerd()), reason=no_dockerd()),
]

# Blocks of real clusters are multiples of 32.
BLOCK = 7
PORT = 7410
CONNECT_S = 3.0


class Machine:
    """A freshly booted machine, with Docker's firewall, for a cluster of two nodes."""

    def __init__(self, made: Lab) -> None:
        self._lab = made
        self.namespace = made.path("n1")
        self.address = made.address("n1")
        self.docker = Dockerd(namespace=self.namespace)
        wanted = core.ClusterOptions(managers=2, workers=0, plane=core.Plane.KERNEL)
        self.cluster = core.plan_cluster("demo", wanted, BLOCK, RandomIds(random.Random("x")))

    def boot(self) -> None:
        # Docker doesn't filter if forwarding was enabled before it started.
        run_in(self.namespace, Path("/proc/sys/net/ipv4/ip_forward").write_text, "0")
        self.docker.start()
        assert "policy drop" in self.run("nft", "list chain ip filter FORWARD")

    def run(self, *command: str) -> str:
        return self._lab.command(self.namespace, *command)

    def make(self) -> None:
        run_in(self.namespace, namespaces.create, self.cluster, print)

    def remove(self) -> None:
        run_in(self.namespace, namespaces.remove, self.cluster)

    def links(self) -> set[str]:
        return {name for _, name in run_in(self.namespace, socket.if_nameindex)}

    def is_connected(self) -> bool:
        """Whether the second node and the machine can reach the first node."""
        first, second = (
            namespaces.NETNS_DIR / self.cluster.namespace(n) for n in self.cluster.nodes
        )
        address = self.cluster.host(self.cluster.nodes[0]), PORT
        with run_in(first, socket.create_server, address):
            for place in (second, self.namespace):
                try:
                    run_in(place, socket.create_connection, address, CONNECT_S).close()
                except TimeoutError:
                    return False
        return True

    def seen_outside(self) -> str:
        """The source address that another machine sees for connections of the second node; "" if
        they don't arrive. That machine knows no route except to the network that both machines
        are on."""
        address = self._lab.address("n2"), PORT
        node = namespaces.NETNS_DIR / self.cluster.namespace(self.cluster.nodes[1])
        with self._lab.run("n2", socket.create_server, address) as server:
            try:
                run_in(node, socket.create_connection, address, CONNECT_S).close()
            except TimeoutError:
                return ""
            connection, (seen, _) = server.accept()
            connection.close()
            return str(seen)


@pytest.fixture
def machine() -> Iterator[Machine]:
    with lab(2) as made:
        found = Machine(made)
        try:
            found.boot()
            yield found
        finally:
            found.remove()
            found.docker.remove()


def test_nodes_reach_each_other_beside_the_firewall_of_docker(machine: Machine) -> None:
    links = machine.links()
    machine.make()
    assert machine.is_connected()
    machine.docker.kill(signal.SIGTERM)
    machine.docker.start()
    assert machine.is_connected()
    machine.remove()
    assert machine.links() == links


def test_nodes_reach_other_machines_beside_the_firewall_of_docker(
    machine: Machine, capsys: pytest.CaptureFixture[str]
) -> None:
    machine.make()
    assert machine.seen_outside() == machine.address
    machine.docker.kill(signal.SIGTERM)
    machine.docker.start()
    assert machine.seen_outside() == machine.address
    # Repeating it changes nothing.
    with_cluster = machine.run("iptables", "--list-rules")
    machine.make()
    assert machine.run("iptables", "--list-rules") == with_cluster
    machine.remove()
    assert "skep" not in machine.run("nft", "list", "ruleset")
    assert capsys.readouterr().err == ""


def test_a_firewall_that_lets_nothing_out_is_named(
    machine: Machine, capsys: pytest.CaptureFixture[str]
) -> None:
    chain = "{ type filter hook forward priority 0; policy drop; }"
    machine.run("nft", f"table inet own {{ chain everything {chain}; }}")
    machine.make()
    said = capsys.readouterr().err
    assert "(chain everything of table inet own) drops forwarded traffic" in said
    assert f"allow traffic from skep{BLOCK} and" in said
    assert machine.seen_outside() == ""


def test_a_cluster_that_an_earlier_release_has_started_is_connected_anew(machine: Machine) -> None:
    """Its bridge and the nodes' ports are in the machine's own namespace."""
    machine.make()
    underlay, bridge = f"skep-{BLOCK}-underlay", f"skep{BLOCK}"
    machine.run("ip", "link", "delete", bridge)
    machine.run("ip", "link", "add", bridge, "up", "type", "bridge")
    machine.run("ip", "address", "add", f"172.30.{BLOCK}.254/24", "dev", bridge)
    for node in machine.cluster.nodes:
        port, to = f"{bridge}-{node.name}", ("netns", machine.namespace.name)
        machine.run("ip", "-n", underlay, "link", "set", port, *to)
        machine.run("ip", "link", "set", port, "master", bridge, "up")
    machine.run("ip", "netns", "delete", underlay)
    run_in(machine.namespace, masquerade.disable, bridge)
    assert not machine.is_connected()
    machine.make()
    assert machine.is_connected()
