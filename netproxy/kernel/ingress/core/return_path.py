"""The BPF programs in the namespaces of tasks that serve published TCP ports.

They do for TCP what the rules of `return_routes` do, without connection tracking. A packet's mark
becomes the number of the node that it came in by. TCP's sockets keep that mark (tcp_fwmark_accept),
and the routes of `return_routes` lead their answers back. Only nodes may send: a published port is
the only way in.

Clients choose their ports separately for each node, so two connections by two nodes may look the
same to a task. The second one then gets another port. The task's own sockets show whether it looks
like an open one, so that only such pairs need an entry in a map.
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
    format_of,
)
from skep.netproxy.kernel.ingress.core import packets
from skep.netproxy.kernel.ingress.core.return_routes import NODE_NUMBER_LIMIT, SourceRoute

R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, FP = Register

MAPS: Mapping[str, MapSpec] = {
    # a node's address on the ingress network, which ends its MAC -> its number
    "skep_nodes": MapSpec(MapType.HASH, 4, 4, NODE_NUMBER_LIMIT, NO_PREALLOC),
    # (source, destination, ports, number of the node or 0 for answers) -> the ports to set. The
    # kernel drops the least recently used ones of more than 64,000 connections that looked like
    # others. It takes 10 MiB for all tasks of the node.
    "skep_parted": MapSpec(MapType.LRU_HASH, 16, 4, 128 * 1024),
}
# Ports that are tried for a connection that looks like another one.
_TRIES = 6


class Way(enum.Enum):
    """The direction of packets; the value ends the program's name."""

    IN = "di"
    OUT = "do"


# Offsets in struct bpf_sock, and states of sockets that are no open connection.
_SOCKET_MARK, _SOCKET_STATE = 16, 72
_TIME_WAIT, _LISTEN, _SYN_RECEIVED = 6, 10, 12
_OWN_NAMESPACE = -1
_TUPLE_BYTES = 12

# The stack, by offsets from its top. Keys are source, destination, ports and number.
_KEY, _NUMBER, _FOUND_MARK, _OTHER, _BACK, _VALUE = -16, -20, -24, -40, -56, -60
_KEY_PORTS, _KEY_NUMBER = 8, 12


def build(way: Way, maps: Mapping[str, int]) -> bytes:
    """The instructions of one program; `maps` are the file descriptors of `MAPS`."""
    return _written(way).assemble(maps)


def name(way: Way) -> str:
    """The program's name in the kernel."""
    return f"skep{program_format()}_{way.value}"


@functools.cache
def program_format() -> str:
    """Seven characters that depend on all programs and maps, as for virtual addresses."""
    return format_of(MAPS, Way, build)


def node_entries(nodes: Iterable[SourceRoute]) -> dict[bytes, bytes]:
    """The contents of `skep_nodes`."""
    return {
        bytes(map(int, node.address.split("."))): struct.pack("<I", node.number) for node in nodes
    }


def read_nodes(entries: Iterable[tuple[bytes, bytes]]) -> frozenset[SourceRoute]:
    """The nodes in `skep_nodes`."""
    return frozenset(
        SourceRoute(int.from_bytes(number, "little"), ".".join(map(str, address)))
        for address, number in entries
    )


def _written(way: Way) -> Assembler:
    a = Assembler()
    packets.begin(a)
    if way is Way.IN:
        packets.pull_headers(a)
        _mark(a)
        _pass_message(a)
        _let_in(a)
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
    """r9 = the number of the node that the packet came in by, which becomes its mark"""
    packets.find(a, packets.PORTS)
    a.load(R1, R7, packets.ADDRESS_IN_MAC, 4)
    a.store(FP, _NUMBER, R1, 4)
    a.lookup("skep_nodes", _NUMBER)
    a.jump_if(R0, "!=", 0, "from a node")
    packets.drop(a)
    a.label("from a node")
    a.load(R9, R0, 0, 4)
    a.store(R6, packets.MARK, R9, 4)


