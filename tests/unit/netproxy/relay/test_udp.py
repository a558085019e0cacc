"""Tests for relaying datagrams through two real relay workers."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from typing import cast

import pytest

from skep.domain.base import NodeId, ServiceId, TaskId
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.relay.adapters.pool import Relay, RelayConfig
from skep.netproxy.relay.core.protocol import Candidate, Listener
from tests.unit.netproxy.support import (
    DEADLINE_S,
    MemoryDisk,
    MemoryTransport,
    eventually,
    fresh_host,
    make_env,
    run,
)

pytestmark = [pytest.mark.slow, pytest.mark.process, pytest.mark.usefixtures("forked_parts")]

PORT, TARGET = 15300, 15353
WORKERS = 2
# Enough clients that they almost never all land on one worker (1 in 2^31).
CLIENTS = 32


class Task(asyncio.DatagramProtocol):
    """A task that replies with its name and the payload."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.host = fresh_host()
        self.peers: list[str] = []
        self.seen: list[bytes] = []
        self._transport: asyncio.DatagramTransport | None = None

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        await loop.create_datagram_endpoint(lambda: self, (self.host, TARGET))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.DatagramTransport, transport)  # not a real subclass

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        assert self._transport is not None
        self.peers.append(addr[0])
        self.seen.append(data)
        self._transport.sendto(self.name.encode() + b":" + data, addr)

    def stop(self) -> None:
        if self._transport is not None:
            self._transport.close()


class Client:
    """A client that sends without retries."""

    def __init__(self, host: str) -> None:
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        self._socket.connect((host, PORT))

    async def request(self, data: bytes) -> bytes:
        loop = asyncio.get_running_loop()
        await loop.sock_sendall(self._socket, data)
        async with asyncio.timeout(DEADLINE_S):
            return await loop.sock_recv(self._socket, 65536)

    def close(self) -> None:
        self._socket.close()


class Node:
    def __init__(self) -> None:
        self.host = fresh_host()
        config = RelayConfig(
            node_id=NodeId("n1"),
            host=self.host,
            connection_limit=1000,
            workers=WORKERS,
            report_period_s=0.05,
        )
        self.relay = Relay(make_env(MemoryTransport({}), MemoryDisk()), config)

    async def serve(
        self, version: int, *candidates: Candidate, protocols: tuple[str, ...] = ("udp",)
    ) -> None:
        listeners = tuple(
            Listener(
                host=self.host,
                port=PORT,
                protocol=protocol,
                service_id=ServiceId("id-dns"),
                service_name="dns",
                target=TARGET,
                candidates=candidates,
            )
            for protocol in protocols
        )
        assert await self.relay.serve(listeners) == ()

    def flow_counts(self, way: str) -> tuple[int, int]:
        """Return the total number of flows and the number of active flows."""
        total = self.relay.totals.services.get(("dns", way))
        return (total.connections, total.active) if total is not None else (0, 0)


@contextlib.asynccontextmanager
async def relayed(*tasks: str) -> AsyncIterator[tuple[Node, list[Task]]]:
    node = Node()
    running = [Task(name) for name in tasks]
    try:
        for task in running:
            await task.start()
        yield node, running
    finally:
        await node.relay.close(0.0)
        for task in running:
            task.stop()


def candidate_for(task: Task) -> Candidate:
    return Candidate(task_id=TaskId(task.name), address=task.host)


@contextlib.contextmanager
def clients_of(node: Node, count: int) -> Iterator[list[Client]]:
    with contextlib.ExitStack() as stack:
        clients = [Client(node.host) for _ in range(count)]
        for client in clients:
            stack.callback(client.close)
        yield clients


async def request_all(clients: list[Client], data: bytes) -> list[bytes]:
    return [await client.request(data) for client in clients]


def names(responses: list[bytes]) -> list[bytes]:
    return [response.partition(b":")[0] for response in responses]


def test_flows_stay_with_their_worker_and_task() -> None:
    async def scenario() -> None:
        async with relayed("t1", "t2") as (node, [task1, task2]):
            await node.serve(1, candidate_for(task1), candidate_for(task2))
            with clients_of(node, CLIENTS) as clients:
                first = names(await request_all(clients, b"1"))
                for _ in range(5):
                    assert names(await request_all(clients, b"2")) == first
                await eventually(lambda: node.flow_counts("ingress_udp") == (CLIENTS, CLIENTS))
                # Each worker balances over the tasks on its own.
                assert set(first) == {b"t1", b"t2"}
                # Every worker has the new candidates when `serve` returns.
                await node.serve(2, candidate_for(task2))
                assert set(names(await request_all(clients, b"3"))) == {b"t2"}
                seen = Counter(task1.seen)
                assert b"3" not in seen

    run("asyncio", scenario())


def test_all_workers_get_flows() -> None:
    async def scenario() -> None:
        async with relayed("t1") as (node, [task]):
            await node.serve(1, candidate_for(task))
            with clients_of(node, CLIENTS) as clients:
                await request_all(clients, b"1")
                await eventually(lambda: node.flow_counts("ingress_udp")[1] == CLIENTS)
                victim = node.relay.worker_pids[0]
                os.kill(victim, signal.SIGKILL)
                await eventually(lambda: 0 < node.flow_counts("ingress_udp")[1] < CLIENTS)
                await eventually(lambda: victim not in node.relay.worker_pids)
                # The replacement serves the same clients. In the meantime, their datagrams wait in
                # the socket, which outlives the worker.
                assert set(names(await request_all(clients, b"2"))) == {b"t1"}

    run("asyncio", scenario())


def test_tcp_and_udp_ports_are_separate() -> None:
    async def respond(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"by tcp\n")
        writer.close()
        await writer.wait_closed()

    async def request_over_tcp(host: str) -> bytes:
        reader, writer = await asyncio.open_connection(host, PORT)
        line = await reader.readline()
        writer.close()
        await writer.wait_closed()
        return line

    async def scenario() -> None:
        async with relayed("t1") as (node, [task]):
            server = await asyncio.start_server(respond, task.host, TARGET)
            with clients_of(node, 1) as [client]:
                await node.serve(1, candidate_for(task))
                assert f"{node.host}:{PORT}/udp" in node.relay.listeners
                assert await client.request(b"1") == b"t1:1"
                with pytest.raises(ConnectionRefusedError):
                    await request_over_tcp(node.host)
                await node.serve(2, candidate_for(task), protocols=("tcp", "udp"))
                assert await request_over_tcp(node.host) == b"by tcp\n"
                assert await client.request(b"2") == b"t1:2"
                await node.serve(3, candidate_for(task), protocols=("tcp",))
                assert await request_over_tcp(node.host) == b"by tcp\n"
                with pytest.raises(ConnectionRefusedError):
                    await client.request(b"3")
            server.close()
            await server.wait_closed()

    run("asyncio", scenario())


def test_port_in_use_is_an_error_and_not_shared() -> None:
    async def scenario() -> None:
        async with relayed("t1") as (node, [task]):
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as foreign_socket:
                foreign_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
                foreign_socket.bind((node.host, PORT))
                with pytest.raises(AssertionError, match="Address already in use"):
                    await node.serve(1, candidate_for(task))
            # No service publishes the port for a moment.
            node.relay.set_services(ClusterSnapshot())
            await node.serve(2, candidate_for(task))
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as foreign_socket:
                foreign_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                with pytest.raises(OSError, match="Address already in use"):
                    foreign_socket.bind((node.host, PORT))

    run("asyncio", scenario())
