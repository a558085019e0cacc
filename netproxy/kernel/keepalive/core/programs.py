"""BPF programs that apply `netproxy.core.keepalive` on the interfaces of a task.

A connection gets an entry with its SYN. For each direction, the entry holds the sequence number of
the next head or chunk size, so bodies and retransmissions are never inspected. The entry is removed
if that position is missed, or if `grammar` rejects what is there. No packet is dropped, delayed or
added. r6 holds the context and r9 the table.
"""

from __future__ import annotations

import enum
import functools
import hashlib
from collections.abc import Mapping

from skep.netproxy.core import keepalive
from skep.netproxy.kernel.bpf.core import (
    Assembler,
    Helper,
    MapSpec,
    MapType,
    Register,
    fingerprint,
)
from skep.netproxy.kernel.ingress.core import packets
from skep.netproxy.kernel.keepalive.core import grammar
from skep.netproxy.kernel.keepalive.core.grammar import Mark, State

R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, FP = Register

_CALLERS, GRAMMAR = "skep_callers", "skep_http"
MAPS: Mapping[str, MapSpec] = {
    # (client, task, ports) -> a position in the requests, and one in the responses. The tasks of a
    # node share the map, which takes 1.5 MiB. An evicted connection is given up.
    _CALLERS: MapSpec(MapType.LRU_HASH, 12, 16, 16384),
    GRAMMAR: MapSpec(MapType.ARRAY, 4, grammar.TABLE_BYTES, 1),
}
# A position is read and written as one word, so concurrent packets can only leave an outdated one.
_REQUESTS_AT, _RESPONSES_AT = 0, 8
# Stack offsets. A position has a sequence number, the state there, and the number of earlier heads.
_POSITION, _STATE, _HEADS = -8, -4, -2
_KEY, _ENTRY, _WINDOWS, _TEXT, _NEW_TEXT = -24, -32, -40, -72, -88
# The verifier does not track these values, because they are not aligned to 8 bytes. It would
# otherwise verify the loop once for each value. The base is the sequence number of offset 0.
_BASE, _CURSOR, _START, _SIZE, _MARKS, _SINCE_KEPT, _CLOSE_AT, _VERSION_AT = range(-92, -156, -8)
_DATA_OFFSET = packets.TCP_FLAGS - 1
# Limits the heads and chunk sizes in one packet, because the verifier follows every iteration.
_WINDOW_BYTES, _WINDOW_LIMIT = 32, 128


class Program(enum.Enum):
    """The programs. A task has `REQUESTS` and one of the others."""

    REQUESTS = "req"
    RESPONSES = "res"
    CLOSING = "end"
    """Like `RESPONSES`, but also ends keep-alive."""
    CLOSING_EARLIER = "old"
    """Like `CLOSING`, but gives up the connections that are opened from then on."""


def name_of(program: Program) -> str:
    """Return a program's name in the kernel, which changes with the programs and the grammar."""
    return f"skepk{program.value}{_program_format()}"


@functools.cache
def _program_format() -> str:
    code = fingerprint(MAPS, Program, build).encode()
    return hashlib.sha256(code + grammar.build_table()).hexdigest()[:7]


def build(program: Program, maps: Mapping[str, int]) -> bytes:
    """Assemble one program. `maps` holds the file descriptors of `MAPS`."""
    a, is_response = Assembler(), program is not Program.REQUESTS
    is_closing = program in (Program.CLOSING, Program.CLOSING_EARLIER)
    packets.begin(a)
    packets.pull_headers(a)
    packets.find_tcp(a)
    _find_entry(a, program)
    _find_cursor(a, is_response=is_response)
    _scan(a, is_closing=is_closing)
    _pass_chunk_size(a, State.RESPONSE if is_response else State.REQUEST)
    _pass_head(a, is_response=is_response, is_closing=is_closing)
    a.label("give up")
    a.remove(_CALLERS, _KEY)
    a.jump("next")
    a.label("save")
    a.load(R1, FP, _BASE, 4)
    _add_to(a, _CURSOR, R1)
    a.store(FP, _POSITION, R0, 4)
    a.load(R1, FP, _POSITION, 8)
    a.load(R2, FP, _ENTRY, 8)
    a.store(R2, _RESPONSES_AT if is_response else _REQUESTS_AT, R1, 8)
    if is_closing:
        _replace(a, _CLOSE_AT, keepalive.CLOSE)
        _replace(a, _VERSION_AT, keepalive.OLD_VERSION)
    packets.end(a)
    return a.assemble(maps)


