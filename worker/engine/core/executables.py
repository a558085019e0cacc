"""Determines from the start of a file what the kernel needs in order to execute it."""

from __future__ import annotations

import enum
import struct
from collections.abc import Iterable
from typing import NamedTuple

# Linkers put the program headers and the loader's path at the start of the file.
HEAD_BYTES = 4096
# The kernel reads no more of a script's first line.
_SHEBANG_BYTES = 256
_ELF_MAGIC = b"\x7fELF"
_PT_INTERP = 3
# The values of `e_machine` that a CPU may run without emulation. Other CPUs are not checked.
_NATIVE_MACHINES = {"x86_64": (3, 62), "aarch64": (40, 183)}


class Format(enum.Enum):
    """How the kernel treats an executable file."""

    BINARY = "binary"
    SCRIPT = "script"
    FOREIGN = "foreign"
    """A binary for another architecture."""
    UNKNOWN = "unknown"


class Executable(NamedTuple):
    """An executable file's format, and the other files that it needs."""

    format: Format
    interpreter: str = ""
    """A script's interpreter, or a binary's dynamic loader."""
    program: str = ""
    """The name that `#!/usr/bin/env` searches PATH for."""


def parse_executable(head: bytes, machine: str) -> Executable:
    """Parse the first `HEAD_BYTES` of a file, for a CPU such as "x86_64"."""
    if head.startswith(b"#!"):
        line = head[2:_SHEBANG_BYTES].partition(b"\n")[0].partition(b"\0")[0]
        text = line.decode(errors="replace").replace("\t", " ").strip(" ")
        interpreter, _, argument = text.partition(" ")
        argument = argument.strip(" ")
        is_name = interpreter.endswith("/env") and not set(argument) & set(" =")
        program = argument if is_name and not argument.startswith("-") else ""
        return Executable(Format.SCRIPT if interpreter else Format.UNKNOWN, interpreter, program)
    if not head.startswith(_ELF_MAGIC):
        return Executable(Format.UNKNOWN)
    try:
        return _parse_elf(head, machine)
    except (struct.error, IndexError, OverflowError):
        return Executable(Format.BINARY)


def _parse_elf(head: bytes, machine: str) -> Executable:
    order = "<" if head[5] == 1 else ">"
    [number] = struct.unpack_from(f"{order}H", head, 18)
    if number not in _NATIVE_MACHINES.get(machine, (number,)):
        return Executable(Format.FOREIGN)
    # e_phoff, e_phentsize and e_phnum; p_type, p_offset and p_filesz.
    header, entry = ("32xQ14xHH", "I4xQ16xQ") if head[4] == 2 else ("28xI10xHH", "II8xI")
    table, size, count = struct.unpack_from(order + header, head)
    for index in range(min(count, HEAD_BYTES)):
        kind, offset, length = struct.unpack_from(order + entry, head, table + index * size)
        if kind == _PT_INTERP and offset + length <= len(head):
            path = head[offset : offset + length].partition(b"\0")[0]
            return Executable(Format.BINARY, path.decode(errors="replace"))
    return Executable(Format.BINARY)


def has_handler(head: bytes, path: str, handlers: Iterable[str]) -> bool:
    """Return whether one of these entries of /proc/sys/fs/binfmt_misc applies to a file."""
    for handler in handlers:
        fields = dict(line.partition(" ")[::2] for line in handler.splitlines())
        if "extension" in fields and path.endswith(fields["extension"]):
            return True
        if "magic" in fields:
            magic = bytes.fromhex(fields["magic"])
            mask = bytes.fromhex(fields.get("mask", "ff" * len(magic)))
            actual = head[int(fields.get("offset", 0)) :].ljust(len(magic), b"\0")
            if not any((a ^ b) & m for a, b, m in zip(actual, magic, mask, strict=False)):
                return True
    return False
