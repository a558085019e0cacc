"""The BPF programs of the shortcut, which open TCP connections through published ports take.

The node's rules choose the task and translate the addresses; see `table`. Two programs watch what
becomes of a packet: one sees it enter the node, the other sees it leave, translated. From then on
a third of a second's packets of that connection are translated by BPF and sent on at once, past the
rules, the connection tracking and the routing. Then one goes the long way again. So:

- Whatever the machine's owner wants of a packet (firewall, routes, translations) applies, to open
  connections a third of a second later.
- The kernel still tracks each connection. Where BPF knows nothing, as after a restart, with a full
  map, for fragments or on an interface that has just appeared, packets go the long way.
- Packets that open or end a connection go the long way, which keeps its state in the kernel true.

For clients that open many connections, the same programs choose the task as well: see `notrack`.

Only the kernel's record of sequence numbers falls behind, so it has to be liberal about them
(`nf_conntrack_tcp_be_liberal`).

One program sees clients' packets enter (`CLIENT_IN`) and one the tasks' answers (`TASK_IN`); the
packets leave by `TASK_OUT` and `CLIENT_OUT`. Mostly, the kernel works on a packet to its end before
it takes the next one. So it is enough to remember the last one that has entered on a processor, and
to compare it with the one that leaves there, by interface, client and sequence numbers.

The kernel may reuse an element of a map while a program reads it. Then a packet goes astray, which
the sender repeats.
"""

from __future__ import annotations

import enum
import functools
import struct
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from skep.netproxy.kernel.bpf.core import (
    MMAPABLE,
    Assembler,
    Helper,
    MapSpec,
    MapType,
    Register,
    format_of,
)
from skep.netproxy.kernel.ingress.core import notrack, notrack_programs, packets

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, FP = Register

# Connections that are in use at the same time, each both ways. The kernel drops the least recently
# used ones, whose packets then go the long way. They take 8 MiB.
FLOW_COUNT = 64 * 1024
# A connection is noted with one of so many packets.
NOTED_OF = 16

MAPS: Mapping[str, MapSpec] = {
    # (source, destination, ports) of a packet that enters -> how to translate and where to send it
    "skep_passing": MapSpec(MapType.LRU_HASH, 12, 40, FLOW_COUNT),
    # the latest packet that has gone the long way on each processor
    "skep_entered": MapSpec(MapType.PERCPU_ARRAY, 4, 32, 1),
    # published port, in the order of the network -> its `Traffic`
    "skep_passed": MapSpec(MapType.ARRAY, 4, packets.COUNTERS_BYTES, 65536, MMAPABLE),
    **notrack.MAPS,
}


class Traffic(NamedTuple):
    """The part of a port's traffic that no rule has seen."""

    packets: int = 0
    bytes: int = 0
    connections: int = 0


class Place(enum.Enum):
    """Where a program is; the value ends its name."""

    CLIENT_IN = "ci"
    CLIENT_OUT = "co"
    TASK_IN = "ti"
    TASK_OUT = "to"


_OPENS_OR_ENDS = packets.FIN | packets.SYN | packets.RST
# Headers of a full segment, whose options are timestamps. For packets that are many segments.
_SEGMENT_HEADERS = 66

# The stack, by offsets from its top.
_KEY = -16  # source, destination, ports
_NUMBER = -20
_BACK = -40  # the key of the other direction
_VALUE = -80
# Offsets in a flow, after how to send it on (see `packets`): the greatest packet, and its end.
_SIZE, _UNTIL = 28, 32
# Offsets in the packet that has entered: its key, sequence numbers and interface.
_SEEN_SEQUENCES, _SEEN_BY = 16, 24


def build(place: Place, maps: Mapping[str, int]) -> bytes:
    """The instructions of one program; `maps` are the file descriptors of `MAPS`."""
    return _written(place).assemble(maps)


def name(place: Place) -> str:
    """The program's name in the kernel."""
    return f"skep{program_format()}_{place.value}"


@functools.cache
def program_format() -> str:
    """Seven characters that depend on all programs and maps, as for virtual addresses."""
    return format_of(MAPS, Place, build)


def read_traffic(memory: ReadableBuffer, published: int) -> Traffic:
    """That of a port, from the map `skep_passed`."""
    place = int.from_bytes(published.to_bytes(2, "big"), "little")
    return Traffic(*struct.unpack_from("<3Q", memory, place * packets.COUNTERS_BYTES))


