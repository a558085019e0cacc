"""Tests for the BPF programs on a node's interfaces, run on single packets."""

from __future__ import annotations

import contextlib
import mmap
import os
import socket
import struct
import time
from collections.abc import Iterator
from unittest import mock

import pytest

from skep.netproxy.kernel.bpf.adapters import bpf, classifier
from skep.netproxy.kernel.bpf.adapters.classifier import Direction
from skep.netproxy.kernel.ingress.adapters import mode
from skep.netproxy.kernel.ingress.adapters import notrack as handover
from skep.netproxy.kernel.ingress.core import notrack, packets
from skep.netproxy.kernel.ingress.core.fastpath import MAPS, AttachPoint, build, name, read_traffic
from skep.netproxy.kernel.ingress.core.table import IngressPort
from skep.netproxy.kernel.nft.adapters import conntrack
from skep.netproxy.linux.netlink import Netlink
from tests.support.netns import lab, needs_namespaces, run_in
from tests.unit.netproxy.kernel.ingress_lab import eventually
from tests.unit.netproxy.kernel.packets import run_on, tcp

SKIP_REASON = mode.unsupported_reason()
pytestmark = pytest.mark.skipif(
    SKIP_REASON is not None, reason=f"the fast path is not supported: {SKIP_REASON}"
)

NEXT_FILTER, DROP, REDIRECT = -1, 2, 7
CLIENT, NODE, TASK = ("192.0.2.7", 50_000), ("198.51.100.1", 8000), ("10.255.0.21", 80)
MACS = bytes.fromhex("02420aff0015 02420aff0001")
FIN, SYN, RST, ACK = 1, 2, 4, 0x10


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
        assert read_traffic(memory, NODE[1]) == (2, 2 * (len(after) - 14), 0)
        assert read_traffic(memory, TASK[1]) == (0, 0, 0)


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


# ------------------------------------------------------------------- untracked connections

OTHER_TASK = ("10.255.0.22", 80)
# Initial sequence numbers of the client and the task. The client's soon wraps around.
CLIENT_ISN, TASK_ISN = 2**32 - 3, 5000
LOOPBACK, FAR_NS = 1, 2**62


def make_busy(programs: Programs, **changes: int) -> None:
    """Mark CLIENT as having just opened many connections on the interface that test runs use."""
    fields = {
        "until": FAR_NS,
        "count": notrack.BUSY_THRESHOLD,
        "link": LOOPBACK,
        "answered": 1,
    } | changes
    value = struct.pack("<QII", fields["until"], fields["count"], fields["link"]) + bytes(range(12))
    value += struct.pack("<I4sI", LOOPBACK, socket.inet_aton("10.255.0.1"), fields["answered"])
    programs.maps["skep_clients"].update([(KEY[:8] + notrack.port_key(NODE[1]), value)])
    port = IngressPort("tcp", NODE[1], TASK[1], (TASK[0], OTHER_TASK[0]))
    programs.maps["skep_ports"].update([(notrack.port_key(NODE[1]), notrack.port_value(port))])
    programs.maps["skep_permit"].update([notrack.permit_entry(fields.get("permit", FAR_NS))])


def from_client(
    programs: Programs, flags: int, client_seq: int, task_seq: int, text: bytes = b""
) -> int:
    """Send a client packet with relative sequence numbers and return the program's result."""
    numbers = ((CLIENT_ISN + client_seq) % 2**32, TASK_ISN + task_seq)
    return run_client_ingress(programs, tcp(CLIENT, NODE, flags=flags, numbers=numbers, text=text))[
        0
    ]


def from_task(programs: Programs, flags: int, task_seq: int, client_seq: int) -> int:
    packet = tcp(
        TASK,
        CLIENT,
        flags=flags,
        numbers=(TASK_ISN + task_seq, (CLIENT_ISN + client_seq) % 2**32),
        text=b"",
    )
    return run_on(programs.loaded[AttachPoint.TASK_IN], packet)[0]


def connections(programs: Programs) -> list[notrack.Connection]:
    return [notrack.read_connection(*item) for item in programs.maps["skep_untracked"].items()]


def complete_handshake(programs: Programs) -> None:
    make_busy(programs)
    assert from_client(programs, SYN, 0, 0) == REDIRECT
    assert from_task(programs, SYN | ACK, 0, 1) == REDIRECT
    assert from_client(programs, ACK, 1, 1) == REDIRECT


def test_handover_waits_for_pending_handshake(programs: Programs) -> None:
    make_busy(programs)
    from_client(programs, SYN, 0, 0)

    def finish(_: float) -> None:
        from_task(programs, SYN | ACK, 0, 1)
        from_client(programs, ACK, 1, 1)

    with (
        mock.patch.object(notrack, "STOP_NS", FAR_NS),
        mock.patch.object(time, "sleep", finish),
        mock.patch.object(conntrack, "adopt", return_value=True) as adopt,
    ):
        handover._hand_over_all(programs.maps["skep_untracked"])
    assert adopt.call_count == 1
    assert connections(programs) == []


