"""BPF programs in the namespaces of tasks that serve published TCP ports.

They replace the `return_routes` rules for TCP and need no connection tracking. Each packet is
marked with the number of the node that it entered through. TCP sockets inherit that mark
(tcp_fwmark_accept), and the routes from `return_routes` send replies back to that node. Only nodes
may send packets, so published ports are the only way in.

A client picks source ports independently for each node, so connections through two nodes can have
the same tuple at the task. The second connection is then given a different source port. Collisions
are detected by looking up the task's sockets, so only colliding connections need a map entry.
"""

from __future__ import annotations

import enum
import functools
import struct
from collections.abc import Iterable, Mapping

from skep.netproxy.kernel.bpf.core import (
    NO_PREALLOC,
    Assembler,
    Helper,
    MapSpec,
    MapType,
    Register,
    fingerprint,
)
from skep.netproxy.kernel.ingress.core import packets
from skep.netproxy.kernel.ingress.core.return_routes import NODE_NUMBER_LIMIT, SourceRoute

R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, FP = Register

MAPS: Mapping[str, MapSpec] = {
    # a node's ingress address, which is also the end of its MAC -> node number
    "skep_nodes": MapSpec(MapType.HASH, 4, 4, NODE_NUMBER_LIMIT, NO_PREALLOC),
    # (source, destination, ports, node number or 0 for replies) -> new ports. Beyond 64,000
    # colliding connections, the kernel evicts the least recently used. The map takes 10 MiB and is
    # shared by all tasks on the node.
    "skep_parted": MapSpec(MapType.LRU_HASH, 16, 4, 128 * 1024),
}
# Number of ports to try for a colliding connection.
_TRIES = 6


class Direction(enum.Enum):
    """Packet direction. The value is the program's name suffix."""

    IN = "di"
    OUT = "do"


# Offsets in struct bpf_sock, and the socket states that do not count as an open connection.
_SOCKET_MARK, _SOCKET_STATE = 16, 72
_TIME_WAIT, _LISTEN, _SYN_RECEIVED = 6, 10, 12
_OWN_NAMESPACE = -1
_TUPLE_BYTES = 12

# Stack offsets, relative to the frame pointer. A key is source, destination, ports and node number.
_KEY, _NUMBER, _FOUND_MARK, _OTHER, _BACK, _VALUE = -16, -20, -24, -40, -56, -60
_KEY_PORTS, _KEY_NUMBER = 8, 12


def build(direction: Direction, maps: Mapping[str, int]) -> bytes:
    """Assemble one program. `maps` holds the file descriptors of `MAPS`."""
    return _emit_program(direction).assemble(maps)


def name(direction: Direction) -> str:
    """Return the program's name in the kernel."""
    return f"skep{program_format()}_{direction.value}"


@functools.cache
def program_format() -> str:
    """Return a seven-character hash of all programs and maps, used in program names."""
    return fingerprint(MAPS, Direction, build)


def node_entries(nodes: Iterable[SourceRoute]) -> dict[bytes, bytes]:
    """Encode nodes as entries of `skep_nodes`."""
    return {
        bytes(map(int, node.address.split("."))): struct.pack("<I", node.number) for node in nodes
    }


def read_nodes(entries: Iterable[tuple[bytes, bytes]]) -> frozenset[SourceRoute]:
    """Decode the entries of `skep_nodes`."""
    return frozenset(
        SourceRoute(int.from_bytes(number, "little"), ".".join(map(str, address)))
        for address, number in entries
    )


def _emit_program(direction: Direction) -> Assembler:
    a = Assembler()
    packets.begin(a)
    if direction is Direction.IN:
        packets.pull_headers(a)
        _mark(a)
        _translate_icmp_error(a)
        _translate_inbound(a)
    else:
        packets.find_tcp(a)
        packets.store_key(a, _KEY)
        a.store(FP, _KEY + _KEY_NUMBER, 0, 4)
        a.lookup("skep_parted", _KEY)
        a.jump_if(R0, "==", 0, "next")
        a.load(R9, R0, 0, 4)
        _set_ports(a)
    packets.end(a)
    return a


def _mark(a: Assembler) -> None:
    """Mark the packet with the number of its ingress node, and leave that number in r9."""
    packets.find(a, packets.PORTS)
    a.load(R1, R7, packets.ADDRESS_IN_MAC, 4)
    a.store(FP, _NUMBER, R1, 4)
    a.lookup("skep_nodes", _NUMBER)
    a.jump_if(R0, "!=", 0, "from a node")
    packets.drop(a)
    a.label("from a node")
    a.load(R9, R0, 0, 4)
    a.store(R6, packets.MARK, R9, 4)


def _translate_icmp_error(a: Assembler) -> None:
    """Rewrite the ports quoted in an ICMP error, which refer to the client's original port."""
    packets.find_icmp_error(a, "not ICMP")
    for at, offset in enumerate((packets.QUOTED_DESTINATION, packets.QUOTED_SOURCE)):
        a.load(R1, R7, offset, 4)
        a.store(FP, _KEY + 4 * at, R1, 4)
    a.load(R1, R7, packets.QUOTED_PORTS, 4)
    a.store(FP, _OTHER, R1, 4)
    _swap_ports(a, _OTHER, _KEY + _KEY_PORTS)
    a.store(FP, _KEY + _KEY_NUMBER, R9, 4)
    a.lookup("skep_parted", _KEY)
    a.jump_if(R0, "==", 0, "next")
    a.load(R1, R0, 0, 4)
    a.store(FP, _NUMBER, R1, 4)
    _swap_ports(a, _NUMBER, _VALUE)
    a.load(R9, FP, _VALUE, 4)
    a.store(R7, packets.QUOTED_PORTS, R9, 4)
    packets.update_checksum(a, Helper.REPLACE_CHECKSUM, packets.ICMP_CHECKSUM, _OTHER, 0)
    a.jump("next")
    a.label("not ICMP")


