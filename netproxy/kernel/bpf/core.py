"""A small BPF assembler and map specifications, so that the data plane needs no compiler.

Each call emits one instruction, named as in the kernel's instruction set documentation. Jump
targets and maps are referenced by name, and `assemble` resolves both. The kernel's verifier checks
the result.
"""

from __future__ import annotations

import enum
import hashlib
import struct
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TypeVar

K = TypeVar("K")


class MapType(enum.IntEnum):
    """From `enum bpf_map_type`."""

    HASH = 1
    ARRAY = 2
    PERCPU_ARRAY = 6
    LRU_HASH = 9
    SOCKET_STORAGE = 24


# Allocate elements on demand, which keeps empty maps small. Preallocated elements could also be
# overwritten while programs read them.
NO_PREALLOC = 1
MMAPABLE = 1 << 10


@dataclass(frozen=True, slots=True)
class MapSpec:
    """The parameters for creating a map."""

    type: MapType
    key_bytes: int
    value_bytes: int
    max_entries: int
    flags: int = 0


class Register(enum.IntEnum):
    """BPF registers.

    r0 holds return values, r1–r5 hold arguments and are clobbered by calls, and r6–r9 are
    callee-saved.
    """

    R0 = 0
    R1 = 1
    R2 = 2
    R3 = 3
    R4 = 4
    R5 = 5
    R6 = 6
    R7 = 7
    R8 = 8
    R9 = 9
    FP = 10


class Helper(enum.IntEnum):
    """Kernel helper functions, numbered as in `enum bpf_func_id`."""

    MAP_LOOKUP = 1
    MAP_UPDATE = 2
    MAP_DELETE = 3
    GET_RANDOM = 7
    REPLACE_IP_CHECKSUM = 10
    REPLACE_CHECKSUM = 11
    REDIRECT = 23
    CHANGE_PACKET_TYPE = 32
    PULL_DATA = 39
    GET_SOCKET_COOKIE = 46
    SOCK_OPS_CB_FLAGS_SET = 59
    RELEASE_SOCKET = 86
    FULL_SOCKET = 95
    FIND_SOCKET = 99
    SOCKET_STORAGE_GET = 107
    GET_NETNS_COOKIE = 122
    REDIRECT_PEER = 155
    GET_COARSE_TIME = 160
    SET_RETVAL = 187


Operand = Register | int
"""A register, or a constant that is sign-extended from 32 bits."""

# Instruction classes and modes.
_LD_MAP, _LDX, _ST, _STX, _ATOMIC = 0x18, 0x61, 0x62, 0x63, 0xC3
_ALU64, _JUMP, _JUMP32, _FROM_REGISTER = 0x07, 0x05, 0x06, 0x08
_SIZES = {1: 0x10, 2: 0x08, 4: 0x00, 8: 0x18}
_OPERATIONS = {"=": 0xB0, "+=": 0, "-=": 0x10, "%=": 0x90}
_OPERATIONS |= {"&=": 0x50, "|=": 0x40, "<<=": 0x60, ">>=": 0x70}
_COMPARES = {"==": 0x10, "!=": 0x50, ">": 0x20, ">=": 0x30, "<": 0xA0, "<=": 0xB0, "&": 0x40}
_CALL, _EXIT, _ALWAYS = 0x85, 0x95, 0x05
_PSEUDO_MAP_FD = 1
_ADD_AND_FETCH = 0x01


@dataclass(frozen=True, slots=True)
class _Instruction:
    opcode: int
    destination: int = 0
    source: int = 0
    offset: int = 0
    constant: int = 0
    label: str = ""  # jump target
    map_name: str = ""  # map whose file descriptor becomes the constant