def test_busy_client_is_balanced_round_robin(programs: Programs) -> None:
    make_busy(programs)
    for number, task in enumerate((TASK, OTHER_TASK, TASK)):
        client = (CLIENT[0], CLIENT[1] + number)
        macs = MACS[:2] + socket.inet_aton(task[0]) + MACS[6:]
        sent = tcp(client, task, flags=SYN, macs=macs)
        assert run_client_ingress(programs, tcp(client, NODE, flags=SYN)) == (REDIRECT, sent)
    response = tcp(TASK, CLIENT, flags=SYN | ACK, numbers=(1, 8))
    sent = tcp(NODE, CLIENT, flags=SYN | ACK, numbers=(1, 8), macs=bytes(range(12)))
    assert run_on(programs.loaded[AttachPoint.TASK_IN], response) == (REDIRECT, sent)
    with programs.maps["skep_passed"].memory() as memory:
        assert read_traffic(memory, NODE[1])[::2] == (4, 3)


@pytest.mark.parametrize(
    "change",
    [
        {"until": 1},
        {"count": notrack.BUSY_THRESHOLD - 1},
        {"link": 2},
        {"answered": 0},
        {"permit": 1},
    ],
    ids=str,
)
def test_rules_choose_the_task_unless_all_conditions_hold(
    programs: Programs, change: dict[str, int]
) -> None:
    make_busy(programs, **change)
    assert from_client(programs, SYN, 0, 0) == NEXT_FILTER
    assert connections(programs) == []


def test_connection_is_kept_until_both_fins_are_acknowledged(programs: Programs) -> None:
    complete_handshake(programs)
    assert from_client(programs, FIN | ACK, 1, 1, b"12345") == REDIRECT
    # The task has not received all of that data.
    assert from_task(programs, FIN | ACK, 1, 3) == REDIRECT
    assert from_client(programs, ACK, 7, 2) == REDIRECT
    (connection,) = connections(programs)
    assert (connection.client, connection.node, connection.task, connection.closed_sides) == (
        CLIENT,
        NODE,
        TASK,
        2,
    )
    assert from_task(programs, ACK, 2, 7) == REDIRECT
    assert connections(programs) == []


def test_reset_ends_connection_or_handshake(programs: Programs) -> None:
    complete_handshake(programs)
    assert from_client(programs, RST, 1, 0) == REDIRECT
    make_busy(programs)
    assert from_client(programs, SYN, 0, 0) == REDIRECT
    assert from_task(programs, RST | ACK, 0, 1) == REDIRECT
    assert connections(programs) == []


def test_out_of_window_reset_is_ignored(programs: Programs) -> None:
    complete_handshake(programs)
    assert from_client(programs, RST, 2**30, 0) == REDIRECT
    assert len(connections(programs)) == 1


def test_packets_from_another_interface_take_the_slow_path(programs: Programs) -> None:
    complete_handshake(programs)
    ((key, value),) = programs.maps["skep_untracked"].items()
    offset = notrack.TO_CLIENT + packets.OUTPUT_IFINDEX
    moved = value[:offset] + struct.pack("<I", LOOPBACK + 1) + value[offset + 4 :]
    programs.maps["skep_untracked"].update([(key, moved)])
    assert from_client(programs, RST, 1, 0) == NEXT_FILTER
    assert len(connections(programs)) == 1


def test_syn_does_not_capture_packets_of_open_connection_with_same_tuple(
    programs: Programs,
) -> None:
    make_busy(programs)
    far = 1_000_000
    assert from_client(programs, SYN, 0, 0) == REDIRECT
    assert from_client(programs, ACK, far, far) == NEXT_FILTER
    assert from_task(programs, ACK, far, far) == NEXT_FILTER
    assert from_task(programs, SYN | ACK, 0, 1) == REDIRECT
    assert from_client(programs, ACK, far, far) == NEXT_FILTER
    assert from_client(programs, RST, far, 0) == NEXT_FILTER
    (attempt,) = connections(programs)
    assert not attempt.is_due(FAR_NS)
    assert attempt.is_abandoned(attempt.opened_at_ns + notrack.HANDSHAKE_NS)


def test_retransmitted_syn_keeps_its_task_only_if_the_task_responded(programs: Programs) -> None:
    make_busy(programs)
    assert [from_client(programs, SYN, 0, 0) for _ in range(2)] == [REDIRECT, NEXT_FILTER]
    assert connections(programs) == []
    make_busy(programs)
    from_client(programs, SYN, 0, 0)
    from_task(programs, SYN | ACK, 0, 1)
    assert from_client(programs, SYN, 0, 0) == REDIRECT
    assert [connection.task for connection in connections(programs)] == [TASK]


def test_full_map_keeps_connections_and_leaves_new_ones_to_the_rules(
    programs: Programs,
) -> None:
    complete_handshake(programs)
    free_entries = MAPS["skep_untracked"].max_entries - 1
    empty = bytes(notrack.CONNECTION_BYTES)
    programs.maps["skep_untracked"].update([(n.to_bytes(8), empty) for n in range(free_entries)])
    packet = tcp((CLIENT[0], CLIENT[1] + 1), NODE, flags=SYN)
    assert run_client_ingress(programs, packet) == (NEXT_FILTER, packet)
    assert from_client(programs, ACK, 1, 1) == REDIRECT


def test_fragments_are_dropped_and_their_client_falls_back_to_the_rules(
    programs: Programs,
) -> None:
    complete_handshake(programs)
    assert run_client_ingress(programs, tcp(CLIENT, NODE, fragment=0x2000))[0] == DROP
    assert (
        run_client_ingress(programs, tcp((CLIENT[0], CLIENT[1] + 1), NODE, flags=SYN))[0]
        == NEXT_FILTER
    )
    assert from_client(programs, ACK, 1, 1) == REDIRECT
