"""Tests for the link layer on the real kernel: three nodes, their tasks, and their traffic."""

from __future__ import annotations

import hashlib
import os
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.netproxy.kernel.links.core.names import HOST_INGRESS
from skep.netproxy.kernel.links.core.overlays import Peer, TaskLink
from tests.support.netns import Lab, lab, needs_namespaces, run_in
from tests.unit.netproxy.kernel.support import (
    NO_RESPONSE_TIMEOUT_S,
    Node,
    connect,
    dial,
    exchange,
    link,
    network,
    ping,
    run_sync,
    running_nodes,
    serve,
)

pytestmark = needs_namespaces()

A, B = network("net-a", 4097), network("net-b", 4098)


@pytest.fixture
def machine() -> Iterator[Lab]:
    with lab(3) as new_lab:
        yield new_lab


@pytest.fixture
def nodes(machine: Lab, tmp_path: Path) -> Iterator[list[Node]]:
    with running_nodes(machine, tmp_path) as lab_nodes:
        yield lab_nodes


@pytest.fixture
def single_node(tmp_path: Path) -> Iterator[Node]:
    """Yield the only node of a single-node lab."""
    with lab(1) as machine, running_nodes(machine, tmp_path) as lab_nodes:
        yield lab_nodes[0]


def test_tasks_reach_each_other_within_and_across_nodes(nodes: list[Node]) -> None:
    node1, node2, node3 = nodes
    connect(nodes, [A], {"net-a 10.0.1.11": "n1", "net-a 10.0.1.12": "n2", "net-a 10.0.1.13": "n3"})
    first = node1.attach("t1", link("net-a", "10.0.1.11"))
    colocated = node1.attach("t4", link("net-a", "10.0.1.14"))
    second = node2.attach("t2", link("net-a", "10.0.1.12"))
    node3.attach("t3", link("net-a", "10.0.1.13"))
    for address in ("10.0.1.11", "10.0.1.12", "10.0.1.13", "10.0.1.14"):
        assert ping(first, address) is not None
    assert ping(colocated, "10.0.1.12", timeout_s=NO_RESPONSE_TIMEOUT_S) is None, (
        "other nodes do not know this task"
    )
    with serve(second, "10.0.1.12") as server, dial(first, "10.0.1.12") as client:
        accepted, (source, _) = server.accept()
        with accepted:
            assert source == "10.0.1.11"
            exchange(client, accepted, b"hello")


def test_networks_with_the_same_subnet_are_isolated(nodes: list[Node]) -> None:
    node1, node2, _ = nodes
    locations = {"net-a 10.0.1.11": "n1", "net-a 10.0.1.12": "n2"}
    connect(nodes, [A, B], {**locations, "net-b 10.0.1.11": "n1", "net-b 10.0.1.12": "n2"})
    in_a = node1.attach("a1", link("net-a", "10.0.1.11"))
    in_b = node1.attach("b1", link("net-b", "10.0.1.11"))
    with serve(node2.attach("a2", link("net-a", "10.0.1.12")), "10.0.1.12") as server_a:
        assert ping(in_a, "10.0.1.12") is not None
        assert ping(in_b, "10.0.1.12", timeout_s=NO_RESPONSE_TIMEOUT_S) is None, (
            "net-b has no such task"
        )
        with serve(node2.attach("b2", link("net-b", "10.0.1.12")), "10.0.1.12") as server_b:
            with dial(in_b, "10.0.1.12") as client, server_b.accept()[0] as accepted:
                exchange(client, accepted, b"to b")
            with dial(in_a, "10.0.1.12") as client, server_a.accept()[0] as accepted:
                exchange(client, accepted, b"to a")


def test_task_on_two_networks_does_not_route_between_them(single_node: Node) -> None:
    other_network = network("net-b", 4098, "10.0.2.0/24")
    connect([single_node], [A, other_network], {})
    inside = single_node.attach("t1", link("net-a", "10.0.1.11"))
    both = single_node.attach("t2", link("net-a", "10.0.1.12"), link("net-b", "10.0.2.12", "eth1"))
    beyond = single_node.attach("t3", link("net-b", "10.0.2.13"))
    assert ping(both, "10.0.1.11") is not None
    assert ping(both, "10.0.2.13") is not None
    single_node.lab.command(inside, "ip", "route", "add", "10.0.2.0/24", "via", "10.0.1.12")
    single_node.lab.command(beyond, "ip", "route", "add", "10.0.1.0/24", "via", "10.0.2.12")
    assert ping(inside, "10.0.2.13", timeout_s=NO_RESPONSE_TIMEOUT_S) is None


def send_and_close(client: socket.socket, data: bytes) -> None:
    client.sendall(data)
    client.close()


def test_large_packets_pass_or_are_rejected_immediately(nodes: list[Node]) -> None:
    node1, node2, _ = nodes
    connect(nodes, [A], {"net-a 10.0.1.11": "n1", "net-a 10.0.1.12": "n2"})
    first = node1.attach("t1", link("net-a", "10.0.1.11"))
    second = node2.attach("t2", link("net-a", "10.0.1.12"))
    assert ping(first, "10.0.1.12", size=1422) is not None
    with pytest.raises(OSError, match="Message too long"):
        ping(first, "10.0.1.12", size=1423)
    data = os.urandom(1 << 20) * 10
    with serve(second, "10.0.1.12") as server, dial(first, "10.0.1.12") as client:
        accepted, _ = server.accept()
        with accepted:
            sender = threading.Thread(target=send_and_close, args=(client, data))
            sender.start()
            digest = hashlib.sha256()
            while chunk := accepted.recv(1 << 16):
                digest.update(chunk)
            sender.join()
    assert digest.digest() == hashlib.sha256(data).digest()