class Assembler:
    """A builder for BPF programs. Undefined labels and maps raise ValueError."""

    def __init__(self) -> None:
        self._code: list[_Instruction] = []
        self._labels: dict[str, int] = {}

    def label(self, name: str) -> None:
        """Define a label at the next instruction."""
        if name in self._labels:
            raise ValueError(f"label {name} is defined twice")
        self._labels[name] = len(self._code)

    def compute(self, destination: Register, operation: str, source: Operand) -> None:
        """Emit an unsigned 64-bit ALU operation: =, +=, -=, %=, &=, |=, <<= or >>=."""
        opcode = _ALU64 | _OPERATIONS[operation]
        if isinstance(source, Register):
            self._code.append(_Instruction(opcode | _FROM_REGISTER, destination, source))
        else:
            self._code.append(_Instruction(opcode, destination, constant=source))

    def load(self, destination: Register, base: Register, offset: int, size: int) -> None:
        """Load `size` (1, 2, 4 or 8) bytes from base + offset into `destination`, zero-extended."""
        self._code.append(_Instruction(_LDX | _SIZES[size], destination, base, offset))

    def store(self, base: Register, offset: int, source: Operand, size: int) -> None:
        """Store `size` (1, 2, 4 or 8) bytes of `source` at base + offset."""
        if isinstance(source, Register):
            self._code.append(_Instruction(_STX | _SIZES[size], base, source, offset))
        else:
            self._code.append(_Instruction(_ST | _SIZES[size], base, 0, offset, source))

    def fetch_add(self, base: Register, offset: int, source: Register) -> None:
        """Atomically add `source` to the 8 bytes at base + offset; `source` gets the old value."""
        self._code.append(_Instruction(_ATOMIC | _SIZES[8], base, source, offset, _ADD_AND_FETCH))

    def load_map(self, destination: Register, name: str) -> None:
        """Load a reference to the named map into `destination`."""
        self._code.append(_Instruction(_LD_MAP, destination, _PSEUDO_MAP_FD, map_name=name))
        self._code.append(_Instruction(0))  # second half of the wide instruction, unused for maps

    def jump(self, label: str) -> None:
        """Jump to a label unconditionally."""
        self._code.append(_Instruction(_ALWAYS, label=label))

    def jump_if(
        self, left: Register, compare: str, right: Operand, label: str, *, bits: int = 64
    ) -> None:
        """Jump to a label if `left compare right` is true.

        `compare` is an unsigned comparison (==, !=, <, <=, > or >=), or "&" to test for common
        bits. With `bits=32`, only the low halves are compared, which avoids sign extension of a
        constant.
        """
        opcode = _COMPARES[compare] | (_JUMP if bits == 64 else _JUMP32)
        if isinstance(right, Register):
            step = _Instruction(opcode | _FROM_REGISTER, left, right, label=label)
        else:
            step = _Instruction(opcode, left, constant=right, label=label)
        self._code.append(step)

    def call(self, helper: Helper) -> None:
        """Call a helper with arguments in r1–r5. The result is in r0."""
        self._code.append(_Instruction(_CALL, constant=helper))

    def exit(self) -> None:
        """Exit the program, returning r0."""
        self._code.append(_Instruction(_EXIT))

    def lookup(self, map_name: str, key_at: int) -> None:
        """Look up the key at stack offset `key_at`. Sets r0 to the value's address, or 0."""
        self.load_map(Register.R1, map_name)
        self._point(Register.R2, key_at)
        self.call(Helper.MAP_LOOKUP)

    def update(self, map_name: str, key_at: int, value_at: int, flags: int = 0) -> None:
        """Set a map entry from a key and value on the stack. Sets r0 to 0 or an error code."""
        self.load_map(Register.R1, map_name)
        self._point(Register.R2, key_at)
        self._point(Register.R3, value_at)
        self.compute(Register.R4, "=", flags)
        self.call(Helper.MAP_UPDATE)

    def remove(self, map_name: str, key_at: int) -> None:
        """Delete the map entry for the key at stack offset `key_at`."""
        self.load_map(Register.R1, map_name)
        self._point(Register.R2, key_at)
        self.call(Helper.MAP_DELETE)

    def assemble(self, maps: Mapping[str, int]) -> bytes:
        """Return the bytecode, with labels resolved and the maps' file descriptors filled in."""
        return b"".join(self._encode(at, step, maps) for at, step in enumerate(self._code))

    def _encode(self, at: int, step: _Instruction, maps: Mapping[str, int]) -> bytes:
        offset, constant = step.offset, step.constant
        if step.label:
            if step.label not in self._labels:
                raise ValueError(f"undefined label {step.label}")
            offset = self._labels[step.label] - at - 1  # relative to the next instruction
        if step.map_name:
            if step.map_name not in maps:
                raise ValueError(f"undefined map {step.map_name}")
            constant = maps[step.map_name]
        registers = step.destination | step.source << 4
        return struct.pack("<BBhi", step.opcode, registers, offset, constant)

    def _point(self, register: Register, stack_at: int) -> None:
        self.compute(register, "=", Register.FP)
        self.compute(register, "+=", stack_at)


def fingerprint(
    maps: Mapping[str, MapSpec], kinds: Iterable[K], build: Callable[[K, Mapping[str, int]], bytes]
) -> str:
    """Return a seven-character hash of the map specifications and the programs of all kinds."""
    digest = hashlib.sha256(repr(sorted(maps.items())).encode())
    for kind in kinds:
        digest.update(build(kind, dict.fromkeys(maps, 0)))
    return digest.hexdigest()[:7]