def _written(place: Place) -> Assembler:
    a = Assembler()
    if place is Place.TASK_IN:
        # The next process finds all maps by this program, of which a node has one.
        for each in notrack.MAPS:
            a.load_map(R0, each)
    packets.begin(a)
    if place in (Place.CLIENT_IN, Place.TASK_IN):
        _enter(a, place)
    else:
        _leave(a, place)
    packets.end(a)
    return a


def _enter(a: Assembler, place: Place) -> None:
    from_client = place is Place.CLIENT_IN
    a.load(R1, R6, packets.PACKET_TYPE, 4)
    a.jump_if(R1, "!=", packets.TO_US, "next")
    packets.pull_headers(a)
    packets.find_tcp(a, "fragment" if from_client else "next")
    packets.store_key(a, _KEY)
    notrack_programs.follow(
        a, notrack_programs.CLIENT if from_client else notrack_programs.TASK, "send"
    )
    a.load(R1, R7, packets.TCP_FLAGS, 1)
    a.jump_if(R1, "&", _OPENS_OR_ENDS, "ends")
    a.lookup("skep_passing", _KEY)
    a.jump_if(R0, "==", 0, "unknown")
    a.compute(R8, "=", R0)
    a.call(Helper.GET_COARSE_TIME)
    a.load(R1, R8, _UNTIL, 8)
    a.jump_if(R1, "<=", R0, "long way")
    _measure(a, R1)
    a.load(R2, R8, _SIZE, 4)
    a.jump_if(R1, ">", R2, "long way")
    a.label("send")
    _count(a)
    _translate(a, packets.DESTINATION if from_client else packets.SOURCE)
    a.load(R1, R8, packets.SEND_BY, 4)
    a.compute(R2, "=", 0)
    # Packets for tasks go on at the other end of the node's link to them.
    a.call(Helper.REDIRECT_PEER if from_client else Helper.REDIRECT)
    a.exit()

    if from_client:
        a.label("fragment")
        notrack_programs.refuse_fragment(a)

    a.label("ends")
    a.lookup("skep_passing", _KEY)
    a.jump_if(R0, "==", 0, "ended")  # to remove nothing takes longer
    a.remove("skep_passing", _KEY)
    a.label("ended")
    if from_client:
        a.load(R1, R7, packets.TCP_FLAGS, 1)
        a.jump_if(R1, "&", packets.SYN, "long way")
    a.jump("next")

    a.label("unknown")
    # Most connections have few packets, and aren't worth to be noted.
    a.call(Helper.GET_RANDOM)
    a.jump_if(R0, "&", NOTED_OF - 1, "next")
    a.label("long way")
    a.store(FP, _NUMBER, 0, 4)
    a.lookup("skep_entered", _NUMBER)
    a.jump_if(R0, "==", 0, "next")
    for at in (0, 4, 8):
        a.load(R1, FP, _KEY + at, 4)
        a.store(R0, at, R1, 4)
    a.load(R1, R7, packets.SEQUENCES, 8)
    a.store(R0, _SEEN_SEQUENCES, R1, 8)
    a.load(R1, R6, packets.INTERFACE, 4)
    a.store(R0, _SEEN_BY, R1, 4)


def _measure(a: Assembler, size: Register) -> None:
    """size = the bytes of the packet, or of each packet that it will be cut into"""
    a.load(size, R6, packets.SEGMENT, 4)
    a.jump_if(size, "!=", 0, "segments")
    a.load(size, R6, packets.LENGTH, 4)
    a.jump("measured")
    a.label("segments")
    a.compute(size, "+=", _SEGMENT_HEADERS)
    a.label("measured")


def _count(a: Assembler) -> None:
    a.load(R1, R8, packets.PUBLISHED, 4)
    a.store(FP, _NUMBER, R1, 4)
    packets.find_counters(a, _NUMBER)
    a.compute(R1, "=", 1)
    a.fetch_add(R0, packets.PACKETS, R1)
    a.load(R1, R6, packets.LENGTH, 4)
    a.compute(R1, "+=", -packets.ETHERNET_BYTES)  # as the rules count: without Ethernet
    a.fetch_add(R0, packets.BYTES, R1)


