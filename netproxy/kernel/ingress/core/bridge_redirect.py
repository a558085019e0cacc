"""The BPF programs on the ports of the ingress network's bridge, in a node's sandbox.

A packet that a port sends shows where its MAC is. For a third of a second, others to that MAC go
there at once, and not through the bridge: to the VXLAN device, or right to the other end of a link.
"""

from __future__ import annotations

import enum
import functools
from collections.abc import Mapping

from skep.netproxy.kernel.bpf.core import Assembler, Helper, MapSpec, MapType, Register, format_of
from skep.netproxy.kernel.ingress.core import packets

R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, FP = Register

MAPS: Mapping[str, MapSpec] = {
    # MAC and two zeros -> interface, whether it is a link, and until when
    "skep_places": MapSpec(MapType.LRU_HASH, 8, 16, 16 * 1024),
}


class Port(enum.Enum):
    """A program by the kind of its port and the packets that it sees; the value ends its name."""

    IN = "pi"
    OUT_BY_LINK = "pl"
    OUT_BY_VXLAN = "pv"


_TO, _IS_LINK, _UNTIL = 0, 4, 8
_KEY, _VALUE = -8, -24
_TO_MANY = 1
# In the context; no other program of the sandbox uses it.
_TAKEN = 1


def build(port: Port, maps: Mapping[str, int]) -> bytes:
    """The instructions of one program; `maps` are the file descriptors of `MAPS`."""
    return _written(port).assemble(maps)


def name(port: Port) -> str:
    """The program's name in the kernel."""
    return f"skep{program_format()}_{port.value}"


@functools.cache
def program_format() -> str:
    """Seven characters that depend on all programs and maps, as for virtual addresses."""
    return format_of(MAPS, Port, build)


def _written(port: Port) -> Assembler:
    a = Assembler()
    packets.begin(a)
    if port is not Port.IN:
        a.load(R1, R6, packets.NOTE, 4)
        a.jump_if(R1, "!=", 0, "next")  # it hasn't come through the bridge
    packets.find(a, packets.ETHERNET_BYTES)
    a.load(R1, R7, 0, 4)
    a.jump_if(R1, "&", _TO_MANY, "next")
    a.store(FP, _KEY, R1, 4)
    a.load(R1, R7, 4, 2)
    a.store(FP, _KEY + 4, R1, 4)
    if port is Port.IN:
        _cross(a)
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


def _cross(a: Assembler) -> None:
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
    a.store(R6, packets.NOTE, R4, 4)
    a.call(Helper.REDIRECT)
    a.exit()
    a.label("link")
    # It was for another machine than this port. Kernels before 6.16 leave that as it is.
    a.compute(R1, "=", R6)
    a.compute(R2, "=", packets.TO_US)
    a.call(Helper.CHANGE_PACKET_TYPE)
    a.load(R1, R8, _TO, 4)
    a.compute(R2, "=", 0)
    a.call(Helper.REDIRECT_PEER)
    a.exit()
