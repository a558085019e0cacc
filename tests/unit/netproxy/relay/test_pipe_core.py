"""Tests for a relayed connection: its state machine, and simulated sockets with random behavior."""

from __future__ import annotations

import select
import socket
import struct
from collections.abc import Callable
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.domain.base import TaskId
from skep.domain.spec.service import Balance
from skep.netproxy.relay.adapters import connection as connection_module
from skep.netproxy.relay.adapters import sockets
from skep.netproxy.relay.adapters.connection import Connection, SharedState
from skep.netproxy.relay.core.balance import Balancer
from skep.netproxy.relay.core.counts import Counts
from skep.netproxy.relay.core.pipe import (
    CHUNK_BYTES,
    CLIENT,
    CLOSE,
    END_WRITING,
    NOTHING,
    READ,
    RESET,
    TASK,
    IllegalEvent,
    Pipe,
)

SIDES = (CLIENT, TASK)
Step = Callable[[Pipe], object]


def stuck(to: int, rest: bytes) -> Step:
    return lambda pipe: pipe.buffer_unsent(to, rest)


def sent(to: int, count: int) -> Step:
    return lambda pipe: pipe.sent(to, count)


def ended(source: int) -> Step:
    return lambda pipe: pipe.ended(source)


def held(to: int) -> Step:
    return lambda pipe: pipe.held(to)


def passed(to: int) -> Step:
    return lambda pipe: pipe.drained(to)


def broken(pipe: Pipe) -> object:
    return pipe.broken()


def feed(pipe: Pipe, *steps: Step) -> object:
    """Feed the steps and return the last result."""
    result: object = None
    for step in steps:
        result = step(pipe)
        pipe.check_invariants()
    return result


def test_unsent_data_pauses_the_other_side() -> None:
    pipe = Pipe()
    feed(pipe, stuck(TASK, b"abc"))
    assert pipe.paused == 1 << CLIENT
    assert feed(pipe, sent(TASK, 2)) == NOTHING
    assert bytes(pipe.waiting(TASK) or b"") == b"c"
    assert feed(pipe, sent(TASK, 1)) == READ
    assert pipe.paused == 0
    assert pipe.buffered_bytes() == 0


def test_data_held_by_the_kernel_pauses_the_other_side() -> None:
    pipe = Pipe()
    feed(pipe, held(CLIENT))
    assert (pipe.paused, pipe.is_held(CLIENT), pipe.buffered_bytes()) == (1 << TASK, True, 0)
    assert feed(pipe, passed(CLIENT)) == READ
    assert (pipe.paused, pipe.is_held(CLIENT)) == (0, False)


def test_half_close_is_propagated_and_response_still_arrives() -> None:
    pipe = Pipe()
    assert feed(pipe, ended(CLIENT)) == END_WRITING
    assert feed(pipe, stuck(CLIENT, b"answer"), sent(CLIENT, 6)) == READ
    assert pipe.paused == 1 << CLIENT
    assert feed(pipe, ended(TASK)) == CLOSE
    assert pipe.is_closed


@pytest.mark.parametrize("before", [(), (ended(CLIENT),), (stuck(CLIENT, b"x"),), (held(TASK),)])
def test_error_resets_both_sides(before: tuple[Step, ...]) -> None:
    pipe = Pipe()
    assert feed(pipe, *before, broken) == RESET
    assert pipe.is_closed


@pytest.mark.parametrize(
    "steps",
    [
        (stuck(TASK, b"a"), stuck(TASK, b"b")),
        (stuck(TASK, b"a"), ended(CLIENT)),
        (stuck(TASK, b""),),
        (ended(CLIENT), ended(CLIENT)),
        (ended(CLIENT), stuck(TASK, b"a")),
        (sent(TASK, 1),),
        (stuck(TASK, b"a"), sent(TASK, 2)),
        (held(TASK), held(TASK)),
        (held(TASK), stuck(TASK, b"a")),
        (held(TASK), ended(CLIENT)),
        (held(TASK), sent(TASK, 1)),
        (passed(TASK),),
        (broken, ended(CLIENT)),
        (broken, broken),
    ],
)
def test_impossible_events_raise(steps: tuple[Step, ...]) -> None:
    with pytest.raises(IllegalEvent):
        feed(Pipe(), *steps)


# ---------------------------------------------------------------- a connection on simulated sockets


