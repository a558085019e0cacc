"""Tests for relaying datagrams, on real sockets."""

from __future__ import annotations

import contextlib
import errno
import resource
import socket
from collections.abc import Iterator

import pytest

from skep.domain.address import Address
from skep.domain.base import TaskId
from skep.netproxy.relay.adapters import udp
from skep.netproxy.relay.adapters.datagrams import BUFFER_BYTES
from skep.netproxy.relay.adapters.upstreams import TRIES
from skep.netproxy.relay.core.datagrams import FLOW_IDLE_S
from skep.netproxy.relay.core.pipe import CLIENT, TASK
from skep.netproxy.relay.core.protocol import Candidate
from tests.unit.netproxy.relay import datagram_support
from tests.unit.netproxy.relay.datagram_support import (
    WEB,
    DatagramHarness,
    Task,
    candidate_for,
    fresh_host,
)

pytestmark = pytest.mark.slow


@pytest.fixture
def lab() -> Iterator[DatagramHarness]:
    with datagram_support.lab() as new_lab:
        yield new_lab


def has_ipv6() -> bool:
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe:
        probe.bind(("::1", 0))
        return True
    return False


needs_ipv6 = pytest.mark.skipif(not has_ipv6(), reason="the loopback interface has no IPv6")


def test_response_is_relayed_and_client_sticks_to_its_task(lab: DatagramHarness) -> None:
    node, task1, task2 = lab.node(), lab.task("t1"), lab.task("t2")
    node.serve(candidate_for(task1), candidate_for(task2))
    clients = [lab.client(node.ingress) for _ in range(2)]
    for number in range(3):
        responses = [client.request(b"%d" % number) for client in clients]
        assert responses == [b"t1:%d" % number, b"t2:%d" % number]
    assert node.flow_count == 2
    # One socket per flow, from the node's own address.
    assert len(set(task1.peers)) == 1
    assert task1.peers[0][0] == node.host
    counts = node.counts.get("dns", "ingress_udp")
    assert (counts.connections, counts.active) == (2, 2)
    assert (counts.received[CLIENT], counts.received[TASK]) == (6, 6 * 4)
    assert node.errors() == {}


