"""Tests for the accept queue: when accepted clients are served, and with what data."""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable, Iterator
from typing import Any, cast

import pytest

from skep.netproxy.ipc.adapters.loop import ENDED, READABLE, WATCH_READING
from skep.netproxy.relay.adapters.accept import FIRST_BYTES, AcceptedClient, AcceptQueue
from skep.netproxy.relay.core.protocol import Key

ADDRESS = Key("127.0.0.1", 80)


class FakeLoop:
    """An event loop stepped by the test. Ready sockets run first, then deferred calls."""

    def __init__(self) -> None:
        self.handlers: dict[int, Callable[[int], object]] = {}
        self.deferred: list[Callable[[], object]] = []

    def now(self) -> float:
        return 7.0

    def watch(self, fd: int, handler: Callable[[int], object], mask: int) -> None:
        assert mask == WATCH_READING
        self.handlers[fd] = handler

    def forget(self, fd: int) -> None:
        del self.handlers[fd]

    def call_soon(self, run: Callable[[], object]) -> None:
        self.deferred.append(run)

    def turn(self, ready: dict[int, int] | None = None) -> None:
        for fd, events in (ready or {}).items():
            self.handlers[fd](events)
        deferred, self.deferred = self.deferred, []
        for run in deferred:
            run()


class Harness:
    """An accept queue, and the clients it has served."""

    def __init__(self) -> None:
        self.loop = FakeLoop()
        self.served: list[AcceptedClient] = []
        self.queue = AcceptQueue(cast(Any, self.loop), self.served.append)
        self.sockets: list[socket.socket] = []

    def arrive(self) -> tuple[socket.socket, socket.socket]:
        """Queue a new client, and return its socket and the accepted socket."""
        accepted, client = socket.socketpair()
        self.sockets += (accepted, client)
        self.queue.add(ADDRESS, accepted, ("127.0.0.9", 1))
        return client, accepted


@pytest.fixture
def harness() -> Iterator[Harness]:
    new_harness = Harness()
    yield new_harness
    for sock in new_harness.sockets:
        sock.close()


def test_silent_client_is_served_after_two_iterations(harness: Harness) -> None:
    _, first = harness.arrive()
    harness.loop.turn()
    _, second = harness.arrive()
    assert (harness.served, len(harness.queue)) == ([], 2)
    harness.loop.turn()
    assert [served.client for served in harness.served] == [first]
    assert (harness.served[0].read(), harness.served[0].events) == (b"", 0)
    harness.loop.turn()
    assert [served.client for served in harness.served] == [first, second]
    assert len(harness.queue) == 0
    harness.loop.turn()
    assert not harness.loop.deferred


def test_client_that_sends_is_served_immediately_with_its_data(harness: Harness) -> None:
    client, accepted = harness.arrive()
    client.send(b"hello")
    harness.loop.turn({accepted.fileno(): READABLE})
    (served,) = harness.served
    assert (served.read(), served.events, len(harness.queue)) == (b"hello", 0, 0)
    harness.loop.turn()
    harness.loop.turn()
    assert len(harness.served) == 1


@pytest.mark.parametrize(
    ("sent_bytes", "events", "remaining"),
    [
        (FIRST_BYTES - 1, READABLE, 0),
        (FIRST_BYTES, READABLE, READABLE),
        (FIRST_BYTES - 1, READABLE | ENDED, ENDED),
        (0, READABLE | ENDED, ENDED),
        (FIRST_BYTES + 1, READABLE | ENDED, READABLE | ENDED),
    ],
)
def test_remaining_readiness_is_passed_on(
    harness: Harness, sent_bytes: int, events: int, remaining: int
) -> None:
    client, accepted = harness.arrive()
    client.send(b"x" * sent_bytes)
    client.shutdown(socket.SHUT_WR)
    harness.loop.turn({accepted.fileno(): events})
    (served,) = harness.served
    assert served.read() == b"x" * min(sent_bytes, FIRST_BYTES)
    assert served.events == remaining


def test_spurious_event_is_harmless(harness: Harness) -> None:
    """The event belonged to an earlier socket with the same file descriptor."""
    _, accepted = harness.arrive()
    harness.loop.turn({accepted.fileno(): READABLE})
    assert harness.served[0].read() == b""


def test_reset_client_raises_on_read(harness: Harness) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = socket.create_connection(listener.getsockname())
        accepted, peer = listener.accept()
    harness.sockets.append(accepted)
    harness.queue.add(ADDRESS, accepted, peer)
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.close()
    harness.loop.turn({accepted.fileno(): READABLE | ENDED})
    with pytest.raises(ConnectionResetError):
        harness.served[0].read()


def test_cut_closes_all_waiting_clients(harness: Harness) -> None:
    client, accepted = harness.arrive()
    harness.queue.abort()
    assert (accepted.fileno(), client.recv(1), len(harness.queue)) == (-1, b"", 0)
    harness.loop.turn()
    harness.loop.turn()
    assert (harness.served, harness.loop.handlers) == ([], {})