def _find_entry(a: Assembler, program: Program) -> None:
    """Handle the start and end of a connection. Otherwise, r0 is its entry and r8 the sequence."""
    a.load(R8, R7, packets.SEQUENCES, 4)
    a.swap_bytes(R8)
    a.load(R9, R7, packets.TCP_FLAGS, 1)
    if program is Program.REQUESTS:
        packets.store_key(a, _KEY)
        a.compute(R1, "=", R9)
        a.compute(R1, "&=", packets.SYN | packets.ACK)
        a.jump_if(R1, "!=", packets.SYN, "look up")
        _start_position(a, State.REQUEST)
        a.store(FP, _NEW_TEXT + _REQUESTS_AT, R1, 8)
        a.store(FP, _NEW_TEXT + _RESPONSES_AT, State.INVALID, 8)
        a.update(_CALLERS, _KEY, _NEW_TEXT)
        a.jump("next")
        a.label("look up")
    else:
        ports = packets.PORTS
        fields = ((0, packets.DESTINATION, 4), (4, packets.SOURCE, 4), (8, ports + 2, 2))
        for at, offset, size in (*fields, (10, ports, 2)):
            a.load(R1, R7, offset, size)
            a.store(FP, _KEY + at, R1, size)
    a.lookup(_CALLERS, _KEY)
    a.jump_if(R0, "==", 0, "next")
    a.jump_if(R9, "&", packets.FIN | packets.RST, "give up")
    if program in (Program.REQUESTS, Program.CLOSING_EARLIER):
        a.jump_if(R9, "&", packets.SYN, "give up")
        return
    a.compute(R9, "&=", packets.SYN)
    a.jump_if(R9, "==", 0, "established")
    _start_position(a, State.RESPONSE)
    a.store(R0, _RESPONSES_AT, R1, 8)
    a.jump("next")
    a.label("established")


def _start_position(a: Assembler, state: State) -> None:
    """Set r1 to the position after the SYN whose sequence number is in r8."""
    a.compute(R8, "+=", 1)
    a.store(FP, _POSITION, R8, 4)
    a.store(FP, _STATE, state, 4)
    a.load(R1, FP, _POSITION, 8)


def _find_cursor(a: Assembler, *, is_response: bool) -> None:
    """Continue only if the packet contains the position. The cursor is its offset in the packet."""
    a.load(R3, R7, _DATA_OFFSET, 1)
    a.compute(R3, ">>=", 4)
    a.compute(R3, "<<=", 2)
    a.compute(R3, "+=", packets.PORTS)
    a.load(R4, R6, packets.LENGTH, 4)
    a.jump_if(R3, ">=", R4, "next")
    a.store(FP, _ENTRY, R0, 8)
    a.load(R1, R0, _RESPONSES_AT if is_response else _REQUESTS_AT, 8)
    a.store(FP, _POSITION, R1, 8)
    a.compute(R1, "-=", R8)
    a.jump_if(R1, "<", 0x7FFFFFFF, "not missed", bits=32)
    a.jump("give up")
    a.label("not missed")
    a.compute(R1, "+=", R3)
    a.jump_if(R1, ">=", R4, "next", bits=32)
    a.store(FP, _CURSOR, R1, 4)
    a.compute(R8, "-=", R3)
    a.store(FP, _BASE, R8, 4)
    for at in (_WINDOWS, _CLOSE_AT, _VERSION_AT):
        a.store(FP, at, 0, 8 if at == _WINDOWS else 4)
    a.lookup(GRAMMAR, _CLOSE_AT)
    a.jump_if(R0, "==", 0, "give up")
    a.compute(R9, "=", R0)


def _scan(a: Assembler, *, is_closing: bool) -> None:
    """Run the grammar to a final state, which is left in r7. r8 gets the marks and r4 the size."""
    a.label("scan")
    a.load(R1, FP, _CURSOR, 4)
    a.load(R2, R6, packets.LENGTH, 4)
    a.jump_if(R1, ">=", R2, "save")
    a.store(FP, _START, R1, 4)
    for at in (_SIZE, _MARKS, _SINCE_KEPT):
        a.store(FP, at, 0, 4)
    a.label("window")
    a.load(R1, FP, _WINDOWS, 8)
    a.jump_if(R1, ">=", _WINDOW_LIMIT, "give up")
    a.compute(R1, "+=", 1)
    a.store(FP, _WINDOWS, R1, 8)
    _read_window(a)
    variables = ((R3, _SINCE_KEPT), (R4, _SIZE), (R5, _CURSOR), (R8, _MARKS))
    for register, at in variables:
        a.load(register, FP, at, 4)
    a.load(R7, FP, _STATE, 1)
    for at in range(_TEXT, _TEXT + _WINDOW_BYTES):
        _step(a, at, is_closing=is_closing)
    for register, at in variables:
        a.store(FP, at, register, 4)
    a.store(FP, _STATE, R7, 1)
    a.jump_if(R7, ">=", State.REQUEST, "window")


def _read_window(a: Assembler) -> None:
    """Copy the bytes at the cursor to `_TEXT`. Zeros, which are never valid, follow the packet."""
    for at in range(_TEXT, _TEXT + _WINDOW_BYTES, 8):
        a.store(FP, at, 0, 8)
    a.load(R2, FP, _CURSOR, 4)
    # r4 = min(length - cursor, window), without a branch for the verifier.
    a.load(R4, R6, packets.LENGTH, 4)
    a.compute(R4, "-=", R2)
    a.compute(R4, "-=", _WINDOW_BYTES)
    a.compute(R1, "=", R4)
    a.compute(R1, ">>=", 63)
    a.compute(R4, "*=", R1)
    a.compute(R4, "-=", 1)
    a.compute(R4, "&=", _WINDOW_BYTES - 1)
    a.compute(R4, "+=", 1)
    a.compute(R1, "=", R6)
    a.point(R3, _TEXT)
    a.call(Helper.LOAD_BYTES)


