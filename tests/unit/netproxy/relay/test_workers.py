"""Tests for configuring and replacing the relay's worker processes."""

from __future__ import annotations

import asyncio
import hashlib
import os
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from skep.domain.base import NodeId, ServiceId, TaskId, replace
from skep.netproxy.relay.adapters import pool as relay_module
from skep.netproxy.relay.adapters.listeners import ListenerSockets
from skep.netproxy.relay.adapters.pool import Relay, RelayConfig
from skep.netproxy.relay.core import protocol, proxy_protocol
from skep.netproxy.relay.core.protocol import TCP, UDP, Apply, Candidate, Key, Listener
from tests.support.suspended import suspend
from tests.unit.netproxy.support import (
    DEADLINE_S,
    PORT,
    REPORT_PERIOD_S,
    TARGET,
    FakeTask,
    MemoryDisk,
    MemoryTransport,
    eventually,
    fresh_host,
    make_env,
    request_name,
    run,
    web_counts,
)

pytestmark = pytest.mark.slow


def web(*tasks: FakeTask) -> Listener:
    """Return a listener for `serve`, which sets its host."""
    return Listener(
        host="",
        port=PORT,
        service_id=ServiceId("id-web"),
        service_name="web",
        target=TARGET,
        candidates=tuple(
            Candidate(task_id=task.endpoint.task_id, address=task.endpoint.address)
            for task in tasks
        ),
    )


async def serve(relay: Relay, *listeners: Listener) -> tuple[str, ...]:
    errors = await relay.serve(
        [replace(listener, host=relay.config.host) for listener in listeners]
    )
    return tuple(map(str, errors))


@asynccontextmanager
async def running_relay(
    workers: int = 1, limit: int = 1000, *, start_on_demand: bool = False
) -> AsyncIterator[Relay]:
    config = RelayConfig(
        node_id=NodeId("a"),
        host=fresh_host(),
        connection_limit=limit,
        workers=workers,
        report_period_s=REPORT_PERIOD_S,
        start_on_demand=start_on_demand,
    )
    relay = Relay(make_env(MemoryTransport({}), MemoryDisk()), config)
    try:
        yield relay
    finally:
        await relay.close(0.0)
        assert relay.totals.connections == 0


def ingress(relay: Relay) -> tuple[str, int]:
    return relay.config.host, PORT


async def first_bytes(relay: socket.socket) -> bytes:
    """Return the first data that a client receives, then close the client."""
    with relay:
        relay.setblocking(False)
        return await asyncio.get_running_loop().sock_recv(relay, 100)


def is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def test_workers_start_for_the_first_clients_and_lose_none() -> None:
    async def scenario() -> None:
        task = await FakeTask("t1", "a").start()
        async with running_relay(2, start_on_demand=True) as relay, asyncio.timeout(DEADLINE_S):
            # The second listener reuses the descriptors of the first.
            for listeners in ([web()], [], [web()], [web(task)]):
                assert await serve(relay, *listeners) == ()
            assert (relay.worker_count, len(relay.worker_pids)) == (0, 0)
            for client in [socket.create_connection(ingress(relay)) for _ in range(20)]:
                assert await first_bytes(client) == b"t1\n"
            assert (relay.worker_count, len(relay.worker_pids)) == (2, 2)
        await task.stop()

    run("uvloop", scenario())


def test_workers_start_immediately_for_a_port_that_depends_on_them() -> None:
    async def scenario() -> None:
        async with running_relay(start_on_demand=True) as relay, asyncio.timeout(DEADLINE_S):
            assert await serve(relay, web()) == ()
            assert await serve(relay, replace(web(), sends_proxy="v1")) == ()
            assert len(relay.worker_pids) == 1

    run("uvloop", scenario())


