"""BPF fast path for established TCP connections to published ports.

The node's nftables rules select the task and translate the addresses; see `table`. Two programs
observe the result: one sees the packet enter the node, and the other sees it leave after
translation. For the next third of a second, BPF translates and redirects that connection's packets
itself, bypassing the rules, conntrack and routing. Then one packet takes the slow path again. As a
result:

- The host's firewall, routes and NAT rules still apply. Changes affect established connections
  within a third of a second.
- The kernel still tracks every connection. Packets take the slow path whenever BPF has no entry for
  them: after a restart, when the map is full, for fragments, or on a new interface.
- Packets that open or close a connection take the slow path, which keeps its conntrack state
  accurate.

Only conntrack's sequence numbers fall behind, so `nf_conntrack_tcp_be_liberal` must be enabled.

Client packets enter through `CLIENT_IN` and leave through `TASK_OUT`. Replies enter through
`TASK_IN` and leave through `CLIENT_OUT`. The kernel usually finishes processing one packet before
starting the next. It is therefore enough to record the last packet that entered on each CPU, and to
match it with the outgoing packet by interface, client and sequence numbers.

The kernel may reuse a map element while a program is reading it. The packet is then misrouted, and
the sender retransmits it.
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
    fingerprint,
)
from skep.netproxy.kernel.ingress.core import packets

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, FP = Register

# Capacity for concurrently active flows, with one entry per direction (8 MiB in total). The kernel
# evicts the least recently used flows, which then take the slow path.
FLOW_COUNT = 64 * 1024
# Sampling rate: a flow entry is created for one in this many packets of an uncached connection.
SAMPLE_RATE = 16

MAPS: Mapping[str, MapSpec] = {
    # (source, destination, ports) of an incoming packet -> translation and output interface
    "skep_passing": MapSpec(MapType.LRU_HASH, 12, 40, FLOW_COUNT),
    # the last packet that took the slow path on each CPU
    "skep_entered": MapSpec(MapType.PERCPU_ARRAY, 4, 32, 1),
    # published port, in network byte order -> `Traffic`
    "skep_passed": MapSpec(MapType.ARRAY, 4, packets.COUNTERS_BYTES, 65536, MMAPABLE),
}


class Traffic(NamedTuple):
    """Per-port counters for fast path traffic, which bypasses the nftables rules."""

    packets: int = 0
    bytes: int = 0


class AttachPoint(enum.Enum):
    """A program's attach point. The value is the program's name suffix."""

    CLIENT_IN = "ci"
    CLIENT_OUT = "co"
    TASK_IN = "ti"
    TASK_OUT = "to"


_OPENS_OR_ENDS = packets.FIN | packets.SYN | packets.RST
# Header size of a full segment with the timestamp option. Used for GSO packets.
_SEGMENT_HEADERS = 66

# Stack offsets, relative to the frame pointer.
_KEY = -16  # source, destination, ports
_NUMBER = -20
_BACK = -40  # key for the reverse direction
_VALUE = -80
# Offsets in a flow, after the forwarding entry (see `packets`): maximum packet size and expiration
# time.
_SIZE, _UNTIL = 28, 32
# Offsets in the record of the incoming packet, after its key: sequence numbers and interface.
_SEEN_SEQUENCES, _SEEN_BY = 16, 24


def build(point: AttachPoint, maps: Mapping[str, int]) -> bytes:
    """Assemble one program. `maps` holds the file descriptors of `MAPS`."""
    return _emit_program(point).assemble(maps)


def name(point: AttachPoint) -> str:
    """Return the program's name in the kernel."""
    return f"skep{program_format()}_{point.value}"


@functools.cache
def program_format() -> str:
    """Return a seven-character hash of all programs and maps, used in program names."""
    return fingerprint(MAPS, AttachPoint, build)


def read_traffic(memory: ReadableBuffer, published: int) -> Traffic:
    """Read the counters of a published port from the `skep_passed` map."""
    index = int.from_bytes(published.to_bytes(2, "big"), "little")
    return Traffic(*struct.unpack_from("<2Q", memory, index * packets.COUNTERS_BYTES))


def _emit_program(point: AttachPoint) -> Assembler:
    a = Assembler()
    packets.begin(a)
    if point in (AttachPoint.CLIENT_IN, AttachPoint.TASK_IN):
        _enter(a, point)
    else:
        _leave(a, point)
    packets.end(a)
    return a