def _translate_inbound(a: Assembler) -> None:
    packets.find_tcp(a)
    packets.store_key(a, _KEY)
    a.store(FP, _KEY + _KEY_NUMBER, R9, 4)
    a.load(R1, R7, packets.TCP_FLAGS, 1)
    a.compute(R1, "&=", packets.SYN | packets.ACK)
    a.jump_if(R1, "==", packets.SYN, "opens")
    a.lookup("skep_parted", _KEY)
    a.jump_if(R0, "==", 0, "next")
    a.load(R9, R0, 0, 4)
    a.label("translate")
    _set_ports(a)
    a.jump("next")

    a.label("opens")
    _find_connection(a, _KEY, "fresh", "first")
    _store_reply_key(a, _KEY)
    a.load(R1, FP, _FOUND_MARK, 4)
    a.jump_if(R1, "!=", R9, "part")
    # If both connections came through the same node, let TCP handle the collision, unless this
    # program remapped the existing connection's port.
    a.lookup("skep_parted", _BACK)
    a.jump_if(R0, "==", 0, "fresh")

    a.label("part")
    for at in (0, 4):
        a.load(R1, FP, _KEY + at, 4)
        a.store(FP, _OTHER + at, R1, 4)
    for attempt in range(_TRIES):
        a.call(Helper.GET_RANDOM)
        a.compute(R0, "&=", 0xFFFF)
        a.compute(R0, "|=", 0x80)  # network byte order: 32768 and above
        a.load(R1, FP, _KEY + _KEY_PORTS, 4)
        a.compute(R1, "&=", -0x10000)
        a.compute(R1, "|=", R0)
        a.store(FP, _OTHER + _KEY_PORTS, R1, 4)
        _find_connection(a, _OTHER, "free", str(attempt))
    a.jump("next")  # the client will retransmit

    a.label("free")
    a.load(R9, FP, _OTHER + _KEY_PORTS, 4)
    a.store(FP, _VALUE, R9, 4)
    a.update("skep_parted", _KEY, _VALUE)
    _store_reply_key(a, _OTHER)
    _swap_ports(a, _KEY + _KEY_PORTS, _VALUE)
    a.update("skep_parted", _BACK, _VALUE)
    a.jump("translate")

    # Delete stale entries from earlier connections so that they do not affect this one.
    a.label("fresh")
    _forget(a, _KEY, "fresh replies")
    a.label("fresh replies")
    _store_reply_key(a, _KEY)
    _forget(a, _BACK, "next")


def _find_connection(a: Assembler, tuple_at: int, not_found: str, label: str) -> None:
    """Store the mark of the open connection with this tuple on the stack.

    Jumps to `not_found` if there is no such connection.
    """
    a.compute(R1, "=", R6)
    a.compute(R2, "=", FP)
    a.compute(R2, "+=", tuple_at)
    a.compute(R3, "=", _TUPLE_BYTES)
    a.compute(R4, "=", _OWN_NAMESPACE)
    a.compute(R5, "=", 0)
    a.call(Helper.FIND_SOCKET)
    a.jump_if(R0, "==", 0, not_found)
    a.compute(R8, "=", R0)
    a.load(R1, R8, _SOCKET_STATE, 4)
    a.store(FP, _NUMBER, R1, 4)
    a.store(FP, _FOUND_MARK, 0, 4)
    a.compute(R1, "=", R8)
    a.call(Helper.FULL_SOCKET)
    a.jump_if(R0, "==", 0, f"release {label}")
    a.load(R1, R0, _SOCKET_MARK, 4)
    a.store(FP, _FOUND_MARK, R1, 4)
    a.label(f"release {label}")
    a.compute(R1, "=", R8)
    a.call(Helper.RELEASE_SOCKET)
    a.load(R1, FP, _NUMBER, 4)
    for state in (_LISTEN, _TIME_WAIT, _SYN_RECEIVED):
        a.jump_if(R1, "==", state, not_found)


def _store_reply_key(a: Assembler, key_at: int) -> None:
    """Store the key for the reply direction at `_BACK`."""
    for at, target in ((0, 4), (4, 0)):
        a.load(R1, FP, key_at + at, 4)
        a.store(FP, _BACK + target, R1, 4)
    _swap_ports(a, key_at + _KEY_PORTS, _BACK + _KEY_PORTS)
    a.store(FP, _BACK + _KEY_NUMBER, 0, 4)


def _swap_ports(a: Assembler, from_at: int, to_at: int) -> None:
    for at, target in ((0, 2), (2, 0)):
        a.load(R1, FP, from_at + at, 2)
        a.store(FP, to_at + target, R1, 2)


def _forget(a: Assembler, key_at: int, then: str) -> None:
    a.lookup("skep_parted", key_at)
    a.jump_if(R0, "==", 0, then)
    a.remove("skep_parted", key_at)


def _set_ports(a: Assembler) -> None:
    """Set the source and destination ports from r9."""
    a.store(R7, packets.PORTS, R9, 4)
    packets.update_checksum(a, Helper.REPLACE_CHECKSUM, packets.TCP_CHECKSUM, _KEY + _KEY_PORTS, 0)