def test_killed_worker_is_replaced_and_no_waiting_client_is_lost() -> None:
    async def scenario() -> None:
        task = await FakeTask("t1", "a").start()
        async with running_relay() as relay, asyncio.timeout(DEADLINE_S):
            assert await serve(relay, web(task)) == ()
            reader, writer = await asyncio.open_connection(*ingress(relay))
            assert await reader.readline() == b"t1\n"
            await eventually(lambda: web_counts(relay.totals).connections == 1)
            [pid] = relay.worker_pids
            suspend(pid)  # so that the dying worker doesn't accept these
            waiting = [socket.create_connection(ingress(relay)) for _ in range(20)]
            os.kill(pid, signal.SIGKILL)
            # Its connections are reset, and never appear to close normally.
            with pytest.raises(ConnectionResetError):
                await reader.read()
            for client in waiting:
                assert await first_bytes(client) == b"t1\n"
            assert not is_running(pid)
            assert relay.restarts == 1
            assert await serve(relay, web(task)) == ()
            await eventually(lambda: web_counts(relay.totals).connections == 21)
            await eventually(lambda: web_counts(relay.totals).active == 0)
            writer.close()
        await task.stop()

    run("uvloop", scenario())


def test_hanging_worker_is_reported_killed_and_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay_module, "RESPONSE_TIMEOUT_S", 0.3)

    async def scenario() -> None:
        old, new = await FakeTask("t1", "a").start(), await FakeTask("t2", "a").start()
        async with running_relay() as relay, asyncio.timeout(DEADLINE_S):
            assert await serve(relay, web(old)) == ()
            [pid] = relay.worker_pids
            suspend(pid)
            errors = await serve(relay, web(new))
            assert errors == (
                "published ports: relay worker 0 did not respond within 0.3 s; restarting it",
            )
            # It may not have received the last update, so it must be gone when apply returns.
            assert not is_running(pid)
            assert await request_name(ingress(relay)) == "t2"
            assert await serve(relay, web(new)) == ()
        await old.stop()
        await new.stop()

    run("uvloop", scenario())


def test_workers_share_a_port_and_their_counts_are_summed() -> None:
    async def scenario() -> None:
        task = await FakeTask("t1", "a").start()
        async with running_relay(workers=3) as relay, asyncio.timeout(DEADLINE_S):
            assert await serve(relay, web(task)) == ()
            assert len(set(relay.worker_pids)) == 3
            assert (
                await asyncio.gather(*(request_name(ingress(relay)) for _ in range(90)))
                == ["t1"] * 90
            )
            await eventually(lambda: web_counts(relay.totals).connections == 90)
            await eventually(lambda: web_counts(relay.totals).active == 0)
            shares = [held.counts for held in relay.totals._workers.values()]
            assert all(counts[("web", "ingress")].connections > 5 for counts in shares)
            assert sum(web_counts(relay.totals).latencies) == 90
            # No worker uses a removed task, and all close a removed port.
            assert await serve(relay, web()) == ()
            assert {await request_name(ingress(relay)) for _ in range(20)} == {""}
            assert await serve(relay) == ()
            for _ in range(20):
                with pytest.raises(ConnectionRefusedError):
                    await asyncio.open_connection(*ingress(relay))
        await task.stop()

    run("uvloop", scenario())


@pytest.mark.process
@pytest.mark.parametrize("protocol", [TCP, UDP])
@pytest.mark.parametrize("count", [1, 3])
def test_port_is_never_shared_with_other_processes(count: int, protocol: str) -> None:
    address = Key(fresh_host(), PORT, protocol)
    ours, theirs = ListenerSockets(count), ListenerSockets(count)
    ours.open(address)
    with pytest.raises(OSError, match="in use"):
        theirs.open(address)
    foreign_socket = socket.socket(
        type=socket.SOCK_STREAM if protocol == TCP else socket.SOCK_DGRAM
    )
    foreign_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    if count == 1 or os.geteuid() == 0:
        with pytest.raises(OSError, match="in use"):
            foreign_socket.bind(address.address)
    ours.close(address)
    foreign_socket.bind(address.address)
    if protocol == TCP:
        foreign_socket.listen()
    with pytest.raises(OSError, match="in use"):
        ours.open(address)
    assert ours.addresses == ()
    foreign_socket.close()


