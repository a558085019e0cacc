"""Tests that a task can send only as itself, on the real kernel.

Each probe is a frame with a marker. A valid frame follows the probes, so the receiver knows when it
has seen everything that will arrive.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path

import pytest

from skep.domain.options.confinement import is_network_admin
from skep.domain.spec.container import ContainerSpec
from skep.netproxy.kernel.adapters.requirements import find_support
from skep.netproxy.kernel.bpf.adapters import classifier
from skep.netproxy.kernel.ingress.adapters import bridge_redirect, fastpath, mode
from skep.netproxy.kernel.links.core.names import (
    EGRESS,
    HOST_GATEWAY,
    HOST_INGRESS,
    TASK,
    VXLAN,
    interface_name,
    mac_of,
)
from tests.support.netns import lab, needs_namespaces, run_in
from tests.unit.netproxy.kernel.support import (
    DEADLINE_S,
    Node,
    checksum,
    connect,
    link,
    network,
    ping,
    run_sync,
    running_nodes,
)

pytestmark = needs_namespaces()

NET = network("net-a", 4097, internal=False)
NODE, SENDER, VICTIM, REMOTE = "10.0.1.1", "10.0.1.11", "10.0.1.12", "10.0.1.13"
ALL_PROTOCOLS, MARKER = 3, b"probe:"
VALID = {"own IPv4", "own ARP"}


def mac(address: str) -> bytes:
    return bytes.fromhex(mac_of(address).replace(":", ""))


def udp(source: str, target: str, port: int = 9, options: bytes = b"") -> bytes:
    """Return an EtherType and a datagram."""
    size = 20 + len(options)
    header = struct.pack("!BxH4xBB2x", 0x40 + size // 4, size + 8 + 32, 64, 17)
    header += socket.inet_aton(source) + socket.inet_aton(target) + options
    header = header[:10] + struct.pack("!H", checksum(header)) + header[12:]
    return b"\x08\x00" + header + struct.pack("!4H", 67, port, 8 + 32, 0)


def arp(sender_mac: bytes, sender: str, target: str) -> bytes:
    """Return an EtherType and an ARP reply."""
    ends = sender_mac + socket.inet_aton(sender) + mac(target) + socket.inet_aton(target)
    return b"\x08\x06" + struct.pack("!HHBBH", 1, 0x0800, 6, 4, 2) + ends


def probes(own: str, other: str, target: str) -> dict[str, bytes]:
    """Return frames from `own` to `target` by name, without their destination MAC."""
    return {
        "own IPv4": mac(own) + udp(own, target),
        "own ARP": mac(own) + arp(mac(own), own, target),
        "other MAC": mac(other) + udp(own, target),
        "other MAC prefix": b"\x06" + mac(own)[1:] + udp(own, target),
        "other address": mac(own) + udp(other, target),
        "ARP for other address": mac(own) + arp(mac(own), other, target),
        "ARP with other MAC": mac(own) + arp(mac(other), own, target),
        "ARP with other prefix": mac(own) + arp(b"\x06" + mac(own)[1:], own, target),
        "ARP as other": mac(own) + arp(mac(other), other, target),
        "priority tag": mac(own) + b"\x81\x00\x00\x00" + udp(own, target),
        "service tag": mac(own) + b"\x88\xa8\x00\x07" + udp(own, target),
        "IPv6": mac(own) + b"\x86\xdd\x60" + bytes(39),
        "DHCP": mac(own) + udp(own, target, 68),
        "DHCP with options": mac(own) + udp(own, target, 68, b"\x01" * 4),
    }


def open_link(interface: str) -> socket.socket:
    raw = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    raw.bind((interface, ALL_PROTOCOLS))
    raw.settimeout(DEADLINE_S)
    return raw


def deliver(
    sender: tuple[Path, str], receiver: tuple[Path, str], target: str, frames: Mapping[str, bytes]
) -> set[str]:
    """Send frames between two (namespace, interface) pairs, and return the names that arrive."""

    def send() -> None:
        # Frames stay in order only if one CPU handles them. This thread is temporary.
        os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
        with open_link(sender[1]) as raw:
            for name, frame in (*frames.items(), ("end", frames["own IPv4"])):
                raw.send(mac(target) + frame + (MARKER + name.encode()).ljust(32))

    with run_in(receiver[0], open_link, receiver[1]) as raw:
        run_in(sender[0], send)
        return receive(raw)


def receive(raw: socket.socket) -> set[str]:
    names: set[str] = set()
    while "end" not in names:
        names.add(raw.recv(2000).partition(MARKER)[2].decode().strip())
    return names - {"", "end"}


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[Node]]:
    """Yield two nodes. The first has two tasks, and is itself attached to their network."""
    with lab(2) as machine, running_nodes(machine, tmp_path) as lab_nodes:
        places = {NODE: "n1", SENDER: "n1", VICTIM: "n1", REMOTE: "n2"}
        connect(lab_nodes, [NET], {f"net-a {address}": name for address, name in places.items()})
        run_sync(lab_nodes[0].links.ensure_ingress(link("net-a", NODE, HOST_INGRESS)))
        lab_nodes[0].attach("sender", link("net-a", SENDER))
        lab_nodes[0].attach("victim", link("net-a", VICTIM))
        yield lab_nodes


def end_of(node: Node, task: str, interface: str = "eth0") -> tuple[Path, str]:
    return Path(node.tasks[task].path), interface


def reach_victim(node: Node) -> set[str]:
    frames = probes(SENDER, NODE, VICTIM)
    return deliver(end_of(node, "sender"), end_of(node, "victim"), VICTIM, frames)


def reach_gateway(node: Node) -> set[str]:
    gateway, egress = node.links.gateway.address, run_sync(node.links.observe()).egress
    frames = probes(egress["sender"], egress["victim"], gateway)
    host = node.lab.path(node.name), HOST_GATEWAY
    return deliver(end_of(node, "sender", "gw0"), host, gateway, frames)


def test_task_sends_only_as_itself_on_every_bridge(nodes: list[Node]) -> None:
    node = nodes[0]
    assert reach_victim(node) == VALID
    assert reach_gateway(node) == VALID
    host = node.lab.path(node.name), HOST_INGRESS
    assert deliver(end_of(node, "sender"), host, NODE, probes(SENDER, VICTIM, NODE)) == VALID


@pytest.mark.skipif(mode.unsupported_reason() is not None, reason="BPF is not supported")
def test_guard_precedes_the_bridge_redirect_and_outlasts_it(nodes: list[Node]) -> None:
    for change in (bridge_redirect.ensure, fastpath.remove):
        run_in(nodes[0].config.sandbox, change)
        assert reach_victim(nodes[0]) == VALID
    assert nodes[0].differences() == ()


def test_task_does_not_receive_frames_for_other_addresses(nodes: list[Node]) -> None:
    node = nodes[0]
    with run_in(end_of(node, "sender")[0], open_link, "eth0") as listener:
        host, unknown = (node.lab.path(node.name), HOST_INGRESS), "10.0.1.99"
        with run_in(host[0], open_link, host[1]) as raw:
            raw.send(mac(unknown) + mac(NODE) + udp(NODE, unknown) + MARKER)
        frames = {"own IPv4": mac(NODE) + udp(NODE, VICTIM)}
        assert deliver(host, end_of(node, "victim"), VICTIM, frames)
        assert ping(host[0], SENDER) is not None
        while (frame := listener.recv(2000))[23:24] != bytes([socket.IPPROTO_ICMP]):
            assert MARKER not in frame


def test_other_node_cannot_divert_an_address(nodes: list[Node]) -> None:
    node, other = nodes
    frames = probes(REMOTE, SENDER, VICTIM)
    header = struct.pack("!II", 8 << 24, NET.vni << 8) + mac(VICTIM)

    def send() -> None:
        os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
        with socket.socket(type=socket.SOCK_DGRAM) as sender:
            for name, frame in (*frames.items(), ("end", frames["own IPv4"])):
                marked = header + frame + (MARKER + name.encode()).ljust(32)
                sender.sendto(marked, (node.address, node.config.vxlan_port))

    with run_in(end_of(node, "victim")[0], open_link, "eth0") as raw:
        run_in(other.lab.path(other.name), send)
        # Nodes forward the packets of any client, and a correct ARP message is harmless.
        expected = {*VALID, "other MAC", "other MAC prefix", "other address", "ARP as other"}
        assert receive(raw) == expected


def test_unguarded_link_sends_anything_but_its_gateway_link_does_not(nodes: list[Node]) -> None:
    node = nodes[0]
    node.attach("sender", replace(link("net-a", SENDER), is_guarded=False))
    node.restart()
    assert reach_victim(node) == set(probes(SENDER, NODE, VICTIM))
    assert reach_gateway(node) == VALID
    node.attach("sender", link("net-a", SENDER))
    assert reach_victim(node) == VALID


def test_removed_guards_are_reported_and_restored(nodes: list[Node]) -> None:
    node = nodes[0]
    ports = [interface_name(EGRESS, "sender"), interface_name(TASK, "sender", "net-a")]
    ports.append(interface_name(VXLAN, "net-a"))

    def remove_guards() -> None:
        for port in ports:
            node.lab.command(node.config.sandbox, "tc", "qdisc", "delete", "dev", port, "clsact")

    remove_guards()
    assert reach_victim(node) > VALID
    assert node.differences() == tuple(
        f"networks: the source guard of {port} was missing or modified" for port in ports
    )
    assert reach_victim(node) == VALID
    remove_guards()
    node.restart()
    assert reach_victim(node) == VALID
    assert node.differences() == ()


def test_nothing_is_connected_if_the_kernel_cannot_guard_it(
    nodes: list[Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOENT, "TC classifier not found")

    assert find_support(None).problem == ""
    monkeypatch.setattr(classifier, "set_guard", refuse)
    assert "modprobe -a sch_ingress cls_bpf" in find_support(None).problem
    for _ in range(2):
        with pytest.raises(OSError, match="cannot filter forged addresses"):
            nodes[1].attach("late", link("net-a", REMOTE))


@pytest.mark.parametrize(
    ("container", "is_exempt"),
    [
        (ContainerSpec(cap_add=("NET_RAW",)), False),
        (ContainerSpec(cap_add=("cap_net_admin",)), True),
        (ContainerSpec(cap_add=("ALL",)), True),
        (ContainerSpec(is_privileged=True), True),
    ],
)
def test_only_admin_options_exempt_a_task(container: ContainerSpec, *, is_exempt: bool) -> None:
    assert is_network_admin(container) == is_exempt
