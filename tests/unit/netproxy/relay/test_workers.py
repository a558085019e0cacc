"""The relay's worker processes: configuration and replacement."""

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
    of_web,
    request_name,
    run,
)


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


async def serve(of: Relay, *listeners: Listener) -> tuple[str, ...]:
    return await of.serve([replace(each, host=of.config.host) for each in listeners])


@asynccontextmanager
async def relay(workers: int = 1, limit: int = 1000) -> AsyncIterator[Relay]:
    config = RelayConfig(
        node_id=NodeId("a"),
        host=fresh_host(),
        connection_limit=limit,
        workers=workers,
        report_period_s=REPORT_PERIOD_S,
    )
    made = Relay(make_env(MemoryTransport({}), MemoryDisk()), config)
    try:
        yield made
    finally:
        await made.close(0.0)
        assert made.totals.connections == 0


def ingress(of: Relay) -> tuple[str, int]:
    return of.config.host, PORT


async def first_bytes(of: socket.socket) -> bytes:
    """Return the first data a client receives, then close it."""
    with of:
        of.setblocking(False)
        return await asyncio.get_running_loop().sock_recv(of, 100)


def is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def test_killed_worker_is_replaced_and_no_waiting_client_is_lost() -> None:
    async def scenario() -> None:
        task = await FakeTask("t1", "a").start()
        async with relay() as of, asyncio.timeout(DEADLINE_S):
            assert await serve(of, web(task)) == ()
            reader, writer = await asyncio.open_connection(*ingress(of))
            assert await reader.readline() == b"t1\n"
            await eventually(lambda: of_web(of.totals).connections == 1)
            [pid] = of.worker_pids
            suspend(pid)  # so that the dying worker doesn't accept these
            waiting = [socket.create_connection(ingress(of)) for _ in range(20)]
            os.kill(pid, signal.SIGKILL)
            # Its connections end with a reset, never with what looks like an orderly end.
            with pytest.raises(ConnectionResetError):
                await reader.read()
            for client in waiting:
                assert await first_bytes(client) == b"t1\n"
            assert not is_running(pid)
            assert of.restarts == 1
            assert await serve(of, web(task)) == ()
            await eventually(lambda: of_web(of.totals).connections == 21)
            await eventually(lambda: of_web(of.totals).active == 0)
            writer.close()
        await task.stop()

    run("uvloop", scenario())


def test_hanging_worker_is_reported_killed_and_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay_module, "ANSWER_S", 0.3)

    async def scenario() -> None:
        old, new = await FakeTask("t1", "a").start(), await FakeTask("t2", "a").start()
        async with relay() as of, asyncio.timeout(DEADLINE_S):
            assert await serve(of, web(old)) == ()
            [pid] = of.worker_pids
            suspend(pid)
            errors = await serve(of, web(new))
            assert errors == ("relay worker 0 did not respond within 0.3 s; restarting it",)
            # It may not have received the last update, so it must be gone when apply returns.
            assert not is_running(pid)
            assert await request_name(ingress(of)) == "t2"
            assert await serve(of, web(new)) == ()
        await old.stop()
        await new.stop()

    run("uvloop", scenario())


def test_workers_share_a_port_and_their_counts_are_summed() -> None:
    async def scenario() -> None:
        task = await FakeTask("t1", "a").start()
        async with relay(workers=3) as of, asyncio.timeout(DEADLINE_S):
            assert await serve(of, web(task)) == ()
            assert len(set(of.worker_pids)) == 3
            assert (
                await asyncio.gather(*(request_name(ingress(of)) for _ in range(90))) == ["t1"] * 90
            )
            await eventually(lambda: of_web(of.totals).connections == 90)
            await eventually(lambda: of_web(of.totals).active == 0)
            shares = [held.counts for held in of.totals._workers.values()]
            assert all(counts[("web", "ingress")].connections > 5 for counts in shares)
            assert sum(of_web(of.totals).latencies) == 90
            # No worker uses a removed task, and all close a removed port.
            assert await serve(of, web()) == ()
            assert {await request_name(ingress(of)) for _ in range(20)} == {""}
            assert await serve(of) == ()
            for _ in range(20):
                with pytest.raises(ConnectionRefusedError):
                    await asyncio.open_connection(*ingress(of))
        await task.stop()

    run("uvloop", scenario())


@pytest.mark.parametrize("protocol", [TCP, UDP])
@pytest.mark.parametrize("count", [1, 3])
def test_port_is_never_shared_with_other_processes(count: int, protocol: str) -> None:
    address = Key(fresh_host(), PORT, protocol)
    ours, theirs = ListenerSockets(count), ListenerSockets(count)
    ours.open(address)
    with pytest.raises(OSError, match="in use"):
        theirs.open(address)
    stranger = socket.socket(type=socket.SOCK_STREAM if protocol == TCP else socket.SOCK_DGRAM)
    stranger.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    if count == 1 or os.geteuid() == 0:
        with pytest.raises(OSError, match="in use"):
            stranger.bind(address.address)
    ours.close(address)
    stranger.bind(address.address)
    if protocol == TCP:
        stranger.listen()
    with pytest.raises(OSError, match="in use"):
        ours.open(address)
    assert ours.addresses == ()
    stranger.close()


@pytest.mark.parametrize("protocol", [TCP, UDP])
def test_nodes_of_a_machine_share_an_explicit_address(protocol: str) -> None:
    # The second one isn't an address of this machine, but may become one.
    for host in (fresh_host(), "192.0.2.7", "2001:db8::7"):
        address = Key(host, PORT, protocol)
        ours, theirs = ListenerSockets(2), ListenerSockets(1)
        ours.open(address, is_shared=True)
        theirs.open(address, is_shared=True)
        with pytest.raises(OSError, match=r"in use|assign"):
            ListenerSockets(1).open(address)
        ours.close(address)
        theirs.close(address)