@pytest.mark.parametrize("protocol", [TCP, UDP])
def test_nodes_of_a_machine_share_an_explicit_address(protocol: str) -> None:
    # The last two are not addresses of this machine, but could be assigned later.
    for host in (fresh_host(), "192.0.2.7", "2001:db8::7"):
        address = Key(host, PORT, protocol)
        ours, theirs = ListenerSockets(2), ListenerSockets(1)
        ours.open(address, shared=True)
        theirs.open(address, shared=True)
        with pytest.raises(OSError, match=r"in use|assign"):
            ListenerSockets(1).open(address)
        ours.close(address)
        theirs.close(address)


@pytest.mark.host
def test_ipv6_listener_accepts_only_ipv6() -> None:
    listeners = ListenerSockets(2)
    any_port = Key("::1", 0)
    listeners.open(any_port)
    port = listeners.get(0, any_port).getsockname()[1]
    listeners.close(any_port)
    listeners.open(Key("::", port))
    listeners.open(Key("0.0.0.0", port))
    with socket.create_connection(("::1", port)):
        pass
    for address in listeners.addresses:
        listeners.close(address)


def test_fifty_megabytes_each_way_arrive_unchanged() -> None:
    block = bytes(range(256)) * 1024
    blocks = 200
    expected_digest = hashlib.sha256(block * blocks).hexdigest()

    async def send_blocks(writer: asyncio.StreamWriter) -> None:
        for _ in range(blocks):
            writer.write(block)
            await writer.drain()
        writer.write_eof()

    async def read_digest(reader: asyncio.StreamReader) -> str:
        hasher = hashlib.sha256()
        while data := await reader.read(1 << 18):
            hasher.update(data)
        return hasher.hexdigest()

    received: list[str] = []

    async def both_ways(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        _, digest = await asyncio.gather(send_blocks(writer), read_digest(reader))
        received.append(digest)

    async def scenario() -> None:
        task = await FakeTask("t1", "a").start(both_ways)
        async with running_relay() as relay, asyncio.timeout(60.0):
            await serve(relay, web(task))
            reader, writer = await asyncio.open_connection(*ingress(relay))
            _, digest = await asyncio.gather(send_blocks(writer), read_digest(reader))
            writer.close()
            await eventually(lambda: received)
            assert [digest, *received] == [expected_digest] * 2
            await eventually(lambda: relay.totals.connections == 0)
            counts = web_counts(relay.totals)
            assert (counts.received, counts.errors) == ([len(block) * blocks] * 2, {})
        await task.stop()

    run("uvloop", scenario())


def test_connections_over_the_limit_are_rejected_and_counted() -> None:
    async def scenario() -> None:
        task = await FakeTask("t1", "a").start()
        async with running_relay(limit=2) as relay, asyncio.timeout(DEADLINE_S):
            await serve(relay, web(task))
            connections = [await asyncio.open_connection(*ingress(relay)) for _ in range(2)]
            for reader, _ in connections:
                assert await reader.readline() == b"t1\n"
            assert await request_name(ingress(relay)) == ""
            await eventually(lambda: relay.totals.connections == 2)
            for _, writer in connections:
                writer.close()
            await eventually(lambda: relay.totals.connections == 0)
            assert await request_name(ingress(relay)) == "t1"
            await eventually(lambda: web_counts(relay.totals).errors == {"too_many": 1})
        await task.stop()

    run("uvloop", scenario())


def test_failing_task_is_skipped_and_counted() -> None:
    async def scenario() -> None:
        dead, alive = FakeTask("t1", "a"), await FakeTask("t2", "a").start()
        async with running_relay() as relay, asyncio.timeout(DEADLINE_S):
            await serve(relay, web(dead, alive))
            assert [await request_name(ingress(relay)) for _ in range(10)] == ["t2"] * 10
            await eventually(lambda: web_counts(relay.totals).connections == 10)
            assert web_counts(relay.totals).ejections == 1
        await alive.stop()

    run("uvloop", scenario())


# ---------------------------------------------------------------------------- the PROXY protocol


class ProxyHeaderTask(FakeTask):
    """A task that responds with the addresses in the PROXY header and echoes the rest."""

    async def send_name_then_echo(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        data = b""
        while (parsed := proxy_protocol.parse(data)) is None:
            data += await reader.read(1)
        writer.write(f"{parsed.source} {parsed.destination}\n".encode())
        writer.write(await reader.readline())
        writer.write_eof()


async def add_listener(relay: Relay, listener: protocol.Listener) -> None:
    """Open an additional listener."""
    relay._sockets.open(listener.key)
    for worker in relay._workers.values():
        worker.send_listeners([(listener.key, relay._sockets.get(worker.number, listener.key))])
        change = Apply(changed=(listener,))
        assert await relay._wait_for_ack(worker, worker.send_apply(change)) == ()


def proxying(task: FakeTask, host: str, **settings: object) -> protocol.Listener:
    return protocol.Listener(
        host=host,
        port=PORT,
        service_id=ServiceId("id-web"),
        service_name="web",
        target=TARGET,
        candidates=(protocol.Candidate(task_id=TaskId(task.name), address=task.endpoint.address),),
        **settings,  # type: ignore[arg-type]
    )


@pytest.mark.parametrize("version", ["v1", "v2"])
def test_task_gets_the_addresses_of_the_client(version: str) -> None:
    async def scenario() -> None:
        task = await ProxyHeaderTask("t1", "a").start()
        async with running_relay() as relay, asyncio.timeout(DEADLINE_S):
            await serve(relay)
            host, _ = ingress(relay)
            await add_listener(relay, proxying(task, host, sends_proxy=version))
            reader, writer = await asyncio.open_connection(host, PORT)
            writer.write(b"hello\n")
            ours = writer.get_extra_info("sockname")
            assert await reader.readline() == f"{ours} {(host, PORT)}\n".encode()
            assert await reader.read() == b"hello\n"
            writer.close()
        await task.stop()

    run("asyncio", scenario())


def test_proxy_header_of_a_client_is_forwarded() -> None:
    async def scenario() -> None:
        task = await ProxyHeaderTask("t1", "a").start()
        async with running_relay() as relay, asyncio.timeout(DEADLINE_S):
            await serve(relay)
            host, _ = ingress(relay)
            await add_listener(relay, proxying(task, host, sends_proxy="v2", accepts_proxy=True))
            source, destination = ("10.1.2.3", 5), ("10.9.9.9", 443)
            reader, writer = await asyncio.open_connection(host, PORT)
            writer.write(proxy_protocol.encode("v1", source, destination) + b"hello\n")
            assert await reader.readline() == f"{source} {destination}\n".encode()
            assert await reader.read() == b"hello\n"
            writer.close()
            # A client without a header is disconnected before the relay connects to a task.
            reader, writer = await asyncio.open_connection(host, PORT)
            writer.write(b"GET / HTTP/1.1\r\n\r\n")
            with pytest.raises(ConnectionResetError):
                await reader.read()
            writer.close()
            assert len(task.peers) == 1
            await eventually(lambda: web_counts(relay.totals).errors == {"no_header": 1})
        await task.stop()

    run("asyncio", scenario())


@pytest.mark.parametrize(
    ("host", "destination"),
    [("0.0.0.0", "127.0.0.9"), pytest.param("::", "::1", marks=pytest.mark.host)],
)
def test_datagram_that_starts_the_workers_gets_a_response(host: str, destination: str) -> None:
    async def scenario(task: socket.socket, client: socket.socket) -> None:
        task.bind((fresh_host(), 0))
        address, target = task.getsockname()
        with socket.socket(client.family, socket.SOCK_DGRAM) as unused:
            unused.bind((host, 0))
            port = unused.getsockname()[1]
        candidates = (Candidate(task_id=TaskId("t1"), address=address),)
        listener = replace(
            web(), host=host, port=port, protocol=UDP, target=target, candidates=candidates
        )
        async with running_relay(2, start_on_demand=True) as relay:
            assert await relay.serve([listener]) == ()
            client.connect((destination, port))
            client.send(b"first")
            task.sendto(*await asyncio.to_thread(task.recvfrom, 16))
            assert await asyncio.to_thread(client.recv, 16) == b"first"

    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with (
        socket.socket(type=socket.SOCK_DGRAM) as task,
        socket.socket(family, socket.SOCK_DGRAM) as client,
    ):
        task.settimeout(DEADLINE_S)
        client.settimeout(DEADLINE_S)
        run("uvloop", scenario(task, client))