def test_overlay_mtu_is_derived_from_underlay(tmp_path: Path) -> None:
    with lab(2, mtu=1400) as machine, running_nodes(machine, tmp_path) as nodes:
        connect(nodes, [A], {"net-a 10.0.1.11": "n1", "net-a 10.0.1.12": "n2"})
        first = nodes[0].attach("t1", link("net-a", "10.0.1.11"))
        nodes[1].attach("t2", link("net-a", "10.0.1.12"))
        assert ping(first, "10.0.1.12", size=1322) is not None
        with pytest.raises(OSError, match="Message too long"):
            ping(first, "10.0.1.12", size=1323)


def test_peers_are_added_moved_and_removed(nodes: list[Node]) -> None:
    node1, node2, node3 = nodes
    connect(nodes, [A], {"net-a 10.0.1.11": "n1"})
    first = node1.attach("t1", link("net-a", "10.0.1.11"))
    colocated = node1.attach("t4", link("net-a", "10.0.1.14"))
    node2.attach("t2", link("net-a", "10.0.1.12"))
    node3.attach("t3", link("net-a", "10.0.1.13"))
    assert ping(colocated, "10.0.1.12", timeout_s=NO_RESPONSE_TIMEOUT_S) is None
    node1.peers = {"net-a": [Peer("10.0.1.12", node2.address), Peer("10.0.1.13", node3.address)]}
    assert node1.apply() == ()
    assert ping(first, "10.0.1.12") is not None
    run_sync(node2.links.detach("t2"))
    node3.attach("t2", link("net-a", "10.0.1.12"))
    node1.peers = {"net-a": [Peer("10.0.1.12", node3.address)]}
    assert node1.apply() == ()
    assert ping(first, "10.0.1.12") is not None
    assert ping(first, "10.0.1.13", timeout_s=NO_RESPONSE_TIMEOUT_S) is None
    assert run_sync(node1.links.observe()).overlays["net-a"].peers == {"10.0.1.12": node3.address}


def test_node_is_attached_to_the_ingress_network(nodes: list[Node]) -> None:
    node1, node2, _ = nodes
    connect(nodes, [A], {"net-a 10.0.1.1": "n1", "net-a 10.0.1.2": "n2", "net-a 10.0.1.12": "n2"})
    for node, address in ((node1, "10.0.1.7"), (node1, "10.0.1.1"), (node2, "10.0.1.2")):
        run_sync(node.links.ensure_ingress(TaskLink("net-a", address, 24, HOST_INGRESS)))
    second = node2.attach("t2", link("net-a", "10.0.1.12"))
    host = node1.config.namespace
    assert host is not None
    assert ping(host, "10.0.1.2") is not None
    assert ping(host, "10.0.1.12") is not None
    assert ping(second, "10.0.1.1") is not None
    assert ping(second, "10.0.1.7", timeout_s=NO_RESPONSE_TIMEOUT_S) is None, (
        "the address was replaced"
    )


def test_gateway_allows_egress_but_not_traffic_between_tasks(
    nodes: list[Node], machine: Lab
) -> None:
    node1, node2, _ = nodes
    connect(nodes, [network("net-a", 4097, internal=False), B], {})
    first = node1.attach("t1", link("net-a", "10.0.1.11"))
    second = node1.attach("t2", link("net-a", "10.0.1.12"))
    internal = node1.attach("t3", link("net-b", "10.0.1.13"))
    host = node1.config.namespace
    assert host is not None
    machine.command(
        host,
        "nft",
        "add table ip t; add chain ip t leave { type nat hook postrouting priority 100; }",
    )
    egress_match = (
        f'ip saddr {node1.links.gateway.subnet} oifname != "{node1.links.gateway.interface}"'
    )
    machine.command(host, "nft", f"add rule ip t leave {egress_match} masquerade")
    assert ping(first, node2.address) is not None
    assert ping(second, node2.address) is not None
    with pytest.raises(OSError, match="unreachable"):
        ping(internal, node2.address)
    assert ping(first, "172.29.0.3", timeout_s=NO_RESPONSE_TIMEOUT_S) is None, "the second task"
    node1.restart()
    assert node1.apply() == ()
    third = node1.attach("t4", link("net-a", "10.0.1.14"))
    assert run_sync(node1.links.observe()).egress == {
        "t1": "172.29.0.2",
        "t2": "172.29.0.3",
        "t4": "172.29.0.4",
    }
    assert ping(third, node2.address) is not None


def test_sandbox_and_tasks_have_their_sysctls(single_node: Node) -> None:
    connect([single_node], [A], {})
    path = single_node.attach("t1", link("net-a", "10.0.1.11"))

    def sysctl(name: str) -> str:
        file = Path("/proc/sys/net") / name
        return file.read_text().strip() if file.exists() else "0"

    assert run_in(path, sysctl, "ipv4/ip_unprivileged_port_start") == "0"
    assert run_in(path, sysctl, "ipv4/conf/eth0/rp_filter") == "2"
    assert run_in(path, sysctl, "ipv6/conf/eth0/accept_dad") == "0"
    assert run_in(single_node.config.sandbox, sysctl, "bridge/bridge-nf-call-iptables") == "0"
    with run_in(path, socket.socket) as inside:
        cookie = inside.getsockopt(socket.SOL_SOCKET, 71, 8)
    assert int.from_bytes(cookie, "little") == single_node.tasks["t1"].cookie