def _pass_message(a: Assembler) -> None:
    """A message about an answer of the task quotes the port that the client knows."""
    packets.find_message(a, "no message")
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
    packets.correct(a, Helper.REPLACE_CHECKSUM, packets.ICMP_CHECKSUM, _OTHER, 0)
    a.jump("next")
    a.label("no message")


def _let_in(a: Assembler) -> None:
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
    _find_alike(a, _KEY, "fresh", "first")
    _answer_key(a, _KEY)
    a.load(R1, FP, _FOUND_MARK, 4)
    a.jump_if(R1, "!=", R9, "part")
    # By the same node, TCP knows best what to do, unless the other one has this port from here.
    a.lookup("skep_parted", _BACK)
    a.jump_if(R0, "==", 0, "fresh")

    a.label("part")
    for at in (0, 4):
        a.load(R1, FP, _KEY + at, 4)
        a.store(FP, _OTHER + at, R1, 4)
    for turn in range(_TRIES):
        a.call(Helper.GET_RANDOM)
        a.compute(R0, "&=", 0xFFFF)
        a.compute(R0, "|=", 0x80)  # in the order of the network: from 32,768
        a.load(R1, FP, _KEY + _KEY_PORTS, 4)
        a.compute(R1, "&=", -0x10000)
        a.compute(R1, "|=", R0)
        a.store(FP, _OTHER + _KEY_PORTS, R1, 4)
        _find_alike(a, _OTHER, "free", str(turn))
    a.jump("next")  # the client tries again

    a.label("free")
    a.load(R9, FP, _OTHER + _KEY_PORTS, 4)
    a.store(FP, _VALUE, R9, 4)
    a.update("skep_parted", _KEY, _VALUE)
    _answer_key(a, _OTHER)
    _swap_ports(a, _KEY + _KEY_PORTS, _VALUE)
    a.update("skep_parted", _BACK, _VALUE)
    a.jump("translate")

    # What is left of earlier connections must not change this one.
    a.label("fresh")
    _forget(a, _KEY, "fresh answers")
    a.label("fresh answers")
    _answer_key(a, _KEY)
    _forget(a, _BACK, "next")


def _find_alike(a: Assembler, tuple_at: int, none: str, label: str) -> None:
    """Puts the mark of the open connection between these ends on the stack. Without one, continues
    at `none`."""
    a.compute(R1, "=", R6)
    a.compute(R2, "=", FP)
    a.compute(R2, "+=", tuple_at)
    a.compute(R3, "=", _TUPLE_BYTES)
    a.compute(R4, "=", _OWN_NAMESPACE)
    a.compute(R5, "=", 0)
    a.call(Helper.FIND_SOCKET)
    a.jump_if(R0, "==", 0, none)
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
        a.jump_if(R1, "==", state, none)


def _answer_key(a: Assembler, key_at: int) -> None:
    """Puts the key of the answers at `_BACK`."""
    for at, other in ((0, 4), (4, 0)):
        a.load(R1, FP, key_at + at, 4)
        a.store(FP, _BACK + other, R1, 4)
    _swap_ports(a, key_at + _KEY_PORTS, _BACK + _KEY_PORTS)
    a.store(FP, _BACK + _KEY_NUMBER, 0, 4)


def _swap_ports(a: Assembler, from_at: int, to_at: int) -> None:
    for at, other in ((0, 2), (2, 0)):
        a.load(R1, FP, from_at + at, 2)
        a.store(FP, to_at + other, R1, 2)


def _forget(a: Assembler, key_at: int, then: str) -> None:
    a.lookup("skep_parted", key_at)
    a.jump_if(R0, "==", 0, then)
    a.remove("skep_parted", key_at)


def _set_ports(a: Assembler) -> None:
    """Both ports become r9."""
    a.store(R7, packets.PORTS, R9, 4)
    packets.correct(a, Helper.REPLACE_CHECKSUM, packets.TCP_CHECKSUM, _KEY + _KEY_PORTS, 0)
