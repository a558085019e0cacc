"""The programs at a node's entrances, on single packets."""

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
from skep.netproxy.kernel.bpf.adapters.classifier import Way
from skep.netproxy.kernel.ingress.adapters import mode
from skep.netproxy.kernel.ingress.adapters import notrack as handover
from skep.netproxy.kernel.ingress.core import notrack, packets
from skep.netproxy.kernel.ingress.core.fastpath import MAPS, Place, build, name, read_traffic
from skep.netproxy.kernel.ingress.core.table import IngressPort
from skep.netproxy.kernel.nft.adapters import conntrack
from skep.netproxy.linux.netlink import Netlink
from tests.support.netns import lab, needs_namespaces, run_in
from tests.unit.netproxy.kernel.ingress_lab import eventually
from tests.unit.netproxy.kernel.packets import run_on, tcp

WHY_NOT = mode.supported()
pytestmark = pytest.mark.skipif(WHY_NOT is not None, reason=f"no shortcut: {WHY_NOT}")

NEXT_FILTER, DROP, REDIRECT = -1, 2, 7
CLIENT, NODE, TASK = ("192.0.2.7", 50_000), ("198.51.100.1", 8000), ("10.255.0.21", 80)
MACS = bytes.fromhex("02420aff0015 02420aff0001")
FIN, SYN, RST, ACK = 1, 2, 4, 0x10


class Programs:
    """All of them, with maps of their own."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.maps = {title: bpf.Map.create(title, spec) for title, spec in MAPS.items()}
        for each in self.maps.values():
            stack.callback(each.close)
        descriptors = {title: each.fd for title, each in self.maps.items()}
        self.loaded = {
            place: bpf.load_program(name(place), build(place, descriptors), bpf.PACKETS)
            for place in Place
        }
        for each_fd in self.loaded.values():
            stack.callback(os.close, each_fd)

    def note(self, size: int = 1500, lasts_ns: int = 10**12) -> None:
        """The connection from CLIENT to NODE leads to TASK."""
        until = time.monotonic_ns() + lasts_ns
        value = socket.inet_aton(TASK[0]) + struct.pack("!HH", CLIENT[1], TASK[1]) + MACS
        value += struct.pack("<I", 1) + struct.pack("!HH", NODE[1], 0)
        self.maps["skep_passing"].update([(KEY, value + struct.pack("<IQ", size, until))])


KEY = b"".join(socket.inet_aton(host) for host, _ in (CLIENT, NODE))
KEY += struct.pack("!HH", CLIENT[1], NODE[1])


@pytest.fixture
def programs() -> Iterator[Programs]:
    with contextlib.ExitStack() as stack:
        yield Programs(stack)


def enter(programs: Programs, packet: bytes) -> tuple[int, bytes]:
    return run_on(programs.loaded[Place.CLIENT_IN], packet)


def test_a_noted_connection_is_translated_and_sent_on(programs: Programs) -> None:
    programs.note()
    for _ in range(2):
        result, after = enter(programs, tcp(CLIENT, NODE))
        assert result == REDIRECT
        assert after == tcp(CLIENT, TASK, macs=MACS)
    with programs.maps["skep_passed"].memory() as memory:
        assert read_traffic(memory, NODE[1]) == (2, 2 * (len(after) - 14), 0)
        assert read_traffic(memory, TASK[1]) == (0, 0, 0)


def test_others_go_the_long_way_unchanged(programs: Programs) -> None:
    programs.note()
    whole = tcp(CLIENT, NODE)
    others = {
        "another client": tcp(("192.0.2.8", 50_000), NODE),
        "another port": tcp(CLIENT, ("198.51.100.1", 8001)),
        "first fragment": tcp(CLIENT, NODE, fragment=0x2000),
        "last fragment": tcp(CLIENT, NODE, fragment=3),
        "cut off": whole[:40],
        "with options": whole[:14] + b"\x46" + whole[15:],
        "UDP": whole[:23] + b"\x11" + whole[24:],
        "for another machine": b"\x02" + whole[1:],
    }
    for what, packet in others.items():
        assert enter(programs, packet) == (NEXT_FILTER, packet), what
    assert enter(programs, whole)[0] == REDIRECT


def test_it_ends_with_its_time_and_is_for_packets_that_have_passed(programs: Programs) -> None:
    programs.note(lasts_ns=-(10**9))
    packet = tcp(CLIENT, NODE, text=bytes(100))
    assert enter(programs, packet) == (NEXT_FILTER, packet)
    programs.note(size=len(packet) - 1)
    assert enter(programs, packet) == (NEXT_FILTER, packet)
    programs.note(size=len(packet))
    assert enter(programs, packet)[0] == REDIRECT


@pytest.mark.parametrize("flags", [FIN | ACK, SYN, RST])
def test_what_opens_or_ends_a_connection_ends_its_shortcut(programs: Programs, flags: int) -> None:
    programs.note()
    packet = tcp(CLIENT, NODE, flags=flags)
    assert enter(programs, packet) == (NEXT_FILTER, packet)
    assert programs.maps["skep_passing"].lookup(KEY) is None
    assert enter(programs, tcp(CLIENT, NODE))[0] == NEXT_FILTER


@needs_namespaces()
def test_headers_are_found_outside_of_a_packets_first_part(programs: Programs) -> None:
    """Of a frame that is larger than a page, a packet socket puts only Ethernet's header there."""

    def send() -> None:
        with Netlink() as netlink:
            classifier.attach(netlink, LOOPBACK, Way.IN, programs.loaded[Place.CLIENT_IN], "test")
        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as raw:
            frame = tcp(CLIENT, NODE, flags=RST, text=bytes(2 * mmap.PAGESIZE))
            raw.sendto(frame, ("lo", 0))

    programs.note()
    with lab(1) as made:
        run_in(made.path("n1"), send)
        eventually(lambda: programs.maps["skep_passing"].lookup(KEY) is None)


