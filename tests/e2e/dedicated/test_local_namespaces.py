"""The network between the nodes of a local cluster, on a machine whose firewall drops forwarded
packets.
"""

from __future__ import annotations

import random
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.discovery.local import core
from skep.localcluster import namespaces
from skep.runtime.env import RandomIds
from tests.support.dockerd import Dockerd
from tests.support.dockerd import unavailable_reason as no_dockerd
from tests.support.netns import Lab, lab, needs_namespaces, run_in

pytestmark = [
    needs_namespaces(),
    pytest.mark.skipif(bool(no_dockerd()), reason=no_dockerd()),
]

# Real clusters use blocks that are multiples of 32.
BLOCK = 7
PORT = 7410
CONNECT_S = 3.0


class Machine:
    """A freshly booted machine with Docker's firewall, for a two-node cluster."""

    def __init__(self, network: Lab) -> None:
        self._lab = network
        self.namespace = network.path("n1")
        self.address = network.address("n1")
        self.docker = Dockerd(namespace=self.namespace)
        options = core.ClusterOptions(managers=2, workers=0, plane=core.Plane.KERNEL)
        self.cluster = core.plan_cluster("demo", options, BLOCK, RandomIds(random.Random("x")))

    def boot(self) -> None:
        # Docker does not install its drop policy if forwarding is already enabled when it starts.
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
        """Return whether the second node and the machine can reach the first node."""
        first, second = (
            namespaces.NETNS_DIR / self.cluster.namespace(n) for n in self.cluster.nodes
        )
        address = self.cluster.host(self.cluster.nodes[0]), PORT
        with run_in(first, socket.create_server, address):
            for namespace in (second, self.namespace):
                try:
                    run_in(namespace, socket.create_connection, address, CONNECT_S).close()
                except TimeoutError:
                    return False
        return True

    def external_source_address(self) -> str:
        """Return the source address that another machine sees for the second node's connections.

        Returns "" if they do not arrive. The other machine has a route only to the network that
        both machines share.
        """
        address = self._lab.address("n2"), PORT
        node = namespaces.NETNS_DIR / self.cluster.namespace(self.cluster.nodes[1])
        with self._lab.run("n2", socket.create_server, address) as server:
            try:
                run_in(node, socket.create_connection, address, CONNECT_S).close()
            except TimeoutError:
                return ""
            connection, (source, _) = server.accept()
            connection.close()
            return str(source)


@pytest.fixture
def machine() -> Iterator[Machine]:
    with lab(2) as network:
        host = Machine(network)
        try:
            host.boot()
            yield host
        finally:
            host.remove()
            host.docker.remove()


def test_nodes_reach_each_other_despite_docker_firewall(machine: Machine) -> None:
    links = machine.links()
    machine.make()
    assert machine.is_connected()
    machine.docker.kill(signal.SIGTERM)
    machine.docker.start()
    assert machine.is_connected()
    machine.remove()
    assert machine.links() == links


def test_nodes_reach_other_machines_despite_docker_firewall(
    machine: Machine, capsys: pytest.CaptureFixture[str]
) -> None:
    machine.make()
    assert machine.external_source_address() == machine.address
    machine.docker.kill(signal.SIGTERM)
    machine.docker.start()
    assert machine.external_source_address() == machine.address
    # Setup is idempotent.
    with_cluster = machine.run("iptables", "--list-rules")
    machine.make()
    assert machine.run("iptables", "--list-rules") == with_cluster
    machine.remove()
    assert "skep" not in machine.run("nft", "list", "ruleset")
    assert capsys.readouterr().err == ""


def test_blocking_firewall_is_reported(
    machine: Machine, capsys: pytest.CaptureFixture[str]
) -> None:
    chain = "{ type filter hook forward priority 0; policy drop; }"
    machine.run("nft", f"table inet own {{ chain everything {chain}; }}")
    machine.make()
    warnings = capsys.readouterr().out
    assert "(chain everything of table inet own) drops forwarded traffic" in warnings
    assert f"allow outbound and return traffic for skep{BLOCK}" in warnings
    assert machine.external_source_address() == ""
