"""Tests for streams over real sockets."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest
import uvloop

from skep.errors import CallError, Code, Rejected, StreamBroken
from skep.rpc import tcp
from skep.rpc.tcp import TcpTransport
from skep.runtime.env import Service, Stream
from tests.support.silent_clients import overfill

LIMIT = 1_000_000
DEADLINE_S = 60.0
IP_MINTTL = 21


def run(
    test: Coroutine[Any, Any, None],
    loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None,
) -> None:
    async def with_timeout() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await test

    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(with_timeout())


async def echo(stream: Stream) -> None:
    while (frame := await stream.receive()) is not None:
        await stream.send(frame)


async def reject(_stream: Stream) -> None:
    raise CallError(Code.FAILED_PRECONDITION, "not now", {"leader": "m2"})


SERVICE = Service(streams={"echo": echo, "refuse": reject})


@pytest.mark.parametrize("kind", ["tcp", "unix", pytest.param("ipv6", marks=pytest.mark.host)])
@pytest.mark.parametrize("loop_factory", [None, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_frames_are_echoed_in_order(
    kind: str, loop_factory: Callable[[], asyncio.AbstractEventLoop] | None, tmp_path: Path
) -> None:
    addresses = {"tcp": "127.0.0.1:0", "unix": f"unix:{tmp_path}/s", "ipv6": "[::1]:0"}

    async def test() -> None:
        transport = TcpTransport(LIMIT)
        listener = await transport.listen(addresses[kind], SERVICE)
        stream = await transport.channel(listener.address).open("echo", deadline_s=1.0)
        frames = [bytes([n % 256]) * size for n, size in enumerate((0, 1, 70_000, LIMIT))]
        for frame in frames:
            await stream.send(frame)
            assert await stream.receive() == frame
        await stream.close()
        await listener.close()

    run(test(), loop_factory)


@pytest.mark.slow
def test_slow_reader_applies_backpressure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp, "RECEIVE_LIMIT_BYTES", 200_000)
    monkeypatch.setattr(tcp, "SEND_LIMIT_BYTES", 100_000)
    sent = 0
    start_reading = asyncio.Event()

    async def slow(stream: Stream) -> None:
        await start_reading.wait()
        for _ in range(1_000):
            assert await stream.receive() == bytes(50_000)

    async def test() -> None:
        nonlocal sent
        transport = TcpTransport(LIMIT)
        listener = await transport.listen("127.0.0.1:0", Service(streams={"slow": slow}))
        stream = await transport.channel(listener.address).open("slow", deadline_s=1.0)

        async def send_all() -> None:
            nonlocal sent
            for _ in range(1_000):
                await stream.send(bytes(50_000))
                sent += 1

        sending = asyncio.create_task(send_all())
        before = -1
        while sent != before:
            before = sent
            await asyncio.sleep(0.1)
        assert sent < 1_000
        start_reading.set()
        await sending
        assert await stream.receive() is None
        await listener.close()

    run(test())


def test_closed_stream_differs_from_broken_stream() -> None:
    outcomes: asyncio.Queue[str] = asyncio.Queue()

    async def record_outcome(stream: Stream) -> None:
        try:
            outcomes.put_nowait("closed" if await stream.receive() is None else "frame")
        except StreamBroken:
            outcomes.put_nowait("broken")

    async def test() -> None:
        transport = TcpTransport(LIMIT)
        listener = await transport.listen("127.0.0.1:0", Service(streams={"note": record_outcome}))
        channel = transport.channel(listener.address)
        stream = await channel.open("note", deadline_s=1.0)
        await stream.close()
        host, port = listener.address.split(":")
        _, writer = await asyncio.open_connection(host, int(port))
        writer.write(struct.pack(">IB", 4, 1) + b"note")
        writer.close()
        assert sorted([await outcomes.get(), await outcomes.get()]) == ["broken", "closed"]
        with pytest.raises(StreamBroken):
            await stream.send(b"x")
        await listener.close()

    run(test())


def test_idle_stream_breaks_when_the_peer_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp, "TCP_USER_TIMEOUT_MS", 1000)
    monkeypatch.setattr(tcp, "KEEPALIVE_S", 1)

    async def test() -> None:
        is_waiting, is_broken = asyncio.Event(), asyncio.Event()

        async def wait(stream: Stream) -> None:
            is_waiting.set()
            try:
                await stream.receive()
            except StreamBroken:
                is_broken.set()

        listener = await TcpTransport(LIMIT).listen("127.0.0.1:0", Service(streams={"wait": wait}))
        host, _, port = listener.address.partition(":")
        with socket.create_connection((host, int(port))) as peer:
            peer.sendall(struct.pack(">IB", 4, 1) + b"wait")
            await is_waiting.wait()
            # The peer now drops all packets silently, like a machine that has lost power.
            peer.setsockopt(socket.IPPROTO_IP, IP_MINTTL, 255)
            await is_broken.wait()
        await listener.close()

    run(test())


def test_handler_error_reaches_the_caller() -> None:
    async def test() -> None:
        transport = TcpTransport(LIMIT)
        listener = await transport.listen("127.0.0.1:0", SERVICE)
        for method, code in (
            ("refuse", Code.FAILED_PRECONDITION),
            ("no such", Code.UNIMPLEMENTED),
        ):
            stream = await transport.channel(listener.address).open(method, deadline_s=1.0)
            with pytest.raises(CallError) as caught:
                await stream.receive()
            assert caught.value.code is code
        await listener.close()

    run(test())


def test_closed_listener_is_unavailable() -> None:
    async def test() -> None:
        transport = TcpTransport(LIMIT)
        listener = await transport.listen("127.0.0.1:0", SERVICE)
        await listener.close()
        with pytest.raises(CallError) as caught:
            await transport.channel(listener.address).open("echo", deadline_s=1.0)
        assert caught.value.code is Code.UNAVAILABLE

    run(test())


@pytest.mark.parametrize(
    "garbage", [b"GET / HTTP/1.1\r\n\r\n", b"\xff" * 100, struct.pack(">IB", 3, 0) + b"abc"]
)
def test_garbage_closes_only_that_connection(garbage: bytes) -> None:
    async def test() -> None:
        transport = TcpTransport(LIMIT)
        listener = await transport.listen("127.0.0.1:0", SERVICE)
        host, port = listener.address.split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(garbage)
        await reader.read()
        writer.close()
        stream = await transport.channel(listener.address).open("echo", deadline_s=1.0)
        await stream.send(b"still here")
        assert await stream.receive() == b"still here"
        await stream.close()
        await listener.close()

    run(test())


def test_invalid_address_is_rejected() -> None:
    with pytest.raises(Rejected, match="host:port"):
        run(TcpTransport(LIMIT).listen("nowhere", SERVICE))  # type: ignore[arg-type]


def test_silent_connections_do_not_displace_a_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp, "HANDSHAKE_DEADLINE_S", DEADLINE_S)
    monkeypatch.setattr(tcp, "OPEN_DEADLINE_S", DEADLINE_S)

    async def test() -> None:
        transport = TcpTransport(LIMIT)
        listener = await transport.listen("127.0.0.1:0", SERVICE)
        stream = await transport.channel(listener.address).open("echo", deadline_s=DEADLINE_S)
        for frame in (b"before", b"between"):
            await stream.send(frame)
            assert await stream.receive() == frame
            await asyncio.to_thread(overfill, int(listener.address.rpartition(":")[2]))
        await stream.close()
        await listener.close()

    run(test())