def test_answers_are_translated_back(programs: Programs) -> None:
    key = b"".join(socket.inet_aton(host) for host, _ in (TASK, CLIENT))
    key += struct.pack("!HH", TASK[1], CLIENT[1])
    value = socket.inet_aton(NODE[0]) + struct.pack("!HH", NODE[1], CLIENT[1]) + MACS
    value += struct.pack("<I", 1) + struct.pack("!HH", NODE[1], 0)
    value += struct.pack("<IQ", 1500, 2**63)
    programs.maps["skep_passing"].update([(key, value)])
    result, after = run_on(programs.loaded[Place.TASK_IN], tcp(TASK, CLIENT))
    assert (result, after) == (REDIRECT, tcp(NODE, CLIENT, macs=MACS))


# ------------------------------------------------------------------- untracked connections

OTHER_TASK = ("10.255.0.22", 80)
# The first sequence numbers of the client and of the task; the client's soon wrap around.
OWN, THEIRS = 2**32 - 3, 5000
LOOPBACK, FAR_NS = 1, 2**62


def make_busy(programs: Programs, **changes: int) -> None:
    """CLIENT has just opened many connections, by the interface on which test runs are."""
    of = {"until": FAR_NS, "count": notrack.BUSY_FROM, "link": LOOPBACK, "answered": 1} | changes
    value = struct.pack("<QII", of["until"], of["count"], of["link"]) + bytes(range(12))
    value += struct.pack("<I4sI", LOOPBACK, socket.inet_aton("10.255.0.1"), of["answered"])
    programs.maps["skep_clients"].update([(KEY[:8] + notrack.port_key(NODE[1]), value)])
    port = IngressPort("tcp", NODE[1], TASK[1], (TASK[0], OTHER_TASK[0]))
    programs.maps["skep_ports"].update([(notrack.port_key(NODE[1]), notrack.port_value(port))])
    programs.maps["skep_permit"].update([notrack.permit_entry(of.get("permit", FAR_NS))])


def from_client(programs: Programs, flags: int, own: int, theirs: int, text: bytes = b"") -> int:
    """The program's result; the numbers count from the first ones."""
    numbers = ((OWN + own) % 2**32, THEIRS + theirs)
    return enter(programs, tcp(CLIENT, NODE, flags=flags, numbers=numbers, text=text))[0]


def from_task(programs: Programs, flags: int, theirs: int, own: int) -> int:
    packet = tcp(
        TASK, CLIENT, flags=flags, numbers=(THEIRS + theirs, (OWN + own) % 2**32), text=b""
    )
    return run_on(programs.loaded[Place.TASK_IN], packet)[0]


def connections(programs: Programs) -> list[notrack.Connection]:
    return [notrack.read_connection(*each) for each in programs.maps["skep_untracked"].items()]


def shake_hands(programs: Programs) -> None:
    make_busy(programs)
    assert from_client(programs, SYN, 0, 0) == REDIRECT
    assert from_task(programs, SYN | ACK, 0, 1) == REDIRECT
    assert from_client(programs, ACK, 1, 1) == REDIRECT


def test_a_handshake_is_waited_for_before_the_programs_go(programs: Programs) -> None:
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


