"""Tests for relaying TCP on real sockets, as seen by clients and tasks."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import socket
import struct
from collections.abc import AsyncIterator

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.messages.endpoints import EndpointUpdate, NodeEntry
from skep.domain.messages.netproxy_errors import (
    port_error,
)
from skep.domain.spec.service import Balance
from skep.netproxy.relay.adapters.accept import FIRST_BYTES
from skep.netproxy.relay.core.pipe import CHUNK_BYTES, CLIENT
from tests.unit.netproxy.support import (
    DEADLINE_S,
    LOOPS,
    PORT,
    TARGET,
    FakeManager,
    FakeTask,
    Netproxy,
    cluster,
    eventually,
    full_snapshot,
    publish,
    request_name,
    reset_on_close,
    run,
    service,
    web_counts,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("loop", LOOPS),
    pytest.mark.usefixtures("forked_parts"),
]

Pair = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@contextlib.asynccontextmanager
async def connected(node: Netproxy) -> AsyncIterator[Pair]:
    """Connect a client to the published port, with a deadline for the whole block."""
    async with asyncio.timeout(DEADLINE_S):
        reader, writer = await asyncio.open_connection(*node.ingress())
        try:
            yield reader, writer
        finally:
            writer.close()
            with contextlib.suppress(ConnectionError):
                await writer.wait_closed()


def errors(node: Netproxy) -> dict[str, int]:
    return web_counts(node.traffic).errors


async def read_all(client: socket.socket) -> bytes:
    """Read until EOF and return the data."""
    received, loop = b"", asyncio.get_running_loop()
    async with asyncio.timeout(DEADLINE_S):
        while data := await loop.sock_recv(client, 65536):
            received += data
    return received


async def is_refused(node: Netproxy) -> bool:
    try:
        _, writer = await asyncio.open_connection(*node.ingress())
    except ConnectionRefusedError:
        return True
    writer.close()
    return False


def test_service_without_tasks_resets_immediately(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            await publish(manager, [a], full_snapshot(5, service(), nodes=(a,)))
            assert await request_name(a.ingress()) == ""
            await eventually(lambda: errors(a) == {"no_endpoints": 1})

    run(loop, scenario())


def test_task_that_refuses_is_skipped(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            dead, alive = FakeTask("t1", "a"), await FakeTask("t2", "a").start()
            await publish(manager, [a], full_snapshot(5, service(dead, alive), nodes=(a,)))
            assert [await request_name(a.ingress()) for _ in range(10)] == ["t2"] * 10
            await alive.stop()
            assert await request_name(a.ingress()) == ""
            await eventually(lambda: errors(a) == {"refused": 1})

    run(loop, scenario())


@pytest.mark.parametrize("header", [b"", b"Connection: keep-alive\r\n"], ids=["implied", "stated"])
def test_responses_of_a_replaced_task_pass_unchanged(loop: str, header: bytes) -> None:
    response = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n%b\r\n" % header

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await reader.readline() and await reader.readline():
            writer.write(response)

    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            old, new = await FakeTask("t1", "a").start(respond), FakeTask("t2", "a")
            await publish(manager, [a], full_snapshot(5, service(old), nodes=(a,)))
            async with connected(a) as (reader, writer):
                for version, task in enumerate((old, new), 6):
                    await publish(manager, [a], full_snapshot(version, service(task), nodes=(a,)))
                    writer.write(b"GET / HTTP/1.1\r\n\r\n")
                    assert await reader.readexactly(len(response)) == response
            await old.stop()

    run(loop, scenario())


async def count_bytes(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Respond with the number of bytes received, as a task's connection handler."""
    writer.write(b"%d" % len(await reader.read()))


