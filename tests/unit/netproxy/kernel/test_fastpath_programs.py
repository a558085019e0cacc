"""Tests for the BPF programs on a node's interfaces, run on single packets."""

from __future__ import annotations

import contextlib
import mmap
import os
import socket
import struct
import time
from collections.abc import Iterator

import pytest

from skep.netproxy.kernel.bpf.adapters import bpf, classifier
from skep.netproxy.kernel.bpf.adapters.classifier import Direction
from skep.netproxy.kernel.ingress.adapters import mode
from skep.netproxy.kernel.ingress.core.fastpath import MAPS, AttachPoint, build, name, read_traffic
from skep.netproxy.linux.netlink import Netlink
from tests.support.netns import lab, needs_namespaces, run_in
from tests.unit.netproxy.kernel.ingress_lab import eventually
from tests.unit.netproxy.kernel.packets import run_on, tcp

SKIP_REASON = mode.unsupported_reason()
pytestmark = pytest.mark.skipif(
    SKIP_REASON is not None, reason=f"the fast path is not supported: {SKIP_REASON}"
)

NEXT_FILTER, REDIRECT = -1, 7
CLIENT, NODE, TASK = ("192.0.2.7", 50_000), ("198.51.100.1", 8000), ("10.255.0.21", 80)
MACS = bytes.fromhex("02420aff0015 02420aff0001")
FIN, SYN, RST, ACK = 1, 2, 4, 0x10
LOOPBACK = 1


class Programs:
    """All fast path programs, loaded with dedicated maps."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.maps = {map_name: bpf.Map.create(map_name, spec) for map_name, spec in MAPS.items()}
        for table in self.maps.values():
            stack.callback(table.close)
        descriptors = {map_name: table.fd for map_name, table in self.maps.items()}
        self.loaded = {
            attach_point: bpf.load_program(
                name(attach_point), build(attach_point, descriptors), bpf.PACKETS
            )
            for attach_point in AttachPoint
        }
        for fd in self.loaded.values():
            stack.callback(os.close, fd)

    def add_flow(self, size: int = 1500, ttl_ns: int = 10**12) -> None:
        """Cache a flow that translates the connection from CLIENT to NODE to TASK."""
        expires_at_ns = time.monotonic_ns() + ttl_ns
        value = socket.inet_aton(TASK[0]) + struct.pack("!HH", CLIENT[1], TASK[1]) + MACS
        value += struct.pack("<I", 1) + struct.pack("!HH", NODE[1], 0)
        self.maps["skep_passing"].update([(KEY, value + struct.pack("<IQ", size, expires_at_ns))])


KEY = b"".join(socket.inet_aton(host) for host, _ in (CLIENT, NODE))
KEY += struct.pack("!HH", CLIENT[1], NODE[1])


@pytest.fixture
def programs() -> Iterator[Programs]:
    with contextlib.ExitStack() as stack:
        yield Programs(stack)


def run_client_ingress(programs: Programs, packet: bytes) -> tuple[int, bytes]:
    return run_on(programs.loaded[AttachPoint.CLIENT_IN], packet)


def test_cached_flow_is_translated_and_redirected(programs: Programs) -> None:
    programs.add_flow()
    for _ in range(2):
        result, after = run_client_ingress(programs, tcp(CLIENT, NODE))
        assert result == REDIRECT
        assert after == tcp(CLIENT, TASK, macs=MACS)
    with programs.maps["skep_passed"].memory() as memory:
        assert read_traffic(memory, NODE[1]) == (2, 2 * (len(after) - 14))
        assert read_traffic(memory, TASK[1]) == (0, 0)


def test_other_packets_take_the_slow_path_unchanged(programs: Programs) -> None:
    programs.add_flow()
    frame = tcp(CLIENT, NODE)
    cases = {
        "another client": tcp(("192.0.2.8", 50_000), NODE),
        "another port": tcp(CLIENT, ("198.51.100.1", 8001)),
        "first fragment": tcp(CLIENT, NODE, fragment=0x2000),
        "last fragment": tcp(CLIENT, NODE, fragment=3),
        "cut off": frame[:40],
        "with options": frame[:14] + b"\x46" + frame[15:],
        "UDP": frame[:23] + b"\x11" + frame[24:],
        "for another machine": b"\x02" + frame[1:],
    }
    for case, packet in cases.items():
        assert run_client_ingress(programs, packet) == (NEXT_FILTER, packet), case
    assert run_client_ingress(programs, frame)[0] == REDIRECT


def test_cached_flow_expires_and_covers_only_known_packet_sizes(programs: Programs) -> None:
    programs.add_flow(ttl_ns=-(10**9))
    packet = tcp(CLIENT, NODE, text=bytes(100))
    assert run_client_ingress(programs, packet) == (NEXT_FILTER, packet)
    programs.add_flow(size=len(packet) - 1)
    assert run_client_ingress(programs, packet) == (NEXT_FILTER, packet)
    programs.add_flow(size=len(packet))
    assert run_client_ingress(programs, packet)[0] == REDIRECT


@pytest.mark.parametrize("flags", [FIN | ACK, SYN, RST])
def test_syn_fin_and_rst_evict_the_cached_flow(programs: Programs, flags: int) -> None:
    programs.add_flow()
    packet = tcp(CLIENT, NODE, flags=flags)
    assert run_client_ingress(programs, packet) == (NEXT_FILTER, packet)
    assert programs.maps["skep_passing"].lookup(KEY) is None
    assert run_client_ingress(programs, tcp(CLIENT, NODE))[0] == NEXT_FILTER


@needs_namespaces()
def test_headers_outside_the_linear_area_are_found(programs: Programs) -> None:
    """For a frame larger than a page, a packet socket puts only the Ethernet header in that
    area.
    """

    def send() -> None:
        with Netlink() as netlink:
            classifier.attach(
                netlink, LOOPBACK, Direction.IN, programs.loaded[AttachPoint.CLIENT_IN], "test"
            )
        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as raw:
            frame = tcp(CLIENT, NODE, flags=RST, text=bytes(2 * mmap.PAGESIZE))
            raw.sendto(frame, ("lo", 0))

    programs.add_flow()
    with lab(1) as machine:
        run_in(machine.path("n1"), send)
        eventually(lambda: programs.maps["skep_passing"].lookup(KEY) is None)


def test_responses_are_translated_back(programs: Programs) -> None:
    key = b"".join(socket.inet_aton(host) for host, _ in (TASK, CLIENT))
    key += struct.pack("!HH", TASK[1], CLIENT[1])
    value = socket.inet_aton(NODE[0]) + struct.pack("!HH", NODE[1], CLIENT[1]) + MACS
    value += struct.pack("<I", 1) + struct.pack("!HH", NODE[1], 0)
    value += struct.pack("<IQ", 1500, 2**63)
    programs.maps["skep_passing"].update([(key, value)])
    result, after = run_on(programs.loaded[AttachPoint.TASK_IN], tcp(TASK, CLIENT))
    assert (result, after) == (REDIRECT, tcp(NODE, CLIENT, macs=MACS))
