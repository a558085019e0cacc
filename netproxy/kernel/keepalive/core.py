"""BPF programs for the interfaces of a task that has lost its traffic; see `core.keepalive`.

A request line acknowledges everything that the task has sent so far, which gives the sequence
number at which its response starts. Only a packet with that number is changed. The task's
retransmissions pass through the same program, and no packet is dropped, delayed or added.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping

from skep.netproxy.core import keepalive
from skep.netproxy.kernel.bpf.core import Assembler, Helper, MapSpec, MapType, Register
from skep.netproxy.kernel.ingress.core import packets

R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, FP = Register

_CALLERS = "skep_callers"
MAPS: Mapping[str, MapSpec] = {
    # (client, task, ports) -> the fields below. An evicted connection is moved by a later request.
    # The map takes less than 1 MiB, and is shared by all tasks on the node.
    _CALLERS: MapSpec(MapType.LRU_HASH, 12, 12, 8192),
}
# The offset of a header is kept in the map, whose contents the verifier does not track. It would
# otherwise verify the scan once for each possible offset.
_RESPONSE_SEQUENCE, _IS_EXEMPT, _HEADER_AT = 0, 4, 8
# Stack offsets, relative to the frame pointer.
_KEY, _VALUE, _TEXT, _NEW_TEXT = -16, -32, -72, -112
_DATA_OFFSET, _LOWERCASE = packets.TCP_FLAGS - 1, 0x20


class Program(enum.Enum):
    """The programs. The value is the name in the kernel."""

    REQUESTS = "skep_requests"
    EARLIER_REQUESTS = "skep_earlier"
    """Like `REQUESTS`, but exempts the connections that are opened from then on."""
    RESPONSES = "skep_responses"


def build(program: Program, maps: Mapping[str, int]) -> bytes:
    """Assemble one program. `maps` holds the file descriptors of `MAPS`."""
    a = Assembler()
    packets.begin(a)
    packets.pull_headers(a)
    packets.find_tcp(a)
    # r8 is the offset of the payload.
    a.load(R8, R7, _DATA_OFFSET, 1)
    a.compute(R8, ">>=", 4)
    a.compute(R8, "<<=", 2)
    a.compute(R8, "+=", packets.PORTS)
    if program is Program.RESPONSES:
        _match_response(a)
        _scan_headers(a)
    else:
        _record_request(a, exempt_new=program is Program.EARLIER_REQUESTS)
    packets.end(a)
    return a.assemble(maps)


def _record_request(a: Assembler, *, exempt_new: bool) -> None:
    packets.store_key(a, _KEY)
    a.load(R1, R7, packets.SEQUENCES + 4, 4)
    a.swap_bytes(R1)
    a.store(FP, _VALUE + _RESPONSE_SEQUENCE, R1, 4)
    a.store(FP, _VALUE + _HEADER_AT, 0, 4)
    a.store(FP, _VALUE + _IS_EXEMPT, int(exempt_new), 4)
    a.load(R1, R7, packets.TCP_FLAGS, 1)
    a.compute(R1, "&=", packets.SYN | packets.ACK)
    a.jump_if(R1, "==", packets.SYN, "record")
    _read(a, R8, 8)
    for start in keepalive.REQUEST_STARTS:
        _compare(a, start)
        a.jump_if(R0, "==", 0, "request")
    a.jump("next")
    a.label("request")
    a.store(FP, _VALUE + _IS_EXEMPT, 0, 4)
    a.lookup(_CALLERS, _KEY)
    a.jump_if(R0, "==", 0, "record")
    a.load(R1, R0, _IS_EXEMPT, 4)
    a.jump_if(R1, "!=", 0, "next")
    a.label("record")
    a.update(_CALLERS, _KEY, _VALUE)


def _match_response(a: Assembler) -> None:
    """Continue only if the packet starts a final response. Sets r9 to the connection's entry."""
    ports = packets.PORTS
    fields = ((0, packets.DESTINATION, 4), (4, packets.SOURCE, 4), (8, ports + 2, 2))
    for at, offset, size in (*fields, (10, ports, 2)):
        a.load(R1, R7, offset, size)
        a.store(FP, _KEY + at, R1, size)
    a.lookup(_CALLERS, _KEY)
    a.jump_if(R0, "==", 0, "next")
    a.compute(R9, "=", R0)
    a.load(R7, R7, packets.SEQUENCES, 4)
    a.swap_bytes(R7)
    a.load(R1, R9, _RESPONSE_SEQUENCE, 4)
    a.jump_if(R1, "!=", R7, "next")
    _read(a, R8, len(keepalive.CONTINUE))
    _compare(a, keepalive.CONTINUE)
    a.jump_if(R0, "!=", 0, "final")
    a.compute(R7, "+=", len(keepalive.CONTINUE))
    a.store(R9, _RESPONSE_SEQUENCE, R7, 4)
    a.jump("next")
    a.label("final")
    _compare(a, keepalive.VERSION)
    a.jump_if(R0, "!=", 0, "next")
    a.load(R1, FP, _TEXT + len(keepalive.VERSION), 1)
    a.jump_if(R1, "<", ord("2"), "next")
    a.jump_if(R1, ">", ord("5"), "next")
    for status in keepalive.CHALLENGES:
        _compare(a, keepalive.VERSION + status)
        a.jump_if(R0, "==", 0, "next")


