"""Tests for the limit and the deadline of unauthenticated connections."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import socket
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from skep.domain.identity import Role
from skep.identity.adapters.tls import TlsContexts
from skep.rpc import admission
from skep.rpc.admission import BoundedServer, UnauthenticatedConnections, stream_factory
from skep.runtime import fastloop
from tests.support.identities import Identities

TIMEOUT_S = 30.0
Connect = Callable[..., socket.socket]


@pytest.fixture
def connections() -> UnauthenticatedConnections:
    return UnauthenticatedConnections(3, TIMEOUT_S)


@pytest.fixture
def connect(connections: UnauthenticatedConnections) -> Iterator[Connect]:
    with contextlib.ExitStack() as stack:

        def add(host: str = "192.0.2.1", now: float = 0.0) -> socket.socket:
            sock, _ = map(stack.enter_context, socket.socketpair())
            sock.setblocking(False)
            connections.add(sock, host, now)
            return sock

        yield add


def is_open(sock: socket.socket) -> bool:
    try:
        return sock.recv(1) != b""
    except BlockingIOError:
        return True


def test_oldest_connection_is_dropped(connect: Connect) -> None:
    sockets = [connect(f"192.0.2.{number}") for number in range(5)]
    assert [is_open(sock) for sock in sockets] == [False, False, True, True, True]


@pytest.mark.parametrize(
    ("user", "flood"),
    [
        ("192.0.2.1", "192.0.2.2"),
        ("::ffff:192.0.2.1", "::ffff:192.0.2.2"),
        ("2001:db8:1::1", "2001:db8:2::{}"),
    ],
)
def test_flood_displaces_only_its_own_connections(connect: Connect, user: str, flood: str) -> None:
    slow = connect(user)
    sockets = [connect(flood.format(number)) for number in range(10)]
    assert is_open(slow)
    assert [is_open(sock) for sock in sockets] == [False] * 8 + [True] * 2


def test_closed_and_authenticated_connections_do_not_count(
    connections: UnauthenticatedConnections, connect: Connect
) -> None:
    waiting, authenticated, closed = connect(), connect(), connect()
    connections.release(authenticated.fileno())
    connect()
    with closed.dup():
        closed.close()
        connect()
        assert is_open(waiting)
    connections.expire(TIMEOUT_S)
    assert (is_open(waiting), is_open(authenticated)) == (False, True)


def test_connections_expire(connections: UnauthenticatedConnections, connect: Connect) -> None:
    early, late = connect(now=0.0), connect(now=10.0)
    assert connections.expire(TIMEOUT_S) == 10.0
    assert (is_open(early), is_open(late)) == (False, True)
    assert connections.expire(TIMEOUT_S + 10.0) is None
    assert not is_open(late)


@pytest.mark.parametrize("runner", [asyncio.Runner, fastloop.runner])
def test_server_drops_connections_before_their_handshake(
    runner: Callable[[], asyncio.Runner], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "UNAUTHENTICATED_LIMIT", 2)
    contexts = TlsContexts(Identities(tmp_path).credentials(Role.MANAGER, "m1"))
    client_tls = contexts.client()
    client_tls.check_hostname = False

    async def run() -> None:
        accepted = asyncio.Queue[asyncio.StreamWriter]()

        def accept(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            server.mark_authenticated(writer.transport)
            accepted.put_nowait(writer)

        sock = socket.create_server(("127.0.0.1", 0))
        address = sock.getsockname()
        server = BoundedServer(sock, stream_factory(accept, 1024), contexts.server(), 3600.0)
        reader, writer = await asyncio.open_connection(*address, ssl=client_tls)
        peer = await accepted.get()
        silent = [await asyncio.open_connection(*address) for _ in range(3)]
        assert await silent[0][0].read() == b""
        assert not silent[1][0].at_eof()
        server.close()
        assert [await stream.read() for stream, _ in silent] == [b""] * 3
        peer.write(b"still open")
        assert await reader.read(100) == b"still open"
        for stream in (writer, peer, *(stream for _, stream in silent)):
            stream.close()
        for stream in (writer, peer):
            await stream.wait_closed()

    with runner() as loop:
        loop.run(asyncio.wait_for(run(), TIMEOUT_S))


def test_server_enforces_the_deadline() -> None:
    async def run() -> None:
        sock = socket.create_server(("127.0.0.1", 0))
        server = BoundedServer(sock, asyncio.Protocol, timeout_s=0.01)
        for _ in range(2):
            reader, writer = await asyncio.open_connection(*sock.getsockname())
            assert await reader.read() == b""
            writer.close()
        server.close()

    asyncio.run(asyncio.wait_for(run(), TIMEOUT_S))


def test_failed_handshake_is_freed_without_the_garbage_collector(tmp_path: Path) -> None:
    tls = TlsContexts(Identities(tmp_path).credentials(Role.MANAGER, "m1")).server()

    async def run() -> None:
        is_freed = asyncio.Event()

        def create_protocol() -> asyncio.Protocol:
            protocol = stream_factory(lambda *_: None, 1024)()
            weakref.finalize(protocol, is_freed.set)
            return protocol

        def count_buffers() -> int:
            return sum(type(item).__name__ == "SSLProtocol" for item in gc.get_objects())

        before = count_buffers()
        sock = socket.create_server(("127.0.0.1", 0))
        server = BoundedServer(sock, create_protocol, tls)
        socket.create_connection(sock.getsockname()).close()
        await is_freed.wait()
        server.close()
        assert count_buffers() <= before

    gc.disable()
    try:
        asyncio.run(asyncio.wait_for(run(), TIMEOUT_S))
    finally:
        gc.enable()