def _translate(a: Assembler, changed: int) -> None:
    """Sets MACs, one address and the ports, and corrects the checksums."""
    for at in (0, 4, 8):
        a.load(R1, R8, packets.MACS + at, 4)
        a.store(R7, at, R1, 4)
    a.load(R9, R8, packets.TO_ADDRESS, 4)
    a.store(R7, changed, R9, 4)
    a.load(R1, R8, packets.TO_PORTS, 4)
    a.store(R7, packets.PORTS, R1, 4)
    before = _KEY + (4 if changed == packets.DESTINATION else 0)
    packets.correct(a, Helper.REPLACE_IP_CHECKSUM, packets.IP_CHECKSUM, before, 0)
    packets.correct(a, Helper.REPLACE_CHECKSUM, packets.TCP_CHECKSUM, before, packets.IS_ADDRESS)
    a.load(R9, R8, packets.TO_PORTS, 4)
    packets.correct(a, Helper.REPLACE_CHECKSUM, packets.TCP_CHECKSUM, _KEY + 8, 0)


def _leave(a: Assembler, place: Place) -> None:
    to_task = place is Place.TASK_OUT
    a.load(R9, R6, packets.CAME_BY, 4)
    a.jump_if(R9, "==", 0, "next")  # the node's own
    packets.find_tcp(a)
    a.load(R1, R7, packets.TCP_FLAGS, 1)
    a.jump_if(R1, "&", packets.FIN | packets.RST, "next")
    if not to_task:
        a.jump_if(R1, "&", packets.SYN, "opens")
    a.store(FP, _NUMBER, 0, 4)
    a.lookup("skep_entered", _NUMBER)
    a.jump_if(R0, "==", 0, "next")
    a.compute(R8, "=", R0)
    a.load(R1, R8, _SEEN_BY, 4)
    a.jump_if(R1, "!=", R9, "next")
    a.load(R1, R8, _SEEN_SEQUENCES, 8)
    a.load(R2, R7, packets.SEQUENCES, 8)
    a.jump_if(R1, "!=", R2, "next")
    a.load(R1, R8, 0 if to_task else 4, 4)
    a.load(R2, R7, packets.SOURCE if to_task else packets.DESTINATION, 4)
    a.jump_if(R1, "!=", R2, "next")  # the client is another one, or has been given another address
    a.store(R8, _SEEN_BY, 0, 4)  # an interface below this one may see the packet, too
    for at in (0, 4, 8):
        a.load(R1, R8, at, 4)
        a.store(FP, _KEY + at, R1, 4)
    if to_task:
        a.load(R1, R7, packets.TCP_FLAGS, 1)
        a.jump_if(R1, "&", packets.SYN, "opens")
        _require_way_back(a)
    _note(a, place)
    a.jump("next")
    a.label("opens")
    if to_task:
        notrack_programs.count_attempt(a, _KEY)
    else:
        notrack_programs.note_answer(a)


def _require_way_back(a: Assembler) -> None:
    """Only connections whose answers take the shortcut take it on the way in. The answers of others
    may be encrypted, as by IPsec, and the packets of their clients must be decrypted ones."""
    a.load(R1, R7, packets.DESTINATION, 4)
    a.store(FP, _BACK, R1, 4)
    a.load(R1, R7, packets.SOURCE, 4)
    a.store(FP, _BACK + 4, R1, 4)
    a.load(R1, R7, packets.PORTS, 2)
    a.store(FP, _BACK + 10, R1, 2)
    a.load(R1, R7, packets.PORTS + 2, 2)
    a.store(FP, _BACK + 8, R1, 2)
    a.lookup("skep_passing", _BACK)
    a.jump_if(R0, "==", 0, "next")


def _note(a: Assembler, place: Place) -> None:
    to_task = place is Place.TASK_OUT
    a.load(R1, R7, packets.DESTINATION if to_task else packets.SOURCE, 4)
    a.store(FP, _VALUE + packets.TO_ADDRESS, R1, 4)
    a.load(R1, R7, packets.PORTS, 4)
    a.store(FP, _VALUE + packets.TO_PORTS, R1, 4)
    for at in (0, 4, 8):
        a.load(R1, R7, at, 4)
        a.store(FP, _VALUE + packets.MACS + at, R1, 4)
    a.load(R1, R6, packets.INTERFACE, 4)
    a.store(FP, _VALUE + packets.SEND_BY, R1, 4)
    # The client's packets have the published port before they are translated, the answers after.
    if to_task:
        a.load(R1, FP, _KEY + 10, 2)
    else:
        a.load(R1, R7, packets.PORTS, 2)
    a.store(FP, _VALUE + packets.PUBLISHED, R1, 4)
    _measure(a, R1)
    a.store(FP, _VALUE + _SIZE, R1, 4)
    a.call(Helper.GET_COARSE_TIME)
    a.compute(R0, "+=", packets.LEASE_NS)
    a.store(FP, _VALUE + _UNTIL, R0, 8)
    a.update("skep_passing", _KEY, _VALUE)
