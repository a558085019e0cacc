"""BPF programs that bypass the ingress bridge in a node's sandbox.

When a bridge port transmits a packet, the programs learn that the destination MAC is behind that
port. For the next third of a second, packets to that MAC skip the bridge and are redirected to the
VXLAN device or directly to the veth peer.
"""

from __future__ import annotations

import enum
import functools
from collections.abc import Mapping

from skep.netproxy.kernel.bpf.core import Assembler, Helper, MapSpec, MapType, Register, fingerprint
from skep.netproxy.kernel.ingress.core import packets

R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, FP = Register

MAPS: Mapping[str, MapSpec] = {
    # MAC, zero-padded -> interface, whether it is a veth, and expiration time
    "skep_places": MapSpec(MapType.LRU_HASH, 8, 16, 16 * 1024),
}


class Port(enum.Enum):
    """A program, identified by port type and direction. The value is the program's name suffix."""

    IN = "pi"
    OUT_BY_LINK = "pl"
    OUT_BY_VXLAN = "pv"


_TO, _IS_LINK, _UNTIL = 0, 4, 8
_KEY, _VALUE = -8, -24
_TO_MANY = 1
# Stored in the context's tc_index, which no other program in the sandbox uses.
_TAKEN = 1


def build(port: Port, maps: Mapping[str, int]) -> bytes:
    """Assemble one program. `maps` holds the file descriptors of `MAPS`."""
    return _emit_program(port).assemble(maps)


def name(port: Port) -> str:
    """Return the program's name in the kernel."""
    return f"skep{program_format()}_{port.value}"


@functools.cache
def program_format() -> str:
    """Return a seven-character hash of all programs and maps, used in program names."""
    return fingerprint(MAPS, Port, build)


def _emit_program(port: Port) -> Assembler:
    a = Assembler()
    packets.begin(a)
    if port is not Port.IN:
        a.load(R1, R6, packets.TC_INDEX, 4)
        a.jump_if(R1, "!=", 0, "next")  # the packet bypassed the bridge
    packets.find(a, packets.ETHERNET_BYTES)
    a.load(R1, R7, 0, 4)
    a.jump_if(R1, "&", _TO_MANY, "next")
    a.store(FP, _KEY, R1, 4)
    a.load(R1, R7, 4, 2)
    a.store(FP, _KEY + 4, R1, 4)
    if port is Port.IN:
        _redirect(a)
    else:
        a.load(R1, R6, packets.INTERFACE, 4)
        a.store(FP, _VALUE + _TO, R1, 4)
        a.store(FP, _VALUE + _IS_LINK, int(port is Port.OUT_BY_LINK), 4)
        a.call(Helper.GET_COARSE_TIME)
        a.compute(R0, "+=", packets.LEASE_NS)
        a.store(FP, _VALUE + _UNTIL, R0, 8)
        a.update("skep_places", _KEY, _VALUE)
    packets.end(a)
    return a


def _redirect(a: Assembler) -> None:
    a.lookup("skep_places", _KEY)
    a.jump_if(R0, "==", 0, "next")
    a.compute(R8, "=", R0)
    a.call(Helper.GET_COARSE_TIME)
    a.load(R1, R8, _UNTIL, 8)
    a.jump_if(R1, "<=", R0, "next")
    a.load(R3, R8, _IS_LINK, 4)
    a.load(R1, R8, _TO, 4)
    a.compute(R2, "=", 0)
    a.jump_if(R3, "!=", 0, "link")
    a.compute(R4, "=", _TAKEN)
    a.store(R6, packets.TC_INDEX, R4, 4)
    a.call(Helper.REDIRECT)
    a.exit()
    a.label("link")
    # The packet was not addressed to this port, and kernels before 6.16 do not reset its type.
    a.compute(R1, "=", R6)
    a.compute(R2, "=", packets.PACKET_HOST)
    a.call(Helper.CHANGE_PACKET_TYPE)
    a.load(R1, R8, _TO, 4)
    a.compute(R2, "=", 0)
    a.call(Helper.REDIRECT_PEER)
    a.exit()
