"""Runs a program of BPF on a packet that is never sent, by BPF_PROG_TEST_RUN."""

from __future__ import annotations

import ctypes
import os
import socket
import struct

from tests.unit.netproxy.kernel.support import checksum

TEST_RUN, SYSTEM_CALL = 10, {"x86_64": 321, "aarch64": 280}
ROOM = 4096


def run_on(program: int, packet: bytes) -> tuple[int, bytes]:
    """The program's result, as a signed number, and the packet after it."""
    given, after = ctypes.create_string_buffer(packet), ctypes.create_string_buffer(ROOM)
    request = ctypes.create_string_buffer(
        struct.pack(
            "<4I2Q2I",
            *(program, 0, len(packet), ROOM, ctypes.addressof(given), ctypes.addressof(after)),
            *(1, 0),
        ),
        80,
    )
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.syscall(SYSTEM_CALL[os.uname().machine], TEST_RUN, request, len(request)) < 0:
        raise OSError(ctypes.get_errno(), "BPF_PROG_TEST_RUN")
    _, result, _, length = struct.unpack_from("<IiII", request)
    return result, after.raw[:length]


def tcp(
    source: tuple[str, int],
    destination: tuple[str, int],
    *,
    flags: int = 0x10,
    numbers: tuple[int, int] = (7, 9),
    fragment: int = 0,
    text: bytes = b"some text",
    macs: bytes = bytes(12),
) -> bytes:
    """A whole frame, with correct checksums. `numbers` are its sequence number and the one that it
    acknowledges."""
    hosts = socket.inet_aton(source[0]) + socket.inet_aton(destination[0])
    ports = struct.pack("!HH", source[1], destination[1])
    head = struct.pack("!IIBBHHH", *numbers, 5 << 4, flags, 1000, 0, 0)
    segment = ports + head + text
    pseudo = hosts + struct.pack("!HH", socket.IPPROTO_TCP, len(segment))
    segment = segment[:16] + struct.pack("!H", checksum(pseudo + segment)) + segment[18:]
    ip = struct.pack("!BBHHHBBH", 0x45, 0, 20 + len(segment), 1, fragment, 64, 6, 0) + hosts
    ip = ip[:10] + struct.pack("!H", checksum(ip)) + ip[12:]
    return macs + b"\x08\x00" + ip + segment
