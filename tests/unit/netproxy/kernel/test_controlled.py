"""Tests for a task that controls its namespace, as a VPN client does.

The task is t11 on node n1, and n2 is a machine outside the cluster. The tunnel is an interface that
leads nowhere.
"""

from __future__ import annotations

import contextlib
import dataclasses
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.domain.base import replace
from skep.domain.rows.objects import Attachment
from skep.domain.spec.service import Port, Protocol
from skep.netproxy.kernel.adapters.plane import KernelPlane
from tests.support.netns import lab, needs_namespaces, run_in
from tests.unit.netproxy.kernel.ingress_lab import (
    DEADLINE_S,
    NameEchoServer,
    datagram_socket,
    exchange,
    fetch_response,
)
from tests.unit.netproxy.kernel.plane_node import PORT, PUBLISHED, VIP, Node, needs_bpf, request
from tests.unit.netproxy.kernel.snapshots import APP, HERE, INGRESS, SECRET, WEB, task

pytestmark = [pytest.mark.process, needs_namespaces()]

OWNER = replace(request(11), is_network_admin=True)
NODE, OUTSIDE, INGRESS_ADDRESS = "10.200.0.1", "10.200.0.2", "10.255.1.11"
PORTS = tuple(Port(target=PORT, published=PUBLISHED, protocol=item) for item in Protocol)
SERVICE = replace(WEB, ports=PORTS, endpoints=(task(11, HERE),))
MODES = pytest.mark.parametrize("mode", ["nft", pytest.param("bpf", marks=needs_bpf)])

TUNNEL = """
ip link add wg0 arp off up type veth peer wg1
ip link set wg1 up
ip address add 10.64.0.2/32 dev wg0
"""
# The routing that these programs set up, and its removal.
ROUTINGS = {
    "wg-quick": (
        """ip route add default dev wg0 table 51820
        ip rule add not fwmark 51820 table 51820
        ip rule add table main suppress_prefixlength 0""",
        "ip rule del table 51820; ip rule del table main suppress_prefixlength 0",
    ),
    "gluetun": (
        """ip rule add priority 98 to 10.255.0.0/16 table main
        ip rule add priority 101 not fwmark 51820 table 51820""",
        "ip rule del priority 98; ip rule del priority 101",
    ),
    "tailscale": (
        """ip route add default dev wg0 table 52
        ip rule add priority 5210 fwmark 0x80000/0xff0000 table main
        ip rule add priority 5270 table 52""",
        "ip rule del priority 5210; ip rule del priority 5270",
    ),
    "default route": ("ip route replace default dev wg0", ""),
}


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with lab(2) as machine, contextlib.closing(Node(machine, tmp_path)) as test_node:
        yield test_node


def shell(node: Node, script: str) -> str:
    return node.machine.command(node.path(11), "sh", "-ec", script)


async def start(node: Node, mode: str = "nft") -> KernelPlane:
    plane = await node.open_plane(mode, mode)
    await plane.attach(OWNER, node.snapshot)
    await node.apply(plane, SERVICE)
    return plane


def bind_udp(namespace: Path, host: str, port: int) -> socket.socket:
    sock = run_in(namespace, socket.socket, socket.AF_INET, socket.SOCK_DGRAM)
    sock.settimeout(DEADLINE_S)
    sock.bind((host, port))
    return sock


def assert_nothing_leaks(node: Node) -> None:
    """Send from each kind of socket that Skep has rules for, and assert that nothing arrives."""
    with bind_udp(node.machine.path("n2"), OUTSIDE, 9) as outside:
        # Mark 2 is the node's number.
        for host, port, mark in (("", PORT, 0), (INGRESS_ADDRESS, 0, 0), ("", 0, 2)):
            with bind_udp(node.path(11), host, port) as sender, contextlib.suppress(OSError):
                sender.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
                sender.sendto(f"leak from {host}:{port}, mark {mark}".encode(), (OUTSIDE, 9))
        with bind_udp(node.machine.path("n1"), NODE, 0) as sender:
            sender.sendto(b"end", (OUTSIDE, 9))
        assert outside.recv(100) == b"end"


def assert_ports_respond(node: Node) -> None:
    with contextlib.closing(NameEchoServer("app", node.path(11), PORT)):
        assert node.machine.run("n2", fetch_response, NODE, PUBLISHED) == f"app {OUTSIDE}"
        with datagram_socket(node.machine.path("n2"), NODE, PUBLISHED) as client:
            assert exchange(client) == f"app {OUTSIDE}"


@MODES
def test_only_replies_on_published_ports_leave_outside_the_tunnel(node: Node, mode: str) -> None:
    async def scenario() -> None:
        plane = await start(node, mode)
        with pytest.raises(AssertionError, match="leak from"):
            assert_nothing_leaks(node)
        shell(node, TUNNEL)
        for name, (up, down) in ROUTINGS.items():
            print(name)
            shell(node, f"{up}\nnft flush ruleset")
            await plane.controlled.check()
            assert_ports_respond(node)
            assert_nothing_leaks(node)
            shell(node, down)
        # The tunnel has crashed, and its routes are gone.
        shell(node, "ip link del wg0")
        assert await plane.differences() == ()
        assert_ports_respond(node)
        assert_nothing_leaks(node)
        assert "table ip skepdns" in shell(node, "nft list tables")
        await plane.close(0)

    node.run(scenario)


