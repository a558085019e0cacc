"""Helpers that emit BPF code for reading and rewriting TCP/IPv4 packets.

r6 holds the context (struct __sk_buff) and r7 points to the packet's Ethernet header. Programs pass
unrelated packets to the next filter by jumping to the label "next".
"""

from __future__ import annotations

from skep.netproxy.kernel.bpf.core import Assembler, Helper, Register

R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, FP = Register

# Offsets in struct __sk_buff.
LENGTH, PACKET_TYPE, MARK, _VLAN, INGRESS_IFINDEX, INTERFACE = 0, 4, 8, 20, 36, 40
TC_INDEX = 44  # free for programs to use; the kernel rarely does
_DATA, _DATA_END, SEGMENT = 76, 80, 176
PACKET_HOST = 0  # the type of packets addressed to this host
# Offsets in a packet: Ethernet, IPv4 without options, TCP. On the ingress network, a sender's MAC
# ends with its IP address.
ADDRESS_IN_MAC, _VERSION, FRAGMENT, _PROTOCOL = 8, 14, 20, 23
IP_CHECKSUM, SOURCE, DESTINATION, PORTS, SEQUENCES = 24, 26, 30, 34, 38
TCP_FLAGS, TCP_CHECKSUM, _HEADERS = 47, 50, 54
ETHERNET_BYTES = _VERSION
FIN, SYN, RST, ACK = 1, 2, 4, 16
# Offsets in an ICMP error: its type, its checksum and the quoted packet.
_ICMP_TYPE, ICMP_CHECKSUM, _QUOTED_VERSION, _QUOTED_PROTOCOL = 34, 36, 42, 51
QUOTED_SOURCE, QUOTED_DESTINATION, QUOTED_PORTS, _QUOTED = 54, 58, 62, 70
_ICMP, _UNREACHABLE = 1, 3
_IPV4, _TCP, _ANY_FRAGMENT = 0x45, 6, 0xFF3F
_NEXT_FILTER, _DROP = -1, 2
IS_ADDRESS = 0x10  # the field is part of the checksum's pseudo-header

# How long the programs cache a forwarding decision made by the kernel.
LEASE_NS = 333_000_000
# Offsets in a forwarding entry, which covers one direction of a connection: the new address and
# ports, the MACs, the output interface and the published port.
TO_ADDRESS, TO_PORTS, MACS, OUTPUT_IFINDEX, PUBLISHED = 0, 4, 8, 20, 24
# Offsets in the counters of a published port, in the map `skep_passed`.
PACKETS, BYTES, COUNTERS_BYTES = 0, 8, 16


def begin(a: Assembler) -> None:
    """Emit the prologue, which saves the context in r6."""
    a.compute(R6, "=", R1)


def end(a: Assembler) -> None:
    """Emit the epilogue at the label "next", which passes the packet to the next filter."""
    a.label("next")
    a.compute(R0, "=", _NEXT_FILTER)
    a.exit()


def drop(a: Assembler) -> None:
    """Drop the packet and exit."""
    a.compute(R0, "=", _DROP)
    a.exit()


def pull_headers(a: Assembler) -> None:
    """Pull the headers into the linear part of the packet, where programs can read them.

    Some NICs put only the outermost headers there, which may be the VXLAN headers.
    """
    a.load(R1, R6, _DATA, 4)
    a.load(R2, R6, _DATA_END, 4)
    a.compute(R1, "+=", _HEADERS)
    a.jump_if(R1, "<=", R2, "has headers")
    a.compute(R1, "=", R6)
    a.compute(R2, "=", _HEADERS)
    a.call(Helper.PULL_DATA)  # fails for shorter packets
    a.label("has headers")


def find(a: Assembler, size: int) -> None:
    """Set r7 to the packet, with direct access to its first `size` bytes.

    Shorter packets go to the next filter. So do VLAN-tagged packets, which the VLAN interface also
    sees.
    """
    a.load(R1, R6, _VLAN, 4)
    a.jump_if(R1, "!=", 0, "next")
    a.load(R7, R6, _DATA, 4)
    a.load(R2, R6, _DATA_END, 4)
    a.compute(R1, "=", R7)
    a.compute(R1, "+=", size)
    a.jump_if(R1, ">", R2, "next")


def find_tcp(a: Assembler) -> None:
    """Set r7 to the packet if it is unfragmented TCP over IPv4 without IP options.

    All other packets go to the next filter.
    """
    find(a, _HEADERS)
    a.load(R1, R7, _VERSION, 1)
    a.jump_if(R1, "!=", _IPV4, "next")
    a.load(R1, R7, _PROTOCOL, 1)
    a.jump_if(R1, "!=", _TCP, "next")
    a.load(R1, R7, FRAGMENT, 2)
    a.jump_if(R1, "&", _ANY_FRAGMENT, "next")


def find_icmp_error(a: Assembler, otherwise: str) -> None:
    """Set r7 to the packet if it is an ICMP destination unreachable error for a TCP packet.

    This includes "fragmentation needed". Non-ICMP packets jump to `otherwise`, where r7 is still
    valid.
    """
    a.load(R1, R7, _PROTOCOL, 1)
    a.jump_if(R1, "!=", _ICMP, otherwise)
    find(a, _QUOTED)
    for offset, expected in (
        (_VERSION, _IPV4),
        (_ICMP_TYPE, _UNREACHABLE),
        (_QUOTED_VERSION, _IPV4),
        (_QUOTED_PROTOCOL, _TCP),
    ):
        a.load(R1, R7, offset, 1)
        a.jump_if(R1, "!=", expected, "next")


def store_key(a: Assembler, key_at: int) -> None:
    """Store the source, destination and ports on the stack (12 bytes)."""
    for at, offset in enumerate((SOURCE, DESTINATION, PORTS)):
        a.load(R1, R7, offset, 4)
        a.store(FP, key_at + 4 * at, R1, 4)


def find_counters(a: Assembler, port_at: int) -> None:
    """Set r0 to the counters of the zero-padded published port at stack offset `port_at`."""
    a.lookup("skep_passed", port_at)
    a.jump_if(R0, "==", 0, "next")  # never taken: every port has counters


def update_checksum(a: Assembler, helper: Helper, checksum: int, before: int, flags: int) -> None:
    """Update a checksum after replacing the 4 bytes saved at stack offset `before` with r9.

    This invalidates r7.
    """
    a.compute(R1, "=", R6)
    a.compute(R2, "=", checksum)
    a.load(R3, FP, before, 4)
    a.compute(R4, "=", R9)
    a.compute(R5, "=", 4 | flags)
    a.call(helper)
