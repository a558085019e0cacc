"""Generate closed-loop load on one server: each client waits for a response before its next
call.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Iterator
from dataclasses import dataclass, field

from bench.store.http2 import Connection
from bench.store.members import Members
from skep.api import codec
from skep.domain.messages.calls import Call, CallBatch, ResponseBatch

# Clients beyond this number share connections, as they would within one process.
MAX_CONNECTIONS = 16
END_DEADLINE_S = 30.0
CALLS = "skep.v1.Control/StreamCalls"
PROBE_PERIOD_S = 0.01


@dataclass
class Load:
    """The results of a load run: the latency of each call and the servers' CPU time, in seconds."""

    times: list[float] = field(default_factory=list)
    elapsed_s: float = 0.0
    cpu_s: float = 0.0

    @property
    def rate(self) -> float:
        """Calls per second."""
        return len(self.times) / self.elapsed_s

    @property
    def cpu_ms(self) -> float:
        """Total CPU time of all servers per call, in milliseconds."""
        return 1000 * self.cpu_s / len(self.times)


async def write(members: Members, size_bytes: int, clients: int, span_s: float) -> Load:
    """Create objects with unary calls to the leader."""
    messages = _writes(members, size_bytes)
    return await _unary(members, members.api.write_method, messages, clients, span_s)


async def read(members: Members, clients: int, span_s: float) -> Load:
    """Read the written objects with linearizable unary calls to the leader."""
    return await _unary(members, members.api.read_method, _reads(members), clients, span_s)


async def status(members: Members, clients: int, span_s: float) -> Load:
    """Make unary calls that the leader serves from memory, without contacting its followers."""
    messages = itertools.repeat(members.api.status)
    return await _unary(members, members.api.status_method, messages, clients, span_s)


async def write_stream(members: Members, size_bytes: int, clients: int, span_s: float) -> Load:
    """Create objects over a `Control/StreamCalls` stream, with `clients` calls in flight."""
    messages = _writes(members, size_bytes)
    return await _stream(members, members.api.write_method, messages, clients, span_s)


async def read_stream(members: Members, clients: int, span_s: float) -> Load:
    """Make linearizable reads over `Control/StreamCalls`, with `clients` calls in flight."""
    return await _stream(members, members.api.read_method, _reads(members), clients, span_s)


def _writes(members: Members, size_bytes: int) -> Iterator[bytes]:
    message = members.api.write(size_bytes)
    while True:
        yield message.numbered(members.next_number())


def _reads(members: Members) -> Iterator[bytes]:
    """Yield read requests that cycle through all written objects."""
    message = members.api.read()
    while True:
        yield from map(message.numbered, range(1, members.written + 1))


async def _unary(
    members: Members, method: str, messages: Iterator[bytes], clients: int, span_s: float
) -> Load:
    leader = members.servers[await members.leader()]
    connections = [await leader.connect() for _ in range(min(clients, MAX_CONNECTIONS))]
    load, finished = Load(), asyncio.get_running_loop().create_future()
    before_s = members.cpu_s()
    start_time = time.perf_counter()
    deadline, remaining = start_time + span_s, clients

    def send_request(line: Connection) -> None:
        sent_at = time.perf_counter()

        def answered(answer: bytes | None) -> None:
            nonlocal remaining
            now = time.perf_counter()
            load.times.append(now - sent_at)
            if answer is not None and now < deadline:
                send_request(line)
                return
            remaining -= 1
            if answer is None and not finished.done():
                finished.set_exception(AssertionError(f"{members.api.name}: {method} failed"))
            elif remaining == 0 and not finished.done():
                finished.set_result(None)

        line.call(method, next(messages), answered)

    for number in range(clients):
        send_request(connections[number % len(connections)])
    await asyncio.wait_for(finished, span_s + END_DEADLINE_S)
    load.elapsed_s = time.perf_counter() - start_time
    load.cpu_s = members.cpu_s() - before_s
    for connection in connections:
        connection.close()
    return load


async def _stream(
    members: Members, method: str, messages: Iterator[bytes], clients: int, span_s: float
) -> Load:
    connection = await members.servers[await members.leader()].connect()
    load, finished = Load(), asyncio.get_running_loop().create_future()
    in_flight: dict[int, float] = {}
    numbers, name = itertools.count(1), method.rpartition("/")[2]
    before_s = members.cpu_s()
    start_time = time.perf_counter()
    deadline = start_time + span_s

    def send_batch(count: int) -> None:
        now = time.perf_counter()
        calls = [Call(id=next(numbers), method=name, data=next(messages)) for _ in range(count)]
        in_flight.update({call.id: now for call in calls})
        send(codec.encode(CallBatch(calls=tuple(calls))))

    def on_response(data: bytes | None) -> None:
        now = time.perf_counter()
        responses = codec.decode(ResponseBatch, data).responses if data else ()
        load.times += [now - in_flight.pop(answer.id) for answer in responses]
        failed = [answer.failure.message for answer in responses if answer.failure]
        if data is None or failed:
            if not finished.done():
                finished.set_exception(AssertionError(f"stream failed: {failed}"))
        elif now < deadline:
            send_batch(len(responses))
        elif not in_flight and not finished.done():
            finished.set_result(None)

    send = connection.open(CALLS, on_response)
    send_batch(clients)
    await asyncio.wait_for(finished, span_s + END_DEADLINE_S)
    load.elapsed_s = time.perf_counter() - start_time
    load.cpu_s = members.cpu_s() - before_s
    connection.close()
    return load


async def fail_over(members: Members) -> float:
    """Return the seconds from killing the leader until the next acknowledged write.

    A write is sent to the other two members every 10 ms, regardless of earlier results. The killed
    member is restarted afterward.
    """
    leader = await members.leader()
    others = [server for name, server in members.servers.items() if name != leader]
    connections = [await server.connect() for server in others]
    message, loop = members.api.write(200), asyncio.get_running_loop()
    done: asyncio.Future[float] = loop.create_future()

    def on_response(answer: bytes | None) -> None:
        if answer is not None and not done.done():
            done.set_result(time.perf_counter())

    start_time = time.perf_counter()
    members.kill(leader)
    while not done.done():
        assert time.perf_counter() - start_time < END_DEADLINE_S, (
            f"{members.api.name}: no new leader"
        )
        for connection in connections:
            method = members.api.write_method
            connection.call(method, message.numbered(members.next_number()), on_response)
        await asyncio.wait((done,), timeout=PROBE_PERIOD_S)
    for connection in connections:
        connection.close()
    members.start(leader)
    await members.leader()
    return done.result() - start_time