def _step(a: Assembler, at: int, *, is_closing: bool) -> None:
    a.load(R1, FP, at, 1)
    a.compute(R1, "<<=", 2)
    a.compute(R1, "+=", R9)
    a.compute(R7, "<<=", 10)
    a.compute(R1, "+=", R7)
    a.load(R7, R1, grammar.NEXT_STATE, 1)
    a.load(R0, R1, grammar.MULTIPLIER, 1)
    a.compute(R4, "*=", R0)
    a.load(R0, R1, grammar.DIGIT, 1)
    a.compute(R4, "+=", R0)
    a.load(R0, R1, grammar.MARKS, 1)
    a.compute(R8, "|=", R0)
    a.compute(R0, "&=", Mark.CONSUMED)
    a.compute(R5, "+=", R0)
    if is_closing:
        a.compute(R1, "=", R8)
        a.compute(R1, ">>=", Mark.KEPT.bit_length() - 1)
        a.compute(R1, "&=", R0)
        a.compute(R3, "+=", R1)


def _pass_chunk_size(a: Assembler, head: State) -> None:
    """Handle every final state except `AFTER_HEAD`, for which the code continues."""
    a.jump_if(R7, "==", State.INVALID, "give up")
    a.store(FP, _STATE, head, 1)
    a.jump_if(R7, "==", State.BEFORE_HEAD, "scan")
    a.jump_if(R7, "==", State.AFTER_HEAD, "head")
    a.store(FP, _STATE, State.END_OF_CHUNKS, 1)
    a.jump_if(R4, "==", 0, "scan")
    a.compute(R4, "+=", len(b"\r\n"))
    a.label("chunks")
    a.store(FP, _STATE, State.CHUNK_SIZE, 1)
    a.label("skip")
    _add_to(a, _CURSOR, R4)
    a.jump("scan")
    a.label("head")


def _pass_head(a: Assembler, *, is_response: bool, is_closing: bool) -> None:
    a.load(R1, FP, _HEADS, 2)
    if is_response:
        a.load(R2, FP, _ENTRY, 8)
        a.load(R2, R2, _REQUESTS_AT + _HEADS - _POSITION, 2)
        a.jump_if(R1, "==", R2, "give up")
    else:
        a.compute(R2, "=", R8)
        a.compute(R2, "&=", Mark.CONNECTION | Mark.KEPT)
        a.jump_if(R2, "==", Mark.CONNECTION, "give up")
    a.compute(R1, "+=", 1)
    a.compute(R1, "&=", 0xFFFF)
    a.store(FP, _HEADS, R1, 2)
    if is_closing:
        a.jump_if(R1, "!=", R2, "body")
        a.jump_if(R8, "&", Mark.CHALLENGE, "body")
        a.jump_if(R8, "&", Mark.KEPT, "kept")
        a.jump_if(R8, "&", Mark.CONNECTION | Mark.CHUNKED, "body")
        a.load(R1, FP, _START, 4)
        a.compute(R1, "+=", keepalive.VERSION_AT)
        a.store(FP, _VERSION_AT, R1, 4)
        a.jump("body")
        a.label("kept")
        a.compute(R5, "-=", R3)
        a.compute(R5, "-=", len(keepalive.KEEP_ALIVE) - 1)
        a.store(FP, _CLOSE_AT, R5, 4)
        a.label("body")
    a.jump_if(R8, "&", Mark.BODYLESS, "scan")
    a.jump_if(R8, "&", Mark.CHUNKED, "chunks")
    if is_response:
        a.jump_if(R8, "&", Mark.LENGTH, "skip")
    else:
        a.jump("skip")


def _add_to(a: Assembler, at: int, amount: Register) -> None:
    """Add to a variable on the stack, and leave the sum in r0."""
    a.load(R0, FP, at, 4)
    a.compute(R0, "+=", amount)
    a.store(FP, at, R0, 4)


def _replace(a: Assembler, offset_at: int, text: bytes) -> None:
    """Write `text` at the offset in a variable, unless that is 0. The kernel copies shared data."""
    done = f"replaced {text!r}"
    a.load(R8, FP, offset_at, 4)
    a.jump_if(R8, "==", 0, done)
    for at in range(0, len(text), 4):
        a.store(FP, _NEW_TEXT + at, int.from_bytes(text[at : at + 4], "little"), 4)
    for helper, buffer in ((Helper.LOAD_BYTES, _TEXT), (Helper.STORE_BYTES, _NEW_TEXT)):
        a.compute(R1, "=", R6)
        a.compute(R2, "=", R8)
        a.point(R3, buffer)
        a.compute(R4, "=", len(text))
        a.compute(R5, "=", 0)
        a.call(helper)
        a.jump_if(R0, "!=", 0, done)
    _update_checksum(a, len(text), f"aligned {text!r}")
    a.label(done)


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
