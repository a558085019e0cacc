"""Tests that all pending gRPC events are handled in one iteration of the event loop."""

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


def test_pending_events_are_handled_in_one_call() -> None:
    """Each byte represents an event. gRPC's handler processes all events but reads only one
    byte.
    """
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


def test_patch_applies_to_grpc(monkeypatch: pytest.MonkeyPatch) -> None:
    """The patch depends on the name of a function inside gRPC."""
    handle, seen = eventloop._handle, []

    def counted(source: socket.socket, handler: Callable[[], object]) -> None:
        seen.append(source)
        handle(source, handler)

    monkeypatch.setattr(eventloop, "_handle", counted)

    async def echo(request: bytes) -> bytes:
        return request

    async def body() -> None:
        eventloop.read_all_events()
        transport = GrpcTransport()
        listener = await transport.listen("127.0.0.1:0", Service({"test.Test/Answer": echo}, {}))
        channel = transport.channel(listener.address)
        assert await channel.call("test.Test/Answer", b"hello", deadline_s=60.0) == b"hello"
        await channel.close()
        await listener.close()

    uvloop.run(body())
    assert seen
