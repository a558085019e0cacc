"""Helpers to run a BPF program on a synthetic packet with BPF_PROG_TEST_RUN."""

from __future__ import annotations

import ctypes
import os
import socket
import struct

from tests.unit.netproxy.kernel.support import checksum

TEST_RUN, SYSTEM_CALL = 10, {"x86_64": 321, "aarch64": 280}
BUFFER_BYTES = 4096


def run_on(program: int, packet: bytes) -> tuple[int, bytes]:
    """Run the program and return its signed result and the resulting packet."""
    packet_in, packet_out = (
        ctypes.create_string_buffer(packet),
        ctypes.create_string_buffer(BUFFER_BYTES),
    )
    request = ctypes.create_string_buffer(
        struct.pack(
            "<4I2Q2I",
            *(
                program,
                0,
                len(packet),
                BUFFER_BYTES,
                ctypes.addressof(packet_in),
                ctypes.addressof(packet_out),
            ),
            *(1, 0),
        ),
        80,
    )
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.syscall(SYSTEM_CALL[os.uname().machine], TEST_RUN, request, len(request)) < 0:
        raise OSError(ctypes.get_errno(), "BPF_PROG_TEST_RUN")
    _, result, _, length = struct.unpack_from("<IiII", request)
    return result, packet_out.raw[:length]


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
    """Build a complete Ethernet frame with valid checksums.

    `numbers` holds the sequence number and the acknowledgment number.
    """
    hosts = socket.inet_aton(source[0]) + socket.inet_aton(destination[0])
    ports = struct.pack("!HH", source[1], destination[1])
    header = struct.pack("!IIBBHHH", *numbers, 5 << 4, flags, 1000, 0, 0)
    segment = ports + header + text
    pseudo = hosts + struct.pack("!HH", socket.IPPROTO_TCP, len(segment))
    segment = segment[:16] + struct.pack("!H", checksum(pseudo + segment)) + segment[18:]
    ip = struct.pack("!BBHHHBBH", 0x45, 0, 20 + len(segment), 1, fragment, 64, 6, 0) + hosts
    ip = ip[:10] + struct.pack("!H", checksum(ip)) + ip[12:]
    return macs + b"\x08\x00" + ip + segment
