"""Tests for the VXLAN filter, in real namespaces."""

from __future__ import annotations

import socket
import struct

from skep.domain.address import FIRST_VNI, VXLAN_PORT
from skep.domain.base import NodeId
from skep.domain.messages.endpoints import NodeEntry
from skep.netproxy.kernel.host.adapters.vxlan_filter import FilterManager
from skep.netproxy.kernel.nft.adapters.nft import Nft
from skep.netproxy.linux.netns import sysctl
from tests.support.netns import lab, needs_namespaces, run_in

pytestmark = needs_namespaces()

SWARM_VNI = 4097
MASQUERADING = """\
table ip engine { chain out { type nat hook postrouting priority 100; masquerade; }; }
"""


def open_socket() -> socket.socket:
    return socket.socket(type=socket.SOCK_DGRAM)


def send_both(sender: socket.socket, receiver: socket.socket, address: str) -> tuple[int, str]:
    """Send Skep's VXLAN ID and then Swarm's, and return the first to arrive, with its source."""
    receiver.bind(("", VXLAN_PORT))
    receiver.settimeout(10.0)
    for vni in (FIRST_VNI, SWARM_VNI):
        sender.sendto(struct.pack("!II", 8 << 24, vni << 8), (address, VXLAN_PORT))
    header, (source, _) = receiver.recvfrom(100)
    return int.from_bytes(header[4:7]), source


def test_container_cannot_borrow_its_hosts_address() -> None:
    with lab(3) as nodes:
        host, peer, container = map(nodes.path, ("n1", "n2", "n3"))
        own, target = nodes.address("n1"), nodes.address("n2")
        other = NodeEntry(
            node_id=NodeId("n2"),
            address=target,
            ingress_address="10.255.0.2",
        )

        def set_up_host() -> None:
            sysctl("ipv4/ip_forward", 1)
            Nft().run(MASQUERADING)
            manager = FilterManager(Nft(), "n1", VXLAN_PORT, has_networks=False)
            manager.apply(frozenset({FIRST_VNI}), [other])
            assert manager.differences() == []

        run_in(host, set_up_host)
        nodes.command(container, "ip", "route", "add", target, "via", own)
        with run_in(peer, open_socket) as receiver, run_in(container, open_socket) as sender:
            assert send_both(sender, receiver, target) == (SWARM_VNI, own)


def test_node_address_is_not_accepted_from_an_engines_bridge() -> None:
    with lab(2) as nodes:
        host, peer_address = nodes.path("n1"), nodes.address("n2")
        peer = NodeEntry(
            node_id=NodeId("n2"),
            address=peer_address,
            ingress_address="10.255.0.2",
        )

        def set_up_host() -> None:
            for interface in ("all", "docker0"):
                sysctl(f"ipv4/conf/{interface}/rp_filter", 0)
            manager = FilterManager(Nft(), "n1", VXLAN_PORT, has_networks=False)
            manager.apply(frozenset({FIRST_VNI}), [peer])

        container = nodes.path("n2")
        for namespace, command in (
            (host, f"link add docker0 up type veth peer name guest netns {container}"),
            (host, "address add 172.17.0.1/24 dev docker0"),
            (container, "link set guest up"),
            (container, "address add 172.17.0.2/24 dev guest"),
        ):
            nodes.command(namespace, "ip", *command.split())
        run_in(host, set_up_host)
        with run_in(host, open_socket) as receiver, run_in(container, open_socket) as sender:
            sender.bind((peer_address, 0))
            assert send_both(sender, receiver, "172.17.0.1") == (SWARM_VNI, peer_address)


def test_restart_opens_the_filter_only_if_its_table_is_gone() -> None:
    peer = NodeEntry(node_id=NodeId("n2"), address="192.0.2.2", ingress_address="10.255.0.2")

    def start(*, has_networks: bool) -> FilterManager:
        manager = FilterManager(Nft(), "n1", VXLAN_PORT, has_networks=has_networks)
        manager.apply(frozenset({FIRST_VNI}), [peer])
        return manager

    def check() -> None:
        first = start(has_networks=False)
        assert not start(has_networks=True).open_reason
        Nft().delete(first.table)
        assert start(has_networks=True).open_reason

    with lab(1) as nodes:
        run_in(nodes.path("n1"), check)
