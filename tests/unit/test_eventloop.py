"""All that gRPC has done is handled in one turn of the event loop."""

from __future__ import annotations

import asyncio
import functools
import socket
from collections.abc import Callable

import pytest
import uvloop

from skep.rpc import eventloop
from skep.rpc.transport import GrpcTransport
from skep.runtime.env import Service


def test_what_has_piled_up_is_handled_once() -> None:
    """Bytes stand for events, of which each turn handles all but reads one."""
    handled = []

    async def body() -> None:
        reader, writer = socket.socketpair()
        done = asyncio.Event()

        def _handle_events(source: socket.socket) -> None:
            handled.append(source.recv(1))
            done.set()

        with reader, writer:
            loop = asyncio.get_running_loop()
            eventloop.read_all_events()
            eventloop.read_all_events()
            loop.add_reader(reader, functools.partial(_handle_events, reader))
            for data in (b"1234", b"5"):
                writer.send(data)
                await done.wait()
                done.clear()
            loop.remove_reader(reader)
            reader.setblocking(False)
            with pytest.raises(BlockingIOError):
                reader.recv(1)

    uvloop.run(body())
    assert handled == [b"4", b"5"]


def test_that_is_how_grpc_reads_its_events(monkeypatch: pytest.MonkeyPatch) -> None:
    """It hangs on the name of one of its functions."""
    handle, seen = eventloop._handle, []

    def counted(source: socket.socket, handler: Callable[[], object]) -> None:
        seen.append(source)
        handle(source, handler)

    monkeypatch.setattr(eventloop, "_handle", counted)

    async def answer(request: bytes) -> bytes:
        return request

    async def body() -> None:
        eventloop.read_all_events()
        transport = GrpcTransport()
        listener = await transport.listen("127.0.0.1:0", Service({"test.Test/Answer": answer}, {}))
        channel = transport.channel(listener.address)
        assert await channel.call("test.Test/Answer", b"hello", deadline_s=60.0) == b"hello"
        await channel.close()
        await listener.close()

    uvloop.run(body())
    assert seen