def _scan_headers(a: Assembler) -> None:
    """Find the header to replace, and replace it. r7 counts the bytes of the payload."""
    a.store(R9, _HEADER_AT, 0, 4)
    a.compute(R7, "=", 0)
    a.label("scan")
    _read_at_cursor(a, 2)
    a.compute(R7, "+=", 1)
    a.load(R1, FP, _TEXT, 1)
    a.jump_if(R1, "!=", ord("\n"), "advance")
    a.load(R1, FP, _TEXT + 1, 1)
    a.jump_if(R1, "!=", ord("\r"), "header")
    a.jump("end of headers")
    a.label("header")
    _read_at_cursor(a, len(keepalive.CONNECTION))
    _compare(a, keepalive.CONNECTION)
    a.jump_if(R0, "!=", 0, "other header")
    a.store(R9, _HEADER_AT, R7, 4)
    a.jump("connection header")
    a.label("other header")
    _compare(a, keepalive.DATE.split()[0])
    a.jump_if(R0, "!=", 0, "advance")
    a.store(R9, _HEADER_AT, R7, 4)
    a.label("advance")
    a.jump_if(R7, "<", keepalive.HEAD_LIMIT_BYTES, "scan")
    a.jump("next")
    a.label("connection header")
    _replace(a, keepalive.KEEP_ALIVE)
    a.jump("next")
    a.label("end of headers")
    _replace(a, keepalive.DATE)


def _replace(a: Assembler, pattern: bytes) -> None:
    """Replace the recorded header if it matches the pattern."""
    size, name = len(pattern), pattern.split()[0].decode()
    a.load(R7, R9, _HEADER_AT, 4)
    # A header must not span two segments, because only the first is changed if it is retransmitted.
    a.load(R2, R6, packets.SEGMENT, 4)
    a.jump_if(R2, "==", 0, f"{name} fits")
    a.compute(R1, "=", R7)
    a.compute(R1, "%=", R2)
    a.compute(R1, "+=", size)
    a.jump_if(R1, ">", R2, "next")
    a.label(f"{name} fits")
    a.compute(R8, "+=", R7)
    _read(a, R8, size)
    _compare(a, pattern)
    a.jump_if(R0, "!=", 0, "next")
    header = keepalive.build_close_header(pattern)
    for at in range(0, size, 4):
        a.store(FP, _NEW_TEXT + at, _to_word(header[at : at + 4]), 4)
    a.compute(R1, "=", R6)
    a.compute(R2, "=", R8)
    a.point(R3, _NEW_TEXT)
    a.compute(R4, "=", size)
    a.compute(R5, "=", 0)
    a.call(Helper.STORE_BYTES)
    a.jump_if(R0, "!=", 0, "next")
    _update_checksum(a, size, f"{name} aligned")


def _update_checksum(a: Assembler, size: int, label: str) -> None:
    """Account for the replacement at offset r8. The kernel skips this if a device will do it."""
    a.point(R1, _TEXT)
    a.compute(R2, "=", size)
    a.point(R3, _NEW_TEXT)
    a.compute(R4, "=", size)
    a.compute(R5, "=", 0)
    a.call(Helper.CHECKSUM_DIFF)
    a.compute(R8, "&=", 1)
    a.jump_if(R8, "==", 0, label)
    # At an odd offset, each byte is in the other half of its 16-bit word.
    a.swap_bytes(R0)
    a.label(label)
    a.compute(R1, "=", R6)
    a.compute(R2, "=", packets.TCP_CHECKSUM)
    a.compute(R3, "=", 0)
    a.compute(R4, "=", R0)
    a.compute(R5, "=", 0)
    a.call(Helper.REPLACE_CHECKSUM)


def _read_at_cursor(a: Assembler, size: int) -> None:
    a.compute(R2, "=", R8)
    a.compute(R2, "+=", R7)
    _read(a, R2, size)


def _read(a: Assembler, offset: Register, size: int) -> None:
    """Copy bytes of the packet to `_TEXT`, which gets zeros instead if the packet is too short."""
    a.compute(R2, "=", offset)
    a.compute(R1, "=", R6)
    a.point(R3, _TEXT)
    a.compute(R4, "=", size)
    a.call(Helper.LOAD_BYTES)


def _compare(a: Assembler, pattern: bytes) -> None:
    """Set r0 to 0 if `_TEXT` starts with a pattern. There are no branches for the verifier."""
    a.compute(R0, "=", 0)
    at = 0
    while at < len(pattern):
        size = next(size for size in (4, 2, 1) if at + size <= len(pattern))
        part = pattern[at : at + size]
        ignored = bytes(
            0xFF if byte == ord("?") else _LOWERCASE if chr(byte).islower() else 0 for byte in part
        )
        a.load(R1, FP, _TEXT + at, size)
        a.compute(R1, "|=", _to_word(ignored))
        a.compute(R1, "-=", _to_word(part) | _to_word(ignored))
        a.compute(R0, "|=", R1)
        at += size


def _to_word(data: bytes) -> int:
    """Return up to four bytes as an instruction's constant, which is sign-extended."""
    return int.from_bytes(data.ljust(4, b"\0"), "little", signed=True)
