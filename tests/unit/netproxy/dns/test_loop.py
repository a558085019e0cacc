"""Tests for the event loop, its streams, and the DNS server's connection timeouts."""

from __future__ import annotations

import contextlib
import logging
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.netproxy.dns.adapters import server as server_module
from skep.netproxy.dns.adapters.server import Server
from skep.netproxy.dns.adapters.sockets import open_scopes
from skep.netproxy.dns.adapters.upstream import ResolvConf, Upstream
from skep.netproxy.dns.core.protocol import Listen, SetScopes, full_change
from skep.netproxy.dns.core.zones import ZoneStore
from skep.netproxy.ipc.adapters import loop as loop_module
from skep.netproxy.ipc.adapters.loop import Loop
from skep.netproxy.ipc.adapters.stream import Stream
from tests.unit.netproxy.dns.support import (
    DEADLINE_S,
    LOOPBACK,
    parse_response,
    query,
    record,
    resolve,
    scope,
    zone,
)


@pytest.fixture
def loop() -> Iterator[Loop]:
    event_loop = Loop(logs_errors=True)
    yield event_loop
    event_loop.close()


def test_timers_run_in_order_and_not_when_cancelled(loop: Loop) -> None:
    ran: list[int] = []
    loop.call_later(0.02, loop.stop)
    loop.call_later(0.01, lambda: ran.append(2))
    loop.call_later(-1, lambda: ran.append(1))
    loop.call_later(0.005, lambda: ran.append(9)).cancel()
    loop.run()
    assert ran == [1, 2]


def test_cancelled_timers_are_removed(loop: Loop) -> None:
    for _ in range(10 * loop_module.CANCELLED_LIMIT):
        loop.call_later(3600, loop.stop).cancel()
    assert len(loop._timers) <= loop_module.CANCELLED_LIMIT + 1


def test_failing_handler_is_logged_and_other_handlers_still_run(
    loop: Loop, caplog: pytest.LogCaptureFixture
) -> None:
    def fail() -> None:
        raise ValueError("ours")

    loop.call_later(0, fail)
    loop.call_later(0, loop.stop)
    with caplog.at_level(logging.ERROR):
        loop.run()
    assert "ours" in caplog.text


def test_stream_sends_more_than_the_socket_buffer_holds(loop: Loop) -> None:
    near, far = socket.socketpair()
    far.settimeout(DEADLINE_S)
    received = bytearray()
    unsent_bytes: list[int] = []
    is_written = threading.Event()

    def collect() -> None:
        with far:
            far.sendall(b"begin")
            # Reading during the writes would free buffer space, so nothing might be left unsent.
            is_written.wait(DEADLINE_S)
            while data := far.recv(1 << 16):
                received.extend(data)

    reader = threading.Thread(target=collect)

    def on_data(buffer: bytearray) -> None:
        assert bytes(buffer) == b"begin"
        buffer.clear()
        for number in range(64):
            stream.write(bytes((number,)) * (1 << 16))
        unsent_bytes.append(stream.unsent_bytes)
        stream.end()
        is_written.set()

    stream = Stream(loop, near, on_data, lambda: None)
    loop.call_later(DEADLINE_S, loop.stop)

    def check() -> None:
        if stream.is_open:
            loop.call_later(0.01, check)
        else:
            loop.stop()

    check()
    reader.start()
    loop.run()
    reader.join(DEADLINE_S)
    assert unsent_bytes[0] > 0
    assert received == b"".join(bytes((number,)) * (1 << 16) for number in range(64))


@contextlib.contextmanager
def running_server(tmp_path: Path) -> Iterator[tuple[Server, int]]:
    """Run the DNS server in a thread of this process."""
    loop, names = Loop(), ZoneStore()
    server = Server(loop, names, Upstream(loop, ResolvConf(tmp_path / "none")))
    many = record("many", *(f"10.0.7.{n}" for n in range(200)))
    names.change_networks(1, (full_change(zone("net", many)),), (), is_complete=True)
    listen = Listen(scope=scope("s", "net"), address=LOOPBACK, port=0)
    unbound = server.apply(SetScopes(listen=(listen,))).unbound
    for addition, sockets in open_scopes((listen,), unbound, []):
        server.add_sockets(addition, [sock.dup() for sock in sockets])
    thread = threading.Thread(target=loop.run)
    thread.start()
    try:
        yield server, server.statuses()[0].port
    finally:
        loop.stop()
        # The idle timer is checked after each message.
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as last:
            last.sendto(b"", (LOOPBACK, server.statuses()[0].port))
        thread.join(DEADLINE_S)
        server.close()
        loop.close()


def test_idle_connection_is_closed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "CONNECTION_IDLE_S", 0.3)
    with running_server(tmp_path) as (server, port):
        with socket.create_connection((LOOPBACK, port), timeout=DEADLINE_S) as client:
            started_at = time.monotonic()
            data = query("many")
            for _ in range(4):
                client.sendall(len(data).to_bytes(2, "big") + data)
                response = client.recv(2 + 4096, socket.MSG_PEEK)
                assert parse_response(client.recv(len(response), socket.MSG_WAITALL)[2:]).addresses
            assert client.recv(1) == b""
            assert time.monotonic() - started_at >= 0.3
        assert not server.connections["s"]


def test_client_that_does_not_read_is_disconnected(tmp_path: Path) -> None:
    with running_server(tmp_path) as (server, port):
        with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as client:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            client.settimeout(DEADLINE_S)
            client.connect((LOOPBACK, port))
            data = query("many")
            with contextlib.suppress(ConnectionError):
                for _ in range(20_000):
                    client.sendall(len(data).to_bytes(2, "big") + data)
            with contextlib.suppress(ConnectionError):
                while client.recv(1 << 16):
                    pass
        assert len(resolve(port, "many").addresses) == 30
        assert not server.connections["s"]
