"""Tests for the load generator's gRPC client against a real server."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from bench.store import members
from bench.store.etcd import EtcdApi
from bench.store.http2 import Connection, connect
from bench.store.members import MARK, Message, RaftState, unary_call
from skep.errors import CallError, Code
from skep.rpc.transport import GrpcTransport
from skep.runtime.env import Service, Stream

# Includes sizes that exceed a frame and the flow control window.
SIZES = (0, 1, 16_384, 300_000)


@pytest.fixture(autouse=True)
def long_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend the load generator's one-second timeout, which a busy machine can exceed."""
    monkeypatch.setattr(members, "ASK_DEADLINE_S", 60.0)


async def echo(data: bytes) -> bytes:
    return data + b"!"


async def reject(data: bytes) -> bytes:
    raise CallError(Code.NOT_FOUND, "no such thing")


async def echo_all(stream: Stream) -> None:
    while (frame := await stream.receive()) is not None:
        await stream.send(frame + b"!")


def with_server(test: Callable[[Connection], Awaitable[None]]) -> None:
    async def go() -> None:
        service = Service({"a/Echo": echo, "a/Refuse": reject}, {"a/All": echo_all})
        listener = await GrpcTransport().listen("127.0.0.1:0", service)
        line = await connect(listener.address)
        await test(line)
        line.close()
        await listener.close()

    asyncio.run(go())


@pytest.mark.slow
def test_unary_call_returns_response_or_none_on_error() -> None:
    async def test(line: Connection) -> None:
        for size in SIZES:
            assert await unary_call(line, "a/Echo", b"x" * size) == b"x" * size + b"!"
        assert await unary_call(line, "a/Refuse", b"x") is None
        assert await unary_call(line, "a/Nothing", b"x") is None
        calls = [unary_call(line, "a/Echo", b"%d" % number * 1000) for number in range(300)]
        assert await asyncio.gather(*calls) == [b"%d" % n * 1000 + b"!" for n in range(300)]

    with_server(test)


def test_stream_carries_messages_of_any_size() -> None:
    async def test(line: Connection) -> None:
        responses: asyncio.Queue[bytes | None] = asyncio.Queue()
        send = line.open("a/All", responses.put_nowait)
        for size in SIZES:
            send(b"x" * size)
        for size in SIZES:
            assert await asyncio.wait_for(responses.get(), 60) == b"x" * size + b"!"

    with_server(test)


def test_numbered_message_replaces_every_placeholder() -> None:
    message = Message(b"<" + MARK + b"|" + MARK + b">")
    assert message.numbered(42) == b"<00000042|00000042>"


@pytest.mark.parametrize(
    ("leader", "standing"),
    [(b"", RaftState.LOST), (b"\x20\x96\x01", RaftState.LEADS), (b"\x20\x07", RaftState.FOLLOWS)],
)
def test_etcd_status_response_is_parsed(leader: bytes, standing: RaftState) -> None:
    header = b"\x0a\x05\x08\x01\x10\x96\x01" + b"\x12\x053.4.2"
    assert EtcdApi().raft_state("e1", header + leader) is standing
