"""Tests for detecting busy connections from kernel state, with real sockets."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial

import pytest

from skep.netproxy.linux import connections
from skep.netproxy.linux.connections import (
    RECENT_MS,
    BusyRules,
    SelectClients,
    check_busy,
    except_from,
    only_from,
)
from skep.netproxy.linux.owners import except_from_tasks
from tests.support import netns
from tests.support.local_cluster import eventually

pytestmark = [pytest.mark.slow, pytest.mark.process]

TASK, OTHER = "127.77.16.1", "127.77.16.2"
# Allows for the kernel's clock ticks and a machine busy with other tests.
TIMEOUT_S = 10 * RECENT_MS / 1000


async def is_busy(namespace: str | None, address: str = "", select: SelectClients = list) -> bool:
    return (await check_busy(namespace, address, BusyRules(select=select))).connections > 0


def busy(address: str = TASK) -> bool:
    return asyncio.run(is_busy(None, address))


class Pair:
    """Both ends of a connection between a client and a task."""

    def __init__(self, server: socket.socket) -> None:
        self.client = socket.create_connection(server.getsockname()[:2])
        self.task, _ = server.accept()

    def request(self) -> None:
        self.client.sendall(b"?")
        assert self.task.recv(1) == b"?"

    def respond(self) -> None:
        self.task.sendall(b"!")
        assert self.client.recv(1) == b"!"

    def close(self) -> None:
        self.client.close()
        self.task.close()


@pytest.fixture(params=[socket.AF_INET, socket.AF_INET6], ids=["IPv4", "both families"])
def pair(request: pytest.FixtureRequest) -> Iterator[Pair]:
    """Yield a connection to an IPv4 or a dual-stack server. The client always uses IPv4."""
    family = request.param
    if family == socket.AF_INET:
        server = socket.create_server((TASK, 0))
    else:
        server = socket.create_server(("::", 0), family=family, dualstack_ipv6=True)
    with closing(server):
        port = server.getsockname()[1]
        if family == socket.AF_INET6:
            server = _ServerAtAddress(server, (TASK, port))  # type: ignore[assignment]
        with closing(Pair(server)) as connection:
            yield connection


class _ServerAtAddress:
    """A wrapper that reports one specific address for a wildcard server socket."""

    def __init__(self, server: socket.socket, address: tuple[str, int]) -> None:
        self._server = server
        self._address = address

    def getsockname(self) -> tuple[str, int]:
        return self._address

    def accept(self) -> tuple[socket.socket, object]:
        return self._server.accept()


def test_request_is_pending_until_response(pair: Pair) -> None:
    pair.request()
    deadline = time.monotonic() + 1.5 * RECENT_MS / 1000
    while time.monotonic() < deadline:
        assert busy()
    assert not busy(OTHER)
    pair.respond()
    eventually(lambda: not busy(), TIMEOUT_S)


def test_quiet_connection_from_a_router_is_busy(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count(router: str, port: int = pair.task.getsockname()[1]) -> int:
        rules = BusyRules(routed_ports={port}, select_routed=partial(only_from, {router}))
        return asyncio.run(check_busy(None, TASK, rules)).connections

    monkeypatch.setattr(connections, "RECENT_MS", 0)
    router = pair.client.getsockname()[0]
    assert (count(router), count(OTHER), count(router, port=1)) == (1, 0, 0)


def test_request_right_after_a_response_is_pending(pair: Pair) -> None:
    """All of this happens within one tick of the kernel's clock (a few milliseconds)."""
    for _ in range(5):
        pair.request()
        pair.respond()
    pair.request()
    deadline = time.monotonic() + 1.5 * RECENT_MS / 1000
    while time.monotonic() < deadline:
        assert busy()


def test_connection_opened_by_the_task_does_not_count(pair: Pair) -> None:
    """The other end does count, if it is a task."""
    with closing(socket.create_server((OTHER, 0))) as server:
        outbound = socket.create_connection(server.getsockname(), source_address=(TASK, 0))
        with closing(outbound):
            eventually(lambda: not busy(), TIMEOUT_S)
            outbound.sendall(b"?")
            assert busy(OTHER)
            assert not busy()


@netns.needs_namespaces()
def test_connections_from_within_the_namespace_do_not_count() -> None:
    """Health checks and an application's helper processes connect from inside."""
    with netns.lab(2) as lab, closing(lab.run("n1", socket.create_server, ("", 0))) as server:
        port, namespace = server.getsockname()[1], str(lab.path("n1"))
        for node, is_expected in (("n1", False), ("n2", True)):
            client = lab.run(node, socket.create_connection, (lab.address("n1"), port))
            with closing(client):
                client.sendall(b"?")
                assert asyncio.run(is_busy(namespace)) is is_expected


def test_without_kernel_support_nothing_is_pending() -> None:
    assert not asyncio.run(is_busy("/run/netns/skt-none"))


def test_connections_from_peer_addresses_do_not_count(pair: Pair) -> None:
    pair.request()
    host = pair.client.getsockname()[0]
    assert not asyncio.run(is_busy(None, TASK, partial(except_from, {host})))
    assert asyncio.run(is_busy(None, TASK, partial(except_from, {OTHER})))


@pytest.mark.parametrize("is_relayed", [False, True])
def test_connections_from_peer_processes_do_not_count(*, is_relayed: bool) -> None:
    """The peer is a child of a shim, and connects directly or through the virtual IP `OTHER`."""

    def is_busy_without(task_id: str) -> bool:
        return asyncio.run(is_busy(None, TASK, partial(except_from_tasks, {task_id}, {OTHER})))

    with ExitStack() as stack:
        server = stack.enter_context(socket.create_server((TASK, 0)))
        front = stack.enter_context(socket.create_server((OTHER, 0))) if is_relayed else server
        host, port = front.getsockname()
        script = f"(exec 3<>/dev/tcp/{host}/{port}; echo >&3; read line); :"
        shim = ("bash", "-c", script, "/tasks/peer-task/run")
        stack.enter_context(subprocess.Popen(shim, stdin=subprocess.PIPE))
        assert stack.enter_context(front.accept()[0]).recv(1)
        if is_relayed:
            stack.enter_context(closing(Pair(server))).request()
        assert is_busy_without("other-task")
        assert not is_busy_without("peer-task")
        stack.enter_context(closing(Pair(server))).request()
        assert is_busy_without("peer-task")
