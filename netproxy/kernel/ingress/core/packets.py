"""How BPF programs read and change packets of TCP over IPv4.

r6 is the context (struct __sk_buff) and r7 the packet, from its Ethernet header on. Programs leave
what isn't theirs to the next filter, by the label "next".
"""

from __future__ import annotations

from skep.netproxy.kernel.bpf.core import Assembler, Helper, Register

R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, FP = Register

# Offsets in struct __sk_buff.
LENGTH, PACKET_TYPE, MARK, _VLAN, PRIORITY, CAME_BY, INTERFACE = 0, 4, 8, 20, 32, 36, 40
NOTE = 44  # tc_index, which programs may use; the kernel itself hardly does
_DATA, _DATA_END, SEGMENT = 76, 80, 176
TO_US = 0  # the type of packets that are for this machine
# Offsets in a packet: Ethernet, IPv4 without options, TCP.
# Senders' MACs on the ingress network end with their addresses.
ADDRESS_IN_MAC, _VERSION, _IP_LENGTH, FRAGMENT, _PROTOCOL = 8, 14, 16, 20, 23
IP_CHECKSUM, SOURCE, DESTINATION, PORTS, SEQUENCES = 24, 26, 30, 34, 38
ACKNOWLEDGED, _TCP_WORDS, TCP_FLAGS, TCP_CHECKSUM, _HEADERS = 42, 46, 47, 50, 54
ETHERNET_BYTES = _VERSION
FIN, SYN, RST, ACK = 1, 2, 4, 16
# In a message of ICMP about a packet: its type and checksum, and what it quotes of the packet.
_ICMP_TYPE, ICMP_CHECKSUM, _QUOTED_VERSION, _QUOTED_PROTOCOL = 34, 36, 42, 51
QUOTED_SOURCE, QUOTED_DESTINATION, QUOTED_PORTS, _QUOTED = 54, 58, 62, 70
_ICMP, _UNREACHABLE = 1, 3
_IPV4, _TCP, _ANY_FRAGMENT, FRAGMENT_OFFSET = 0x45, 6, 0xFF3F, 0xFF1F
_NEXT_FILTER, _DROP = -1, 2
IS_ADDRESS = 0x10  # it is part of the checksum's pseudo header

# How long programs rely on what they have seen the kernel do.
LEASE_NS = 333_000_000
# Offsets in a note of how to send a connection's packets on, one way: the address and the ports to
# set, the MACs and the interface to send them by, and the published port.
TO_ADDRESS, TO_PORTS, MACS, SEND_BY, PUBLISHED, WAY_BYTES = 0, 4, 8, 20, 24, 28
# Offsets in the counters of a published port, in the map `skep_passed`.
PACKETS, BYTES, CONNECTIONS, COUNTERS_BYTES = 0, 8, 16, 24


def begin(a: Assembler) -> None:
    """r6 = the context"""
    a.compute(R6, "=", R1)


def end(a: Assembler) -> None:
    """Leave the packet to the next filter; there is the label "next"."""
    a.label("next")
    a.compute(R0, "=", _NEXT_FILTER)
    a.exit()


def drop(a: Assembler) -> None:
    """End with the packet."""
    a.compute(R0, "=", _DROP)
    a.exit()


def pull_headers(a: Assembler) -> None:
    """Have the headers in the part of the packet that programs can read. Some network cards put
    only the first ones there, which may be those of VXLAN."""
    a.load(R1, R6, _DATA, 4)
    a.load(R2, R6, _DATA_END, 4)
    a.compute(R1, "+=", _HEADERS)
    a.jump_if(R1, "<=", R2, "has headers")
    a.compute(R1, "=", R6)
    a.compute(R2, "=", _HEADERS)
    a.call(Helper.PULL_DATA)  # it fails for shorter packets
    a.label("has headers")


def find(a: Assembler, size: int) -> None:
    """r7 = the packet, of whose first `size` bytes the program may read and write. Shorter ones go
    on, and those of a VLAN, whose own interface sees them as well."""
    a.load(R1, R6, _VLAN, 4)
    a.jump_if(R1, "!=", 0, "next")
    a.load(R7, R6, _DATA, 4)
    a.load(R2, R6, _DATA_END, 4)
    a.compute(R1, "=", R7)
    a.compute(R1, "+=", size)
    a.jump_if(R1, ">", R2, "next")


def find_tcp(a: Assembler, fragment: str = "next") -> None:
    """`find`, for whole packets of TCP over IPv4 without options. Others go on; with fragments of
    such packets, the program continues at the label `fragment`."""
    find(a, _HEADERS)
    a.load(R1, R7, _VERSION, 1)
    a.jump_if(R1, "!=", _IPV4, "next")
    a.load(R1, R7, _PROTOCOL, 1)
    a.jump_if(R1, "!=", _TCP, "next")
    a.load(R1, R7, FRAGMENT, 2)
    a.jump_if(R1, "&", _ANY_FRAGMENT, fragment)


def find_message(a: Assembler, otherwise: str) -> None:
    """`find`, for messages that a packet of TCP can't reach its destination, such as one that is
    too big. Continues at `otherwise` if it is no message of ICMP; r7 is valid there, too."""
    a.load(R1, R7, _PROTOCOL, 1)
    a.jump_if(R1, "!=", _ICMP, otherwise)
    find(a, _QUOTED)
    for offset, wanted in (
        (_VERSION, _IPV4),
        (_ICMP_TYPE, _UNREACHABLE),
        (_QUOTED_VERSION, _IPV4),
        (_QUOTED_PROTOCOL, _TCP),
    ):
        a.load(R1, R7, offset, 1)
        a.jump_if(R1, "!=", wanted, "next")


def store_key(a: Assembler, key_at: int) -> None:
    """Puts source, destination and ports on the stack: 12 bytes."""
    for at, offset in enumerate((SOURCE, DESTINATION, PORTS)):
        a.load(R1, R7, offset, 4)
        a.store(FP, key_at + 4 * at, R1, 4)


def load_number(a: Assembler, number: Register, offset: int) -> None:
    """number = the packet's sequence number, or the one that it acknowledges"""
    a.load(number, R7, offset, 4)
    a.swap_bytes(number, 4)


def load_end(a: Assembler, number: Register, spare: Register) -> None:
    """The lower half of `number` = the sequence number after the packet's data. Small frames are
    padded, so their length doesn't show it."""
    load_number(a, number, SEQUENCES)
    a.load(spare, R7, _IP_LENGTH, 2)
    a.swap_bytes(spare, 2)
    a.compute(number, "+=", spare)
    a.compute(number, "-=", PORTS - ETHERNET_BYTES)
    a.load(spare, R7, _TCP_WORDS, 1)
    a.compute(spare, ">>=", 4)
    a.compute(spare, "<<=", 2)
    a.compute(number, "-=", spare)


def find_counters(a: Assembler, port_at: int) -> None:
    """r0 = the counters of the published port that is on the stack, with two zeros"""
    a.lookup("skep_passed", port_at)
    a.jump_if(R0, "==", 0, "next")  # there are some for each port


def correct(a: Assembler, helper: Helper, checksum: int, before: int, flags: int) -> None:
    """Correct a checksum for r9 in place of the 4 bytes on the stack at `before`. The program can't
    use r7 any more."""
    a.compute(R1, "=", R6)
    a.compute(R2, "=", checksum)
    a.load(R3, FP, before, 4)
    a.compute(R4, "=", R9)
    a.compute(R5, "=", 4 | flags)
    a.call(helper)