@pytest.mark.parametrize("size", [0, 1, 1400, 60_000, 65_504])
def test_datagrams_of_every_size(lab: DatagramHarness, size: int) -> None:
    node, task = lab.node(), lab.task("t1")
    node.serve(candidate_for(task))
    data = bytes(range(256)) * (size // 256 + 1)
    assert lab.client(node.ingress).request(data[:size]) == b"t1:" + data[:size]


def test_task_can_send_any_number_of_responses(lab: DatagramHarness) -> None:
    node, task = lab.node(), lab.task("t1")
    node.serve(candidate_for(task))
    client = lab.client(node.ingress)
    client.request(b"hello")
    for number in range(200):
        task.socket.sendto(b"%d" % number, task.peers[0])
    assert [client.receive() for _ in range(200)] == [b"%d" % n for n in range(200)]


def test_flood_of_datagrams_is_forwarded_completely(lab: DatagramHarness) -> None:
    node, task = lab.node(), lab.task("t1")
    node.serve(candidate_for(task))
    client = lab.client(node.ingress)
    for number in range(200):
        client.send(b"%d" % number)
    lab.loop.run_until(lambda: len(task.seen) == 200)


@pytest.mark.host
@pytest.mark.parametrize("listen", ["::1", "::", "0.0.0.0"])
def test_listeners_of_every_kind(lab: DatagramHarness, listen: str) -> None:
    if ":" in listen and not has_ipv6():
        pytest.skip("the loopback interface has no IPv6")
    node, task = lab.node(listen=listen), lab.task("t1")
    node.serve(candidate_for(task))
    port = node.ingress[1]
    # The response comes from the address the client sent to, even if the port has several.
    destinations = {"::1": ["::1"], "::": ["::1"], "0.0.0.0": [fresh_host(), "127.0.0.1"]}[listen]
    for host in destinations:
        assert lab.client((host, port)).request(b"x") == b"t1:x"
    assert node.errors() == {}


@needs_ipv6
def test_ipv4_client_of_a_dual_stack_listener(lab: DatagramHarness) -> None:
    node, task = lab.node(listen="::"), lab.task("t1")
    node.serve(candidate_for(task))
    host = fresh_host()
    assert lab.client((host, node.ingress[1])).request(b"x") == b"t1:x"


# ------------------------------------------------------------------------------ flow termination


def test_removed_candidate_gets_no_datagrams_but_its_response_arrives(lab: DatagramHarness) -> None:
    node, old, new = lab.node(), lab.task("old"), lab.task("new")
    old.is_silent = True
    node.serve(candidate_for(old))
    client = lab.client(node.ingress)
    client.send(b"slow question")
    lab.loop.run_until(lambda: old.seen)
    node.serve(candidate_for(new))
    assert client.request(b"next") == b"new:next"
    assert old.seen == [b"slow question"]
    old.socket.sendto(b"slow answer", old.peers[0])
    assert client.receive() == b"slow answer"
    assert client.request(b"again") == b"new:again"


def test_clients_of_a_remaining_candidate_are_not_moved(lab: DatagramHarness) -> None:
    node, task1, task2 = lab.node(), lab.task("t1"), lab.task("t2")
    node.serve(candidate_for(task1), candidate_for(task2))
    first, second = lab.client(node.ingress), lab.client(node.ingress)
    assert (first.request(b"x"), second.request(b"x")) == (b"t1:x", b"t2:x")
    node.serve(candidate_for(task2))
    node.serve(candidate_for(task2), candidate_for(task1))
    assert second.request(b"y") == b"t2:y"


def test_service_without_tasks_drops_and_counts(lab: DatagramHarness) -> None:
    node, task = lab.node(), lab.task("t1")
    client = lab.client(node.ingress)
    node.serve()
    client.send(b"y")
    lab.loop.settle()
    assert node.errors() == {"no_task": 1}
    node.serve(candidate_for(task))
    assert client.request(b"z") == b"t1:z"


def test_datagram_refused_by_a_dead_task_goes_to_the_next(lab: DatagramHarness) -> None:
    node, dead, alive = lab.node(), lab.task("t1"), lab.task("t2")
    dead.close()
    node.serve(candidate_for(dead), candidate_for(alive))
    client = lab.client(node.ingress)
    assert client.request(b"first") == b"t2:first"
    # The refusal is known now, so other clients aren't affected.
    assert lab.client(node.ingress).request(b"x") == b"t2:x"
    assert node.errors() == {"task_refused": 1}
    assert node.counts.get("dns", "ingress_udp").ejections == 1
    assert client.request(b"second") == b"t2:second"
    assert alive.seen == [b"first", b"x", b"second"]


def test_clients_of_a_dying_task_move_to_another(lab: DatagramHarness) -> None:
    node, task1, task2 = lab.node(), lab.task("t1"), lab.task("t2")
    node.serve(candidate_for(task1), candidate_for(task2))
    client = lab.client(node.ingress)
    assert client.request(b"1") == b"t1:1"
    task1.close()
    # Both arrive before the relay gets a chance to see the refusal.
    client.send(b"2")
    client.send(b"3")
    assert [client.receive(), client.receive()] == [b"t2:2", b"t2:3"]


def test_only_one_other_task_is_tried(lab: DatagramHarness) -> None:
    node, alive = lab.node(), lab.task("t3")
    dead = [lab.task("t1"), lab.task("t2")]
    for task in dead:
        task.close()
    node.serve(candidate_for(dead[0]), candidate_for(dead[1]), candidate_for(alive))
    client = lab.client(node.ingress)
    client.send(b"lost")
    lab.loop.run_until(lambda: node.errors()["undeliverable"])
    assert node.errors() == {"task_refused": 2, "undeliverable": 1}
    assert client.receives_nothing()
    assert node.flow_count == 0
    assert client.request(b"found") == b"t3:found"


def test_task_is_used_again_after_all_tasks_refused(lab: DatagramHarness) -> None:
    node, task = lab.node(), lab.task("t1")
    task.close()
    node.serve(candidate_for(task))
    client = lab.client(node.ingress)
    for count in (1, 2, 3):
        client.send(b"x")
        lab.loop.settle()
        assert node.errors()["undeliverable"] == count
    lab.tasks.append(Task(lab, "t1", task.host))
    assert client.request(b"y") == b"t1:y"


def test_retry_buffer_is_freed_on_response_and_on_flow_expiry(lab: DatagramHarness) -> None:
    node, task = lab.node(), lab.task("t1")
    node.serve(candidate_for(task))
    client = lab.client(node.ingress)
    client.request(bytes(1000))
    assert node.datagrams.buffered_bytes() == BUFFER_BYTES
    task.is_silent = True
    client.send(bytes(1000))
    lab.loop.settle()
    assert node.datagrams.buffered_bytes() == BUFFER_BYTES + 1000
    lab.loop.advance(FLOW_IDLE_S + 1.5)
    assert node.datagrams.buffered_bytes() == BUFFER_BYTES


@pytest.mark.parametrize("without_route", [2, 10])
def test_tasks_without_a_route_are_skipped(
    lab: DatagramHarness, monkeypatch: pytest.MonkeyPatch, without_route: int
) -> None:
    node, task = lab.node(), lab.task("last")
    connect = udp.connect

    def fail_to(address: Address, source: str) -> socket.socket:
        if address[0] == "far":
            raise OSError(errno.ENETUNREACH, "no route")
        return connect(address, source)

    monkeypatch.setattr(udp, "connect", fail_to)
    unroutable = [
        Candidate(task_id=TaskId(f"far{number}"), address="far") for number in range(without_route)
    ]
    node.serve(*unroutable, candidate_for(task))
    client = lab.client(node.ingress)
    if without_route == 2:
        assert client.request(b"x") == b"last:x"
        assert node.errors() == {"no_socket": 2}
    else:
        client.send(b"x")
        assert client.receives_nothing()
        assert node.errors() == {"no_socket": TRIES, "no_task": 1}


def test_idle_flow_expires_but_one_used_in_either_direction_does_not(lab: DatagramHarness) -> None:
    node, task = lab.node(), lab.task("t1")
    node.serve(candidate_for(task))
    idle, sending, receiving = (lab.client(node.ingress) for _ in range(3))
    for client in (idle, sending, receiving):
        client.request(b"x")
    for _ in range(3):
        lab.loop.advance(FLOW_IDLE_S * 0.4)
        sending.request(b"y")
        task.socket.sendto(b"news", task.peers[2])
        assert receiving.receive() == b"news"
    assert node.flow_count == 2
    lab.loop.advance(FLOW_IDLE_S + 1.5)
    assert node.flow_count == 0
    assert node.errors() == {}
    assert idle.request(b"z") == b"t1:z"


def test_flow_limit_evicts_the_longest_idle(lab: DatagramHarness) -> None:
    node, task = lab.node(flow_limit=3), lab.task("t1")
    node.serve(candidate_for(task))
    clients = [lab.client(node.ingress) for _ in range(4)]
    for client in clients[:3]:
        client.request(b"x")
    clients[0].request(b"x")
    clients[3].request(b"x")
    assert node.flow_count == 3
    assert node.errors() == {"evicted": 1}
    kept, evicted = task.peers[0], task.peers[1]
    clients[0].request(b"x")
    clients[1].request(b"x")
    assert task.peers[-2] == kept
    assert task.peers[-1] != evicted


def test_response_to_flow_evicted_in_the_same_iteration_is_dropped(lab: DatagramHarness) -> None:
    node, task = lab.node(flow_limit=1), lab.task("t1")
    node.serve(candidate_for(task))
    first, second = lab.client(node.ingress), lab.client(node.ingress)
    first.request(b"x")
    lab.loop.settle()  # so that the loop sees these two in order
    second.send(b"y")
    task.socket.sendto(b"late", task.peers[0])
    assert second.receive() == b"t1:y"
    assert first.receives_nothing()


def test_out_of_descriptors_loses_a_datagram_and_evicts_a_flow(lab: DatagramHarness) -> None:
    node, task = lab.node(), lab.task("t1")
    node.serve(candidate_for(task))
    first, second = lab.client(node.ingress), lab.client(node.ingress)
    first.request(b"x")
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with socket.socket() as probe:
        lowest_free = probe.fileno()
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (lowest_free, limits[1]))
        second.send(b"lost")
        lab.loop.settle()
        assert node.errors() == {"no_socket": 1, "no_task": 1, "evicted": 1}
        assert second.request(b"y") == b"t1:y"
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


# ------------------------------------------------------------------------------- configuration


def test_removed_listener_is_closed_with_its_flows(lab: DatagramHarness) -> None:
    node, task = lab.node(), lab.task("t1")
    node.serve(candidate_for(task))
    client = lab.client(node.ingress)
    client.request(b"x")
    node.datagrams.configure({WEB: node.listener})
    assert node.flow_count == 1
    node.datagrams.configure({})
    assert node.flow_count == 0
    assert node.listener.fileno() == -1
    node.listener = datagram_support.bind_udp(*node.ingress)
    node.datagrams.configure({WEB: node.listener})
    assert client.request(b"y") == b"t1:y"