def test_a_busy_client_gets_the_tasks_in_turn(programs: Programs) -> None:
    make_busy(programs)
    for number, task in enumerate((TASK, OTHER_TASK, TASK)):
        client = (CLIENT[0], CLIENT[1] + number)
        macs = MACS[:2] + socket.inet_aton(task[0]) + MACS[6:]
        sent = tcp(client, task, flags=SYN, macs=macs)
        assert enter(programs, tcp(client, NODE, flags=SYN)) == (REDIRECT, sent)
    answer = tcp(TASK, CLIENT, flags=SYN | ACK, numbers=(1, 8))
    sent = tcp(NODE, CLIENT, flags=SYN | ACK, numbers=(1, 8), macs=bytes(range(12)))
    assert run_on(programs.loaded[Place.TASK_IN], answer) == (REDIRECT, sent)
    with programs.maps["skep_passed"].memory() as memory:
        assert read_traffic(memory, NODE[1])[::2] == (4, 3)


@pytest.mark.parametrize(
    "change",
    [{"until": 1}, {"count": notrack.BUSY_FROM - 1}, {"link": 2}, {"answered": 0}, {"permit": 1}],
    ids=str,
)
def test_otherwise_the_rules_choose(programs: Programs, change: dict[str, int]) -> None:
    make_busy(programs, **change)
    assert from_client(programs, SYN, 0, 0) == NEXT_FILTER
    assert connections(programs) == []


def test_a_connection_is_kept_until_both_ends_are_acknowledged(programs: Programs) -> None:
    shake_hands(programs)
    assert from_client(programs, FIN | ACK, 1, 1, b"12345") == REDIRECT
    # The task has not got all of that.
    assert from_task(programs, FIN | ACK, 1, 3) == REDIRECT
    assert from_client(programs, ACK, 7, 2) == REDIRECT
    (kept,) = connections(programs)
    assert (kept.client, kept.node, kept.task, kept.ended_sides) == (CLIENT, NODE, TASK, 2)
    assert from_task(programs, ACK, 2, 7) == REDIRECT
    assert connections(programs) == []


def test_a_reset_ends_a_connection_or_an_attempt(programs: Programs) -> None:
    shake_hands(programs)
    assert from_client(programs, RST, 1, 0) == REDIRECT
    make_busy(programs)
    assert from_client(programs, SYN, 0, 0) == REDIRECT
    assert from_task(programs, RST | ACK, 0, 1) == REDIRECT
    assert connections(programs) == []


def test_a_reset_that_the_task_would_ignore_ends_nothing(programs: Programs) -> None:
    shake_hands(programs)
    assert from_client(programs, RST, 2**30, 0) == REDIRECT
    assert len(connections(programs)) == 1


def test_packets_that_come_by_another_interface_go_by_the_rules(programs: Programs) -> None:
    shake_hands(programs)
    ((key, value),) = programs.maps["skep_untracked"].items()
    at = notrack.TO_CLIENT + packets.SEND_BY
    moved = value[:at] + struct.pack("<I", LOOPBACK + 1) + value[at + 4 :]
    programs.maps["skep_untracked"].update([(key, moved)])
    assert from_client(programs, RST, 1, 0) == NEXT_FILTER
    assert len(connections(programs)) == 1


def test_a_syn_takes_no_packets_from_an_open_connection_that_looks_alike(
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
    assert attempt.is_abandoned(attempt.opened_ns + notrack.HANDSHAKE_NS)


def test_a_repeated_syn_stays_only_with_a_task_that_has_answered(programs: Programs) -> None:
    make_busy(programs)
    assert [from_client(programs, SYN, 0, 0) for _ in range(2)] == [REDIRECT, NEXT_FILTER]
    assert connections(programs) == []
    make_busy(programs)
    from_client(programs, SYN, 0, 0)
    from_task(programs, SYN | ACK, 0, 1)
    assert from_client(programs, SYN, 0, 0) == REDIRECT
    assert [each.task for each in connections(programs)] == [TASK]


def test_a_full_map_keeps_its_connections_and_leaves_new_ones_to_the_rules(
    programs: Programs,
) -> None:
    shake_hands(programs)
    room = MAPS["skep_untracked"].max_entries - 1
    nothing = bytes(notrack.CONNECTION_BYTES)
    programs.maps["skep_untracked"].update([(n.to_bytes(8), nothing) for n in range(room)])
    packet = tcp((CLIENT[0], CLIENT[1] + 1), NODE, flags=SYN)
    assert enter(programs, packet) == (NEXT_FILTER, packet)
    assert from_client(programs, ACK, 1, 1) == REDIRECT


def test_fragments_wait_for_the_kernel_and_their_client_goes_by_the_rules(
    programs: Programs,
) -> None:
    shake_hands(programs)
    assert enter(programs, tcp(CLIENT, NODE, fragment=0x2000))[0] == DROP
    assert enter(programs, tcp((CLIENT[0], CLIENT[1] + 1), NODE, flags=SYN))[0] == NEXT_FILTER
    assert from_client(programs, ACK, 1, 1) == REDIRECT
