"""Load on one server: clients that each wait for an answer before the next call."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Iterator
from dataclasses import dataclass, field

from bench.store.http2 import Line
from bench.store.members import Members
from skep.api import codec
from skep.domain.messages.calls import Call, CallBatch, ResponseBatch

# The number of clients that share a connection, as those of one program would.
LINES_LIMIT = 16
END_DEADLINE_S = 30.0
CALLS = "skep.v1.Control/Calls"
PROBE_PERIOD_S = 0.01


@dataclass
class Load:
    """The results: seconds of each call, and the servers' processor time."""

    times: list[float] = field(default_factory=list)
    elapsed_s: float = 0.0
    cpu_s: float = 0.0

    @property
    def rate(self) -> float:
        """Calls per second."""
        return len(self.times) / self.elapsed_s

    @property
    def cpu_ms(self) -> float:
        """Milliseconds of all servers' processor time per call."""
        return 1000 * self.cpu_s / len(self.times)


async def write(members: Members, size_bytes: int, clients: int, span_s: float) -> Load:
    """New objects, by unary calls to the leader."""
    messages = _writes(members, size_bytes)
    return await _unary(members, members.api.write_method, messages, clients, span_s)


async def read(members: Members, clients: int, span_s: float) -> Load:
    """Linearizable reads of the written objects, by unary calls to the leader."""
    return await _unary(members, members.api.read_method, _reads(members), clients, span_s)


async def status(members: Members, clients: int, span_s: float) -> Load:
    """Unary calls that the leader answers from memory, without a word to the others."""
    messages = itertools.repeat(members.api.status)
    return await _unary(members, members.api.status_method, messages, clients, span_s)


async def write_stream(members: Members, size_bytes: int, clients: int, span_s: float) -> Load:
    """New objects through `Control/Calls`, with `clients` calls always open."""
    messages = _writes(members, size_bytes)
    return await _stream(members, members.api.write_method, messages, clients, span_s)


async def read_stream(members: Members, clients: int, span_s: float) -> Load:
    """Linearizable reads in the same way."""
    return await _stream(members, members.api.read_method, _reads(members), clients, span_s)


def _writes(members: Members, size_bytes: int) -> Iterator[bytes]:
    message = members.api.write(size_bytes)
    while True:
        yield message.numbered(members.next_number())


def _reads(members: Members) -> Iterator[bytes]:
    """Reads all written objects, one after the other."""
    message = members.api.read()
    while True:
        yield from map(message.numbered, range(1, members.written + 1))


async def _unary(
    members: Members, method: str, messages: Iterator[bytes], clients: int, span_s: float
) -> Load:
    leader = members.servers[await members.leader()]
    lines = [await leader.connect() for _ in range(min(clients, LINES_LIMIT))]
    load, over = Load(), asyncio.get_running_loop().create_future()
    before_s = members.cpu_s()
    began = time.perf_counter()
    ends, left = began + span_s, clients

    def ask(line: Line) -> None:
        asked = time.perf_counter()

        def answered(answer: bytes | None) -> None:
            nonlocal left
            now = time.perf_counter()
            load.times.append(now - asked)
            if answer is not None and now < ends:
                ask(line)
                return
            left -= 1
            if answer is None and not over.done():
                over.set_exception(AssertionError(f"{members.api.name}: {method} has failed"))
            elif left == 0 and not over.done():
                over.set_result(None)

        line.call(method, next(messages), answered)

    for number in range(clients):
        ask(lines[number % len(lines)])
    await asyncio.wait_for(over, span_s + END_DEADLINE_S)
    load.elapsed_s = time.perf_counter() - began
    load.cpu_s = members.cpu_s() - before_s
    for line in lines:
        line.close()
    return load


async def _stream(
    members: Members, method: str, messages: Iterator[bytes], clients: int, span_s: float
) -> Load:
    line = await members.servers[await members.leader()].connect()
    load, over = Load(), asyncio.get_running_loop().create_future()
    under_way: dict[int, float] = {}
    numbers, name = itertools.count(1), method.rpartition("/")[2]
    before_s = members.cpu_s()
    began = time.perf_counter()
    ends = began + span_s

    def ask(count: int) -> None:
        now = time.perf_counter()
        calls = [Call(id=next(numbers), method=name, data=next(messages)) for _ in range(count)]
        under_way.update({call.id: now for call in calls})
        send(codec.encode(CallBatch(calls=tuple(calls))))

    def answered(data: bytes | None) -> None:
        now = time.perf_counter()
        answers = codec.decode(ResponseBatch, data).responses if data else ()
        load.times += [now - under_way.pop(answer.id) for answer in answers]
        failed = [answer.failure.message for answer in answers if answer.failure]
        if data is None or failed:
            if not over.done():
                over.set_exception(AssertionError(f"the stream has failed: {failed}"))
        elif now < ends:
            ask(len(answers))
        elif not under_way and not over.done():
            over.set_result(None)

    send = line.open(CALLS, answered)
    ask(clients)
    await asyncio.wait_for(over, span_s + END_DEADLINE_S)
    load.elapsed_s = time.perf_counter() - began
    load.cpu_s = members.cpu_s() - before_s
    line.close()
    return load


async def fail_over(members: Members) -> float:
    """Seconds from kill -9 of the leader to the next acknowledged write. The other two are
    called every 10 ms, whatever the result of earlier calls. Then the third is restarted."""
    leader = await members.leader()
    others = [server for name, server in members.servers.items() if name != leader]
    lines = [await server.connect() for server in others]
    message, loop = members.api.write(200), asyncio.get_running_loop()
    done: asyncio.Future[float] = loop.create_future()

    def answered(answer: bytes | None) -> None:
        if answer is not None and not done.done():
            done.set_result(time.perf_counter())

    began = time.perf_counter()
    members.kill(leader)
    while not done.done():
        assert time.perf_counter() - began < END_DEADLINE_S, f"{members.api.name}: no new leader"
        for line in lines:
            method = members.api.write_method
            line.call(method, message.numbered(members.next_number()), answered)
        await asyncio.wait((done,), timeout=PROBE_PERIOD_S)
    for line in lines:
        line.close()
    members.start(leader)
    await members.leader()
    return done.result() - began