def test_ipv6_listener_takes_only_ipv6() -> None:
    both = ListenerSockets(2)
    any_port = Key("::1", 0)
    both.open(any_port)
    port = both.of(0, any_port).getsockname()[1]
    both.close(any_port)
    both.open(Key("::", port))
    both.open(Key("0.0.0.0", port))
    with socket.create_connection(("::1", port)):
        pass
    for address in both.addresses:
        both.close(address)


def test_fifty_megabytes_each_way_arrive_unchanged() -> None:
    block = bytes(range(256)) * 1024
    blocks = 200
    whole = hashlib.sha256(block * blocks).hexdigest()

    async def pour(writer: asyncio.StreamWriter) -> None:
        for _ in range(blocks):
            writer.write(block)
            await writer.drain()
        writer.write_eof()

    async def swallow(reader: asyncio.StreamReader) -> str:
        seen = hashlib.sha256()
        while data := await reader.read(1 << 18):
            seen.update(data)
        return seen.hexdigest()

    received: list[str] = []

    async def both_ways(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        _, digest = await asyncio.gather(pour(writer), swallow(reader))
        received.append(digest)

    async def scenario() -> None:
        task = await FakeTask("t1", "a").start(both_ways)
        async with relay() as of, asyncio.timeout(60.0):
            await serve(of, web(task))
            reader, writer = await asyncio.open_connection(*ingress(of))
            _, digest = await asyncio.gather(pour(writer), swallow(reader))
            writer.close()
            await eventually(lambda: received)
            assert [digest, *received] == [whole] * 2
            await eventually(lambda: of.totals.connections == 0)
            counts = of_web(of.totals)
            assert (counts.received, counts.errors) == ([len(block) * blocks] * 2, {})
        await task.stop()

    run("uvloop", scenario())


def test_connections_over_the_limit_are_refused_and_counted() -> None:
    async def scenario() -> None:
        task = await FakeTask("t1", "a").start()
        async with relay(limit=2) as of, asyncio.timeout(DEADLINE_S):
            await serve(of, web(task))
            held = [await asyncio.open_connection(*ingress(of)) for _ in range(2)]
            for reader, _ in held:
                assert await reader.readline() == b"t1\n"
            assert await request_name(ingress(of)) == ""
            await eventually(lambda: of.totals.connections == 2)
            for _, each in held:
                each.close()
            await eventually(lambda: of.totals.connections == 0)
            assert await request_name(ingress(of)) == "t1"
            await eventually(lambda: of_web(of.totals).errors == {"too_many": 1})
        await task.stop()

    run("uvloop", scenario())


def test_failing_task_is_skipped_and_counted() -> None:
    async def scenario() -> None:
        dead, alive = FakeTask("t1", "a"), await FakeTask("t2", "a").start()
        async with relay() as of, asyncio.timeout(DEADLINE_S):
            await serve(of, web(dead, alive))
            assert [await request_name(ingress(of)) for _ in range(10)] == ["t2"] * 10
            await eventually(lambda: of_web(of.totals).connections == 10)
            assert of_web(of.totals).ejections == 1
        await alive.stop()

    run("uvloop", scenario())


# ---------------------------------------------------------------------------- the PROXY protocol


class ProxyHeaderTask(FakeTask):
    """A task that answers with the addresses of the PROXY header and echoes the rest."""

    async def send_name_then_echo(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        data = b""
        while (parsed := proxy_protocol.parse(data)) is None:
            data += await reader.read(1)
        writer.write(f"{parsed.source} {parsed.destination}\n".encode())
        writer.write(await reader.readline())
        writer.write_eof()


async def add(of: Relay, listener: protocol.Listener) -> None:
    """Open an additional listener."""
    of._sockets.open(listener.key)
    for worker in of._workers.values():
        worker.send_listeners([(listener.key, of._sockets.of(worker.number, listener.key))])
        change = Apply(changed=(listener,))
        assert await of._answer(worker, worker.ask(change)) == ()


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
        async with relay() as of, asyncio.timeout(DEADLINE_S):
            await serve(of)
            host, _ = ingress(of)
            await add(of, proxying(task, host, sends_proxy=version))
            reader, writer = await asyncio.open_connection(host, PORT)
            writer.write(b"hello\n")
            ours = writer.get_extra_info("sockname")
            assert await reader.readline() == f"{ours} {(host, PORT)}\n".encode()
            assert await reader.read() == b"hello\n"
            writer.close()
        await task.stop()

    run("asyncio", scenario())


def test_proxy_header_of_a_client_is_passed_on() -> None:
    async def scenario() -> None:
        task = await ProxyHeaderTask("t1", "a").start()
        async with relay() as of, asyncio.timeout(DEADLINE_S):
            await serve(of)
            host, _ = ingress(of)
            await add(of, proxying(task, host, sends_proxy="v2", accepts_proxy=True))
            source, destination = ("10.1.2.3", 5), ("10.9.9.9", 443)
            reader, writer = await asyncio.open_connection(host, PORT)
            writer.write(proxy_protocol.encode("v1", source, destination) + b"hello\n")
            assert await reader.readline() == f"{source} {destination}\n".encode()
            assert await reader.read() == b"hello\n"
            writer.close()
            # Any other client is disconnected before a task is connected.
            reader, writer = await asyncio.open_connection(host, PORT)
            writer.write(b"GET / HTTP/1.1\r\n\r\n")
            with pytest.raises(ConnectionResetError):
                await reader.read()
            writer.close()
            assert len(task.peers) == 1
            await eventually(lambda: of_web(of.totals).errors == {"no_header": 1})
        await task.stop()

    run("asyncio", scenario())
