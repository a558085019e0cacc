"""Sends harmless VXLAN packets to a test machine, and reports which of them it delivers."""

from __future__ import annotations

import json
import socket
import struct

from tests.support.netns import Host, Namespace

INGRESS_VNI = 1_000_001
VXLAN_PORT, INNER_PORT = 4789, 7999
# A packet that is delivered takes microseconds.
WAIT_S = 0.5


def interface_of(host: Host, name: str) -> tuple[str, bytes]:
    """Return the IPv4 address and the MAC of an interface."""
    (link,) = json.loads(host.configure(f"ip -j address show {name}"))
    address = next(entry["local"] for entry in link["addr_info"] if entry["family"] == "inet")
    return address, bytes.fromhex(link["address"].replace(":", ""))


def encapsulate(target: Host, interface: str, vni: int, size: int = 10) -> bytes:
    """Return a VXLAN packet with a datagram for an interface, from a neighboring address."""
    address, mac = interface_of(target, interface)
    destination = socket.inet_aton(address)
    fields = (0x45, 28 + size, 64, socket.IPPROTO_UDP)
    addresses = destination[:3] + b"\xf0" + destination
    checksum = -sum(struct.unpack("!10H", struct.pack("!BxH4xBB2x", *fields) + addresses)) % 0xFFFF
    ip = struct.pack("!BxH4xBBH", *fields, checksum) + addresses
    udp = struct.pack("!HHH2x", INNER_PORT, INNER_PORT, 8 + size) + bytes(size)
    ethernet = mac + b"\x02\x00\x00\x00\x00\x01" + b"\x08\x00"
    return struct.pack("!II", 0x08 << 24, vni << 8) + ethernet + ip + udp


def is_delivered(
    sender: Namespace, target: Host, packet: bytes, address: str = "", source: str = ""
) -> bool:
    """Send a packet from `encapsulate`, and return whether the target receives its datagram.

    `address` is the target's address, and `source` the sender's, which need not be local.
    """
    address = address or target.address
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with (
        target.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as receiver,
        sender.call(lambda: socket.socket(family, socket.SOCK_DGRAM)) as outer,
    ):
        receiver.bind(("", INNER_PORT))
        receiver.settimeout(WAIT_S)
        if source:
            outer.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
            outer.bind((source, 0))
        outer.sendto(packet, (address, VXLAN_PORT))
        try:
            receiver.recv(1 << 16)
        except TimeoutError:
            return False
        return True
