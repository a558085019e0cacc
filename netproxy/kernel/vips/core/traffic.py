"""BPF program that counts bytes and round-trip times per VIP.

It uses the kernel's TCP statistics. It is optional, because it runs whenever a task on the node
opens or closes a TCP connection. Non-VIP connections cost one map lookup.
"""

from __future__ import annotations

import functools
import hashlib
import struct
from collections.abc import Mapping

from skep.netproxy.core.stats import TrafficStats
from skep.netproxy.kernel.bpf.core import NO_PREALLOC, Assembler, Helper, MapSpec, MapType, Register
from skep.netproxy.kernel.vips.core import programs

R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, FP = Register

ATTACH_TYPE = 3  # BPF_CGROUP_SOCK_OPS
COUNTERS, ORIGINS = "skep_traffic", "skep_origins"
# The kernel evicts the least recently used services, so removed services need no cleanup.
_SERVICE_COUNT = 16 * 1024

MAPS: Mapping[str, MapSpec] = {
    # socket -> its service, for the lifetime of the socket
    "skep_sockets": MapSpec(MapType.SOCKET_STORAGE, 4, 8, 0, NO_PREALLOC),
    # (network, VIP) -> its counters
    COUNTERS: MapSpec(MapType.LRU_HASH, 8, 40, _SERVICE_COUNT),
}

MICRO = 1e-6
_TRAFFIC = struct.Struct("<5Q")
_ESTABLISHED, _ROUND_TRIP_US, _CLOSED, _RECEIVED, _SENT = range(0, 40, 8)

# Offsets in struct bpf_sock_ops, and its operation and state codes.
_OP, _NEW_STATE, _REMOTE_IP4, _REMOTE_PORT, _SRTT_US, _CB_FLAGS = 0, 8, 24, 64, 80, 84
_BYTES_RECEIVED, _BYTES_ACKED, _SOCKET = 168, 176, 184
_ACTIVE_ESTABLISHED, _STATE_CHANGED, _CLOSE = 4, 10, 7
_CB_FLAG_STATE = 4
_STORAGE_CREATE, _NO_EXIST = 1, 1

# Stack offsets.
_KEY, _PORT, _ADDRESS, _COOKIE, _ZEROS = -8, -12, -16, -24, -64


def read(value: bytes) -> TrafficStats:
    """Decode the traffic counters of a service.

    Bytes are counted when a connection closes. They include bytes received by the client, and bytes
    sent by the client and acknowledged. The SYN and FIN count as one byte each.
    """
    established, round_trip_us, _, received, sent = _TRAFFIC.unpack(value)
    return TrafficStats(established, round_trip_us * MICRO, sent, received)


def name() -> str:
    """Return the program's name in the kernel."""
    return f"skep{_format()}_t4"


def build(maps: Mapping[str, int]) -> bytes:
    """Assemble the program. `maps` holds the file descriptors of `MAPS` and `ORIGINS`."""
    a = Assembler()
    a.compute(R6, "=", R1)
    a.load(R1, R6, _OP, 4)
    a.jump_if(R1, "==", _ACTIVE_ESTABLISHED, "established")
    a.jump_if(R1, "!=", _STATE_CHANGED, "leave")
    _closed(a)
    a.label("established")
    _established(a)
    a.label("leave")
    a.compute(R0, "=", 1)
    a.exit()
    return a.assemble(maps)


@functools.cache
def _format() -> str:
    text = programs.program_format() + repr(sorted(MAPS.items()))
    code = build(dict.fromkeys((*MAPS, ORIGINS), 0))
    return hashlib.sha256(text.encode() + code).hexdigest()[:7]


def _storage(a: Assembler, flags: int) -> None:
    """Set r0 to the socket's service, or exit if it has none.

    With `_STORAGE_CREATE`, the entry is created from the key on the stack.
    """
    a.load(R2, R6, _SOCKET, 8)
    a.jump_if(R2, "==", 0, "leave")
    a.load_map(R1, "skep_sockets")
    a.compute(R3, "=", FP if flags else 0)
    if flags:
        a.compute(R3, "+=", _KEY)
    a.compute(R4, "=", flags)
    a.call(Helper.SOCKET_STORAGE_GET)
    a.jump_if(R0, "==", 0, "leave")


def _closed(a: Assembler) -> None:
    a.load(R1, R6, _NEW_STATE, 4)
    a.jump_if(R1, "!=", _CLOSE, "leave")
    _storage(a, 0)
    a.load(R1, R0, 0, 8)
    a.store(FP, _KEY, R1, 8)
    a.lookup(COUNTERS, _KEY)
    a.jump_if(R0, "==", 0, "leave")
    a.compute(R7, "=", R0)
    a.compute(R1, "=", 1)
    a.fetch_add(R7, _CLOSED, R1)
    a.load(R1, R6, _BYTES_RECEIVED, 8)
    a.fetch_add(R7, _RECEIVED, R1)
    a.load(R1, R6, _BYTES_ACKED, 8)
    a.fetch_add(R7, _SENT, R1)
    a.jump("leave")


def _established(a: Assembler) -> None:
    """Count a new connection. The connect4 program has just recorded the socket's VIP."""
    a.compute(R1, "=", R6)
    a.call(Helper.GET_SOCKET_COOKIE)
    a.store(FP, _COOKIE, R0, 8)
    a.load(R1, R6, _REMOTE_IP4, 4)
    a.store(FP, _ADDRESS, R1, 4)
    a.load(R1, R6, _REMOTE_PORT, 4)
    a.compute(R1, ">>=", 16)  # in this context, the port is in the upper 16 bits
    a.store(FP, _PORT, R1, 4)
    a.lookup(ORIGINS, _COOKIE)
    a.jump_if(R0, "==", 0, "leave")
    a.load(R1, R0, 0, 8)
    a.store(FP, _KEY, R1, 8)
    _storage(a, _STORAGE_CREATE)
    # Preserve the flags that other programs have set.
    a.load(R2, R6, _CB_FLAGS, 4)
    a.compute(R2, "|=", _CB_FLAG_STATE)
    a.compute(R1, "=", R6)
    a.call(Helper.SOCK_OPS_CB_FLAGS_SET)
    a.lookup(COUNTERS, _KEY)
    a.jump_if(R0, "!=", 0, "found")
    for at in range(0, _TRAFFIC.size, 8):
        a.store(FP, _ZEROS + at, 0, 8)
    a.update(COUNTERS, _KEY, _ZEROS, _NO_EXIST)
    a.lookup(COUNTERS, _KEY)
    a.jump_if(R0, "==", 0, "leave")
    a.label("found")
    a.compute(R7, "=", R0)
    a.compute(R1, "=", 1)
    a.fetch_add(R7, _ESTABLISHED, R1)
    a.load(R1, R6, _SRTT_US, 4)
    a.compute(R1, ">>=", 3)  # the kernel stores the value multiplied by 8
    a.fetch_add(R7, _ROUND_TRIP_US, R1)
