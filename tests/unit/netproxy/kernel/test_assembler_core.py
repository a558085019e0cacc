"""Tests of the assembler against reference encodings from the kernel's macros."""

from __future__ import annotations

import struct

import pytest

from skep.netproxy.kernel.bpf.core import Assembler, Helper, Register

R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, FP = Register


def assemble_hex(a: Assembler, **maps: int) -> str:
    return a.assemble(maps).hex(" ", 8)


def test_moves_and_arithmetic() -> None:
    a = Assembler()
    a.compute(R6, "=", R1)
    a.compute(R0, "=", -111)
    a.compute(R2, "+=", -8)
    a.compute(R1, "+=", R2)
    a.compute(R2, "&=", R7)
    a.compute(R1, "%=", R2)
    a.compute(R2, "|=", 4)
    a.compute(R1, ">>=", 16)
    a.compute(R1, "<<=", R2)
    assert assemble_hex(a) == (
        "bf16000000000000 b700000091ffffff 07020000f8ffffff 0f21000000000000 "
        "5f72000000000000 9f21000000000000 4702000004000000 7701000010000000 "
        "6f21000000000000"
    )


def test_loads_and_stores_of_all_widths() -> None:
    a = Assembler()
    a.load(R2, R6, 4, 4)
    a.load(R0, FP, -8, 8)
    a.store(FP, -12, R7, 4)
    a.store(FP, -16, R0, 8)
    a.store(FP, -60, 0, 4)
    a.fetch_add(R0, 8, R1)
    a.load(R1, R7, 23, 1)
    a.load(R1, R7, 20, 2)
    a.store(R7, 36, R2, 2)
    a.store(FP, -1, 7, 1)
    assert assemble_hex(a) == (
        "6162040000000000 79a0f8ff00000000 637af4ff00000000 7b0af0ff00000000 "
        "620ac4ff00000000 db10080001000000 7171170000000000 6971140000000000 "
        "6b27240000000000 720affff07000000"
    )


def test_jumps_are_relative_to_next_instruction_and_map_loads_take_two_slots() -> None:
    a = Assembler()
    a.label("top")
    a.load_map(R1, "m")
    a.jump_if(R0, "==", 0, "end")
    a.jump_if(R2, "!=", R3, "top")
    a.jump_if(R2, "!=", -0x10000, "end", bits=32)
    a.jump("top")
    a.label("end")
    a.call(Helper.GET_NETNS_COOKIE)
    a.exit()
    assert assemble_hex(a, m=9) == (
        "1811000009000000 0000000000000000 1500030000000000 5d32fcff00000000 "
        "560201000000ffff 0500faff00000000 850000007a000000 9500000000000000"
    )


def test_ordering_and_bit_test_jumps() -> None:
    a = Assembler()
    for compare in (">", ">=", "<", "<=", "&"):
        a.jump_if(R1, compare, R2, "end")
    a.jump_if(R1, "&", 7, "end")
    a.jump_if(R1, ">", 9, "end", bits=32)
    a.label("end")
    assert assemble_hex(a) == (
        "2d21060000000000 3d21050000000000 ad21040000000000 bd21030000000000 "
        "4d21020000000000 4501010007000000 2601000009000000"
    )


@pytest.mark.slow
def test_misuse_raises() -> None:
    a = Assembler()
    a.label("here")
    with pytest.raises(ValueError, match="label here is defined twice"):
        a.label("here")
    a.jump("nowhere")
    with pytest.raises(ValueError, match="undefined label nowhere"):
        a.assemble({})
    b = Assembler()
    b.load_map(R1, "m")
    with pytest.raises(ValueError, match="undefined map m"):
        b.assemble({})
    c = Assembler()
    c.label("far")
    for _ in range(2**15):
        c.exit()
    c.jump("far")
    with pytest.raises(struct.error):
        c.assemble({})