def _enter(a: Assembler, point: AttachPoint) -> None:
    from_client = point is AttachPoint.CLIENT_IN
    a.load(R1, R6, packets.PACKET_TYPE, 4)
    a.jump_if(R1, "!=", packets.PACKET_HOST, "next")
    packets.pull_headers(a)
    packets.find_tcp(a)
    packets.store_key(a, _KEY)
    a.load(R1, R7, packets.TCP_FLAGS, 1)
    a.jump_if(R1, "&", _OPENS_OR_ENDS, "ends")
    a.lookup("skep_passing", _KEY)
    a.jump_if(R0, "==", 0, "unknown")
    a.compute(R8, "=", R0)
    a.call(Helper.GET_COARSE_TIME)
    a.load(R1, R8, _UNTIL, 8)
    a.jump_if(R1, "<=", R0, "slow path")
    _measure(a, R1)
    a.load(R2, R8, _SIZE, 4)
    a.jump_if(R1, ">", R2, "slow path")
    _count(a)
    _translate(a, packets.DESTINATION if from_client else packets.SOURCE)
    a.load(R1, R8, packets.OUTPUT_IFINDEX, 4)
    a.compute(R2, "=", 0)
    # Redirect packets for tasks straight to the peer of the node's ingress veth.
    a.call(Helper.REDIRECT_PEER if from_client else Helper.REDIRECT)
    a.exit()

    a.label("ends")
    a.lookup("skep_passing", _KEY)
    a.jump_if(R0, "==", 0, "next")  # deleting a missing key is slower than a lookup
    a.remove("skep_passing", _KEY)
    a.jump("next")

    a.label("unknown")
    # Most connections have too few packets to be worth caching.
    a.call(Helper.GET_RANDOM)
    a.jump_if(R0, "&", SAMPLE_RATE - 1, "next")
    a.label("slow path")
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
    """Set `size` to the packet length, or to the length of each segment for a GSO packet."""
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
    a.compute(R1, "+=", -packets.ETHERNET_BYTES)  # exclude the Ethernet header, as nftables does
    a.fetch_add(R0, packets.BYTES, R1)


def _translate(a: Assembler, changed: int) -> None:
    """Rewrite the MACs, one address and the ports, and update the checksums."""
    for at in (0, 4, 8):
        a.load(R1, R8, packets.MACS + at, 4)
        a.store(R7, at, R1, 4)
    a.load(R9, R8, packets.TO_ADDRESS, 4)
    a.store(R7, changed, R9, 4)
    a.load(R1, R8, packets.TO_PORTS, 4)
    a.store(R7, packets.PORTS, R1, 4)
    before = _KEY + (4 if changed == packets.DESTINATION else 0)
    packets.update_checksum(a, Helper.REPLACE_IP_CHECKSUM, packets.IP_CHECKSUM, before, 0)
    packets.update_checksum(
        a, Helper.REPLACE_CHECKSUM, packets.TCP_CHECKSUM, before, packets.IS_ADDRESS
    )
    a.load(R9, R8, packets.TO_PORTS, 4)
    packets.update_checksum(a, Helper.REPLACE_CHECKSUM, packets.TCP_CHECKSUM, _KEY + 8, 0)


def _leave(a: Assembler, point: AttachPoint) -> None:
    to_task = point is AttachPoint.TASK_OUT
    a.load(R9, R6, packets.INGRESS_IFINDEX, 4)
    a.jump_if(R9, "==", 0, "next")  # locally generated
    packets.find_tcp(a)
    a.load(R1, R7, packets.TCP_FLAGS, 1)
    a.jump_if(R1, "&", _OPENS_OR_ENDS, "next")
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
    a.jump_if(R1, "!=", R2, "next")  # a different client, or its address was translated
    a.store(R8, _SEEN_BY, 0, 4)  # a lower device may see the same packet
    for at in (0, 4, 8):
        a.load(R1, R8, at, 4)
        a.store(FP, _KEY + at, R1, 4)
    if to_task:
        _require_reverse_flow(a)
    _cache_flow(a, point)


def _require_reverse_flow(a: Assembler) -> None:
    """Emit a check that the reverse flow is also on the fast path before forwarding a packet.

    A connection with replies on the slow path may be encrypted, for example with IPsec, and its
    inbound packets must go through decryption.
    """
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


def _cache_flow(a: Assembler, point: AttachPoint) -> None:
    to_task = point is AttachPoint.TASK_OUT
    a.load(R1, R7, packets.DESTINATION if to_task else packets.SOURCE, 4)
    a.store(FP, _VALUE + packets.TO_ADDRESS, R1, 4)
    a.load(R1, R7, packets.PORTS, 4)
    a.store(FP, _VALUE + packets.TO_PORTS, R1, 4)
    for at in (0, 4, 8):
        a.load(R1, R7, at, 4)
        a.store(FP, _VALUE + packets.MACS + at, R1, 4)
    a.load(R1, R6, packets.INTERFACE, 4)
    a.store(FP, _VALUE + packets.OUTPUT_IFINDEX, R1, 4)
    # Client packets carry the published port before translation, and replies carry it after.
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