def test_early_data_reaches_the_task_that_accepts(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            dead, alive = FakeTask("t1", "a"), await FakeTask("t2", "a").start(count_bytes)
            await publish(manager, [a], full_snapshot(5, service(dead, alive), nodes=(a,)))
            # Sizes around FIRST_BYTES, the amount that the relay reads before it connects to the
            # task.
            sizes = (0, 1, FIRST_BYTES - 1, FIRST_BYTES, FIRST_BYTES + 1, 300_000) * 2
            for amount in sizes:
                # Send it in one piece, so that it has arrived when the relay reads.
                with socket.create_connection(a.ingress()) as client:
                    client.setblocking(False)
                    await asyncio.get_running_loop().sock_sendall(client, b"x" * amount)
                    client.shutdown(socket.SHUT_WR)
                    assert await read_all(client) == b"%d" % amount
            traffic = functools.partial(web_counts, a.traffic)
            await eventually(lambda: traffic().received[CLIENT] == sum(sizes))
            await eventually(lambda: a.relay.totals.connections == 0)
            assert errors(a) == {}
            await alive.stop()

    run(loop, scenario())


def test_client_that_closes_before_task_is_connected_leaks_nothing(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            task = await FakeTask("t1", "a").start()
            await publish(manager, [a], full_snapshot(5, service(task), nodes=(a,)))
            for number in range(50):
                with socket.create_connection(a.ingress()) as client:
                    if number % 2:
                        client.send(b"hello")
                    linger = struct.pack("ii", 1, 0)
                    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
            await eventually(lambda: web_counts(a.traffic).connections == 50)
            await eventually(lambda: web_counts(a.traffic).active == 0)
            assert set(errors(a)) <= {"client_reset"}
            assert await request_name(a.ingress()) == "t1"
            await task.stop()

    run(loop, scenario())


def test_client_may_half_close_and_read_the_response(loop: str) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request = await reader.read()  # until EOF
        writer.write(b"got %d" % len(request))

    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            task = await FakeTask("t1", "a").start(respond)
            await publish(manager, [a], full_snapshot(5, service(task), nodes=(a,)))
            async with connected(a) as (reader, writer):
                writer.write(b"x" * 100_000)
                writer.write_eof()
                assert await reader.read() == b"got 100000"
            await eventually(lambda: a.relay.totals.connections == 0)
            assert errors(a) == {}
            await task.stop()

    run(loop, scenario())


def test_task_may_half_close_and_read_the_rest(loop: str) -> None:
    received: list[bytes] = []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"bye")
        writer.write_eof()
        received.append(await reader.read())

    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            task = await FakeTask("t1", "a").start(respond)
            await publish(manager, [a], full_snapshot(5, service(task), nodes=(a,)))
            async with connected(a) as (reader, writer):
                assert await reader.read() == b"bye"
                writer.write(b"y" * 100_000)
                writer.write_eof()
                await eventually(lambda: received == [b"y" * 100_000])
            await eventually(lambda: a.relay.totals.connections == 0)
            await task.stop()

    run(loop, scenario())


def test_dying_task_resets_the_client(loop: str) -> None:
    async def die(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        reset_on_close(writer)
        writer.transport.abort()

    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            task = await FakeTask("t1", "a").start(die)
            await publish(manager, [a], full_snapshot(5, service(task), nodes=(a,)))
            async with connected(a) as (reader, writer):
                writer.write(b"hello\n")
                with pytest.raises(ConnectionResetError):
                    await reader.read()
            await eventually(lambda: errors(a) == {"task_reset": 1})
            await task.stop()

    run(loop, scenario())


def test_dying_client_resets_the_task(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            observed: list[str] = []

            async def wait(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                writer.write(b"ready\n")
                try:
                    await reader.read()
                except ConnectionResetError:
                    observed.append("reset")

            task = await FakeTask("t1", "a").start(wait)
            await publish(manager, [a], full_snapshot(5, service(task), nodes=(a,)))
            async with connected(a) as (reader, writer):
                assert await reader.readline() == b"ready\n"
                reset_on_close(writer)
                writer.transport.abort()
                await eventually(lambda: observed == ["reset"])
            await task.stop()

    run(loop, scenario())


def test_slow_reader_needs_limited_memory_and_loses_nothing(loop: str) -> None:
    total = 64 * 1024 * 1024
    block = bytes(range(256)) * 256
    digest = hashlib.sha256(block * (total // len(block))).hexdigest()

    async def send_blocks(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for _ in range(total // len(block)):
            writer.write(block)
            await writer.drain()

    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            task = await FakeTask("t1", "a").start(send_blocks)
            await publish(manager, [a], full_snapshot(5, service(task), nodes=(a,)))
            observed = hashlib.sha256()
            await eventually(lambda: a.traffic.buffered_bytes)
            peak, idle = 0, a.traffic.buffered_bytes
            async with connected(a) as (reader, _):
                # Read nothing until the relay's buffers are full.
                await eventually(lambda: a.traffic.buffered_bytes > idle)
                while data := await reader.read(65536):
                    observed.update(data)
                    peak = max(peak, a.traffic.buffered_bytes)
            assert observed.hexdigest() == digest
            assert idle < peak <= idle + CHUNK_BYTES
            await eventually(lambda: a.traffic.buffered_bytes == idle)
            await task.stop()

    run(loop, scenario())


def test_least_connections_picks_the_task_with_the_fewest(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]), contextlib.AsyncExitStack() as stack:
            tasks = [await FakeTask(f"t{n}", "a").start() for n in range(1, 4)]
            web = service(*tasks, balance=Balance.LEAST_CONNECTIONS)
            await publish(manager, [a], full_snapshot(5, web, nodes=(a,)))
            connections = []
            for _ in range(6):
                reader, writer = await stack.enter_async_context(connected(a))
                connections.append(((await reader.readline()).decode().strip(), writer))
            assert sorted(name for name, _ in connections) == ["t1", "t1", "t2", "t2", "t3", "t3"]
            # The reported count lags. Wait for all six, so that a stale four cannot satisfy the
            # next wait.
            await eventually(lambda: a.relay.totals.connections == 6)
            for name, writer in connections:
                if name == "t2":
                    writer.close()
            await eventually(lambda: a.relay.totals.connections == 4)
            names = []
            for _ in range(2):
                reader, _ = await stack.enter_async_context(connected(a))
                names.append((await reader.readline()).decode().strip())
            assert names == ["t2", "t2"]
            for task in tasks:
                await task.stop()

    run(loop, scenario())


def test_removed_task_keeps_its_connections_and_gets_no_new_ones(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            old, new = await FakeTask("t1", "a").start(), await FakeTask("t2", "a").start()
            await publish(manager, [a], full_snapshot(5, service(old), nodes=(a,)))
            async with connected(a) as (reader, writer):
                assert await reader.readline() == b"t1\n"
                await publish(manager, [a], full_snapshot(6, service(new), nodes=(a,)))
                assert [await request_name(a.ingress()) for _ in range(5)] == ["t2"] * 5
                writer.write(b"still here\n")
                assert await reader.readline() == b"still here\n"
            assert len(old.peers) == 1
            await old.stop()
            await new.stop()

    run(loop, scenario())


def test_removed_service_refuses_but_keeps_open_connections(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            task = await FakeTask("t1", "a").start()
            await publish(manager, [a], full_snapshot(5, service(task), nodes=(a,)))
            async with connected(a) as (reader, writer):
                assert await reader.readline() == b"t1\n"
                await publish(manager, [a], full_snapshot(6, nodes=(a,)))
                assert await is_refused(a)
                writer.write(b"still here\n")
                assert await reader.readline() == b"still here\n"
                await task.stop()
                assert await reader.read() == b""
            await eventually(lambda: a.relay.totals.connections == 0)
            new_node = NodeEntry(node_id=NodeId("x"))
            await publish(manager, [a], full_snapshot(7, nodes=(a,), entries=(new_node,)))
            assert ("web", "ingress") not in a.traffic.services

    run(loop, scenario())


class UnresponsiveTask(FakeTask):
    """A server whose accept queue is full, so that a connect to it hangs."""

    def __init__(self, task_id: str, node_id: str) -> None:
        super().__init__(task_id, node_id)
        self._listener = socket.create_server((self.endpoint.address, TARGET), backlog=0)
        self._waiting = []
        for _ in range(3):
            waiting = socket.socket()
            waiting.setblocking(False)
            waiting.connect_ex((self.endpoint.address, TARGET))
            self._waiting.append(waiting)

    async def stop(self) -> None:
        for sock in (self._listener, *self._waiting):
            sock.close()


async def check_pending_connect_moves(
    manager: FakeManager, a: Netproxy, before: EndpointUpdate, after: EndpointUpdate
) -> None:
    """Check that a client whose connect to the first task hangs gets the second after an update."""
    await publish(manager, [a], before)
    async with connected(a) as (reader, _):
        await eventually(lambda: web_counts(a.traffic).active == 1)
        started_at = asyncio.get_running_loop().time()
        await publish(manager, [a], after)
        assert await reader.readline() == b"t2\n"
        # The update must cause the move, not the attempt's 2 s timeout.
        assert asyncio.get_running_loop().time() - started_at < 1.5


def test_pending_connect_to_a_removed_task_moves_to_another(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            unresponsive, alive = UnresponsiveTask("t1", "a"), await FakeTask("t2", "a").start()
            before = full_snapshot(5, service(unresponsive), nodes=(a,))
            await check_pending_connect_moves(
                manager, a, before, full_snapshot(6, service(alive), nodes=(a,))
            )
            await unresponsive.stop()
            await alive.stop()

    run(loop, scenario())


def test_port_in_use_is_reported_and_opened_once_released_to_services(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            task = await FakeTask("t1", "a").start()
            host_process = socket.create_server((a.host, PORT))
            await publish(manager, [a], full_snapshot(5, service(task), nodes=(a,)))
            conversation = await manager.wait_for_watcher("a")
            assert conversation.applied[-1].errors == (
                port_error("web", PORT, "Address already in use", is_held=True),
            )
            entry = replace(a.entry, service_ports=(PORT,))
            await publish(manager, [a], full_snapshot(6, service(task), entries=(entry,)))
            host_process.close()
            await eventually(lambda: conversation.applied[-1].errors == ())
            assert conversation.applied[-1].version == 6
            assert await request_name(a.ingress()) == "t1"
            await task.stop()

    run(loop, scenario())


def test_listeners_follow_the_published_ports(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            other = service(name="other", published=PORT + 1)
            await publish(manager, [a], full_snapshot(5, service(), other, nodes=(a,)))
            ports = [f"{a.host}:{port}" for port in (PORT, PORT + 1)]
            assert list(a.relay.listeners) == ports
            await publish(manager, [a], full_snapshot(6, other, nodes=(a,)))
            assert list(a.relay.listeners) == ports[1:]

    run(loop, scenario())


def test_closing_waits_for_short_connections_and_resets_the_rest(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            task = await FakeTask("t1", "a").start()
            await publish(manager, [a], full_snapshot(5, service(task), nodes=(a,)))
            async with connected(a) as (short, short_writer), connected(a) as (long, _):
                await short.readline()
                await long.readline()
                closing = asyncio.create_task(a.relay.close(0.2))
                await eventually(lambda: a.relay.listeners == ())
                assert await is_refused(a)
                short_writer.write_eof()
                assert await short.read() == b""
                with pytest.raises(ConnectionResetError):
                    await long.read()
                await closing
            assert a.relay.totals.connections == 0
            await task.stop()

    run(loop, scenario())


def test_many_simultaneous_connections_succeed(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a", "b") as (manager, [a, b]):
            tasks = [await FakeTask("t1", "a").start(), await FakeTask("t2", "b").start()]
            await publish(manager, [a, b], full_snapshot(5, service(*tasks), nodes=(a, b)))
            names = await asyncio.gather(*(request_name(a.ingress()) for _ in range(100)))
            # About half each, except for attempts that timed out on a busy machine.
            assert names.count("t1") + names.count("t2") == 100
            assert names.count("t2") >= 25
            await eventually(lambda: a.relay.totals.connections == 0)
            await eventually(lambda: b.relay.totals.connections == 0)
            await eventually(lambda: web_counts(a.traffic).active == 0)
            for task in tasks:
                await task.stop()

    run(loop, scenario())


def test_client_that_resets_before_it_is_served_leaks_nothing(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            task = await FakeTask("t1", "a").start()
            await publish(manager, [a], full_snapshot(5, service(task), nodes=(a,)))
            for _ in range(50):
                client = socket.create_connection(a.ingress())
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                client.close()
            await eventually(lambda: web_counts(a.traffic).connections == 50)
            await eventually(lambda: a.relay.totals.connections == 0)
            await eventually(lambda: web_counts(a.traffic).active == 0)
            await task.stop()

    run(loop, scenario())