@MODES
def test_firewall_applies_to_virtual_ips_and_published_ports(node: Node, mode: str) -> None:
    async def scenario() -> None:
        plane = await start(node, mode)
        await node.attach(plane, 12)
        await node.apply(plane, replace(SERVICE, endpoints=(task(12, HERE),)))
        node.serve(12)
        client = node.client(11, is_in_cgroup=mode == "bpf")
        assert client.call("connect", VIP, PORT)[0][0] == "10.0.1.12"
        shell(node, "nft add table ip vpn")
        shell(node, "nft 'add chain ip vpn out { type filter hook output priority 0; }'")
        shell(node, "nft 'add chain ip vpn in { type filter hook input priority 0; }'")
        shell(node, "nft add rule ip vpn out ip daddr 10.0.1.0/24 meta l4proto tcp reject")
        shell(node, f"nft add rule ip vpn in tcp dport {PORT} reject with tcp reset")
        assert await plane.differences() == ()
        assert client.call("connect", VIP, PORT) == ["ConnectionRefusedError"]
        await node.apply(plane, SERVICE)
        with contextlib.closing(NameEchoServer("app", node.path(11), PORT)):
            assert "Refused" in node.machine.run("n2", fetch_response, NODE, PUBLISHED)
        await plane.close(0)

    node.run(scenario)


def test_repairs_and_restarts_undo_none_of_the_changes_of_the_task(node: Node) -> None:
    changes = (
        "ip route del default; ip link set gw0 down; ip link set lo down",
        "sysctl -w net.ipv4.ip_forward=1; ip address flush dev eth0; ip link set eth1 down",
        "ip link del gw0; ip link del eth1; ip link set eth0 down; ip link set eth0 name lan",
    )
    state = "ip -4 address; ip route; sysctl net.ipv4.ip_forward; ip -o link | cut -d'<' -f1"

    async def scenario() -> None:
        plane = await start(node)
        for change in changes:
            expected = shell(node, f"({change}) >/dev/null; {state}")
            assert await plane.differences() == ()
            await plane.close(0)
            plane = await start(node)
            assert await plane.differences() == ()
            assert shell(node, state) == expected
        await plane.close(0)

    node.run(scenario)


def test_new_subnets_and_addresses_leave_the_routes_of_the_task_alone(node: Node) -> None:
    async def scenario() -> None:
        plane = await start(node)

        async def grow(*subnets: str) -> None:
            grown = replace(node.snapshot.networks[APP], extra_subnets=subnets)
            networks = {**node.snapshot.networks, APP: grown}
            node.snapshot = dataclasses.replace(node.snapshot, networks=networks)
            await node.apply(plane)

        shell(node, f"{TUNNEL}\nip route replace default dev wg0; ip route add 10.0.3.0/24 dev wg0")
        await grow("10.0.2.0/24")
        shell(node, "ip route del 10.0.2.0/24 dev eth0")
        await grow("10.0.2.0/24", "10.0.3.0/24", "10.0.4.0/24")
        moved = (OWNER.attachments[0], Attachment(network_id=INGRESS, address="10.255.1.99"))
        await plane.attach(replace(OWNER, attachments=moved), node.snapshot)
        routes = {
            words[0]: words[2] for words in map(str.split, shell(node, "ip route").splitlines())
        }
        assert [routes.get(f"10.0.{number}.0/24") for number in (2, 3, 4)] == [None, "wg0", "eth0"]
        assert routes["default"] == "wg0"
        assert "10.255.1.99/16" in shell(node, "ip address show eth1")
        await plane.close(0)

    node.run(scenario)


def test_dependents_are_cut_off_only_when_the_machine_shuts_down(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    systemctl = tmp_path / "systemctl"
    systemctl.touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")

    async def scenario() -> None:
        for state, has_dependents in (("stopping", False), ("running", True), ("stopping", True)):
            systemctl.write_text(f"#!/bin/sh\necho {state}\n")
            plane = await node.open_plane("nft")
            await plane.attach(replace(OWNER, has_dependents=has_dependents), node.snapshot)
            assert "gw0" in shell(node, "ip link")
            await plane.close(0)
        assert "gw0" not in shell(node, "ip link")

    node.run(scenario)


def test_tunnel_can_use_the_port_of_the_nodes_own_tunnel(node: Node) -> None:
    port = node.config.wireguard_port

    async def scenario() -> None:
        plane = await start(node)
        # Only the plan matters, so the node needs no support for encryption.
        networks = {**node.snapshot.networks, SECRET.network_id: SECRET}
        await plane.apply(
            dataclasses.replace(node.snapshot, networks=networks, here=frozenset(networks))
        )
        assert str(port) in node.machine.command(node.machine.path("n1"), "nft", "list", "sets")
        with (
            bind_udp(node.machine.path("n2"), OUTSIDE, port) as server,
            bind_udp(node.path(11), "", port) as client,
        ):
            client.sendto(b"handshake", (OUTSIDE, port))
            _, source = server.recvfrom(100)
            assert source[0] == NODE
            server.sendto(b"response", source)
            assert client.recv(100) == b"response"
        await plane.close(0)

    node.run(scenario)