class FakeSocket:
    """A simulated socket. The test controls what its peer accepts and sends, and how it closes."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.inbox = bytearray()
        self.peer_has_ended = False
        self.is_broken = False
        self.capacity = 0
        self.written = b""
        self.sends: list[tuple[int, int]] = []  # bytes written, flags
        self.is_corked = False
        self.write_ended = False
        self.is_closed = False
        self.was_reset = False

    def fileno(self) -> int:
        return -1 if self.is_closed else self.number

    def recv_into(self, buffer: memoryview, count: int, flags: int) -> int:
        assert (count, flags) == (0, socket.MSG_DONTWAIT)
        if self.is_broken:
            raise ConnectionResetError
        if not self.inbox:
            if self.peer_has_ended:
                return 0
            raise BlockingIOError
        count = min(len(buffer), len(self.inbox))
        buffer[:count] = self.inbox[:count]
        del self.inbox[:count]
        return count

    def send(self, data: bytes | memoryview, flags: int) -> int:
        assert flags & ~socket.MSG_MORE == socket.MSG_DONTWAIT
        assert not self.write_ended
        if self.is_broken:
            raise BrokenPipeError
        if not self.capacity:
            raise BlockingIOError
        part = bytes(data[: self.capacity])
        self.capacity -= len(part)
        self.written += part
        self.sends.append((len(part), flags))
        self.is_corked = bool(flags & socket.MSG_MORE) and len(part) == len(data)
        return len(part)

    def shutdown(self, how: int) -> None:
        assert how == socket.SHUT_WR
        self.write_ended = True
        self.is_corked = False

    def push(self) -> None:
        self.is_corked = False

    def close(self) -> None:
        """Close with a reset, because linger is set from the start."""
        self.is_closed = True
        self.was_reset = True

    def close_orderly(self) -> None:
        self.is_closed = True
        self.write_ended = True
        self.is_corked = False


class FakeLoop:
    """A fake loop that reports each change at most once, like edge-triggered epoll."""

    def __init__(self) -> None:
        self.handlers: dict[int, Callable[[int], object]] = {}
        self.masks: dict[int, int] = {}
        self.deferred: list[Callable[[], object]] = []

    def watch(self, number: int, handler: Callable[[int], object], mask: int) -> None:
        assert mask & select.EPOLLET
        assert number not in self.handlers
        self.handlers[number], self.masks[number] = handler, mask

    def modify(self, number: int, mask: int) -> None:
        assert number in self.handlers
        self.masks[number] = mask

    def forget(self, number: int) -> None:
        del self.handlers[number]

    def call_soon(self, run: Callable[[], object]) -> None:
        self.deferred.append(run)


class Simulation:
    """A connection between two simulated sockets."""

    def __init__(self) -> None:
        self.loop = FakeLoop()
        self.ends = (FakeSocket(1), FakeSocket(2))
        self.sent = [b"", b""]
        self.close_count = 0
        self.pending = [0, 0]
        self.counts = Counts("web", "ingress")
        balancer = Balancer(Balance.ROUND_ROBIN)
        shared = SharedState(cast(Any, self.loop), lambda _: self.end())
        client, task = (cast(Any, end) for end in self.ends)
        self.connection = Connection(shared, client, task, self.counts, (balancer, TaskId("t")))
        self.connection.start(b"", is_watched=False)

    def end(self) -> None:
        self.close_count += 1

    def notify(self, side: int, events: int) -> None:
        """Report these events in the next iteration if they are watched."""
        self.pending[side] |= events

    def run(self) -> None:
        for _ in range(10_000):
            for run in self.loop.deferred:
                run()
            self.loop.deferred.clear()
            for side, end in enumerate(self.ends):
                events, self.pending[side] = self.pending[side], 0
                handler = self.loop.handlers.get(end.number)
                if handler is not None and (events := events & self._watched(end)):
                    handler(events)
            if not any(self.pending) and not self.loop.deferred:
                return
        raise AssertionError("the loop never becomes idle")

    def _watched(self, end: FakeSocket) -> int:
        # Errors and hang-ups can't be masked.
        return self.loop.masks[end.number] | select.EPOLLERR | select.EPOLLHUP

    def act(self, name: str, side: int, amount: int) -> None:
        end = self.ends[side]
        match name:
            case "send" if not end.peer_has_ended:
                data = bytes((amount + index) % 251 for index in range(amount))
                self.sent[side] += data
                end.inbox += data
                self.notify(side, select.EPOLLIN)
            case "take":
                end.capacity += amount
                self.notify(side, select.EPOLLOUT)
            case "end" if not end.peer_has_ended:
                end.peer_has_ended = True
                self.notify(side, select.EPOLLIN | select.EPOLLRDHUP)
            case "break":
                end.is_broken = True
                self.notify(side, select.EPOLLIN | select.EPOLLOUT | select.EPOLLHUP)
                self.notify(side, select.EPOLLERR)
            case "nothing":
                self.notify(side, select.EPOLLIN)  # stale event for a reused descriptor
            case "no end":
                self.notify(side, select.EPOLLIN | select.EPOLLRDHUP)  # also stale
            case _:
                pass

    def check(self) -> None:
        for side, end in enumerate(self.ends):
            assert self.sent[side ^ 1].startswith(end.written), "output must be a prefix of input"
            # The write that waits for a full socket uncorks it.
            is_waiting = not end.capacity and end.written != self.sent[side ^ 1]
            assert end.is_closed or is_waiting or not end.is_corked, "data must not stay corked"
            if end.write_ended:
                assert self.ends[side ^ 1].peer_has_ended
                assert end.written == self.sent[side ^ 1]
        self.connection.pipe.check_invariants()
        assert self.connection.pipe.buffered_bytes() <= 2 * CHUNK_BYTES
        closed = [end.is_closed for end in self.ends]
        assert closed[0] == closed[1] == (self.close_count == 1)
        if closed[0]:
            assert not self.loop.handlers
            reset = [end.was_reset for end in self.ends]
            is_clean = all(end.write_ended for end in self.ends) and not any(reset)
            assert reset == [not is_clean] * 2


@pytest.fixture(autouse=True)
def _fake_sockets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sockets, "close_orderly", FakeSocket.close_orderly)
    monkeypatch.setattr(sockets, "push", FakeSocket.push)
    monkeypatch.setattr(sockets, "close_by_reset", FakeSocket.close)
    # A small buffer, so that chunks fill it.
    monkeypatch.setattr(connection_module, "CHUNK_BYTES", 100)


MOVE = st.tuples(
    st.sampled_from(["send", "send", "take", "take", "end", "break", "nothing", "no end"]),
    st.sampled_from(SIDES),
    st.integers(1, 300),
    st.booleans(),
)


@given(st.lists(MOVE, max_size=60))
def test_connection_handles_any_socket_behavior(moves: list[tuple[str, int, int, bool]]) -> None:
    simulation = Simulation()
    for name, side, amount, runs in moves:
        simulation.act(name, side, amount)
        if runs:
            simulation.run()
            simulation.check()
    # Finally, both peers read everything and send the rest.
    for side in SIDES:
        simulation.act("take", side, 100_000)
        simulation.act("end", side, 0)
    simulation.run()
    simulation.check()
    assert simulation.close_count == 1
    if not any(end.is_broken for end in simulation.ends):
        for side, end in enumerate(simulation.ends):
            assert end.written == simulation.sent[side ^ 1]
            assert not end.was_reset
        assert simulation.counts.received == [len(sent) for sent in simulation.sent]


def test_slow_reader_pauses_the_sender_after_one_chunk() -> None:
    simulation = Simulation()
    for _ in range(10):
        simulation.act("send", CLIENT, 80)
    simulation.run()
    assert simulation.connection.pipe.buffered_bytes() == 100
    assert len(simulation.ends[CLIENT].inbox) == 700
    simulation.act("take", TASK, 10_000)
    simulation.run()
    simulation.check()
    assert simulation.ends[TASK].written == simulation.sent[CLIENT]


def test_response_is_corked_only_until_the_following_fin() -> None:
    simulation = Simulation()
    for side in SIDES:
        simulation.act("take", side, 1_000)
    simulation.act("send", TASK, 80)
    simulation.act("end", TASK, 0)
    simulation.run()
    simulation.check()
    assert simulation.ends[CLIENT].sends == [(80, socket.MSG_DONTWAIT | socket.MSG_MORE)]
    simulation.act("send", CLIENT, 80)
    simulation.act("no end", CLIENT, 0)
    simulation.run()
    simulation.check()
    simulation.act("send", CLIENT, 70)
    simulation.run()
    assert simulation.ends[TASK].sends[1:] == [(70, socket.MSG_DONTWAIT)]


def test_reset_after_half_close_is_propagated() -> None:
    simulation = Simulation()
    simulation.act("end", CLIENT, 0)
    simulation.run()
    assert simulation.close_count == 0
    simulation.act("break", CLIENT, 0)
    simulation.run()
    simulation.check()
    assert [end.was_reset for end in simulation.ends] == [True, True]
    assert simulation.counts.errors == {"client_reset": 1}


def test_linger_option_distinguishes_orderly_close_from_reset(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.undo()
    listener = socket.create_server(("127.0.0.1", 0))
    for is_orderly in (True, False):
        client, _ = sockets.start_connect(listener.getsockname(), "127.0.0.1")
        linger = client.getsockopt(socket.SOL_SOCKET, socket.SO_LINGER, 8)
        assert linger == struct.pack("ii", 1, 0)
        accepted, _ = listener.accept()
        if is_orderly:
            sockets.close_orderly(client)
            assert accepted.recv(1) == b""
        else:
            client.close()
            with pytest.raises(ConnectionResetError):
                accepted.recv(1)
        accepted.close()
    listener.close()


def test_first_data_is_sent_with_the_connect(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client, sent = sockets.connect_with(listener.getsockname(), "127.0.0.1", b"hello")
        assert sent == 5
        accepted, _ = listener.accept()
        accepted.settimeout(60.0)
        assert accepted.recv(10) == b"hello"
        accepted.close()
        client.close()
        address = listener.getsockname()
    with pytest.raises(ConnectionRefusedError):
        sockets.connect_with(address, "127.0.0.1", b"hello")


def test_nothing_is_sent_to_an_unresponsive_task(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener:
        filling = [sockets.start_connect(listener.getsockname(), "127.0.0.1") for _ in range(3)]
        waiting, sent = sockets.connect_with(listener.getsockname(), "127.0.0.1", b"hello")
        assert sent is None
        assert not sockets.is_connected(waiting, listener.getsockname())
        waiting.close()
        for client, _ in filling:
            client.close()
