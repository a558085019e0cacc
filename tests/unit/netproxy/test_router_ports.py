"""Tests that the ingress router never takes a port that a host process uses or has used."""

from __future__ import annotations

import asyncio
import socket

import pytest

from skep.netproxy.adapters import workercalls
from skep.netproxy.adapters.workercalls import RouterPorts
from skep.netproxy.relay.adapters.reserved_ports import PORT_IN_USE, PORT_KEPT
from skep.runtime.env import Env
from tests.unit.netproxy.support import MemoryDisk, MemoryTransport, fresh_host, make_env

pytestmark = pytest.mark.usefixtures("no_predecessor")


# These tests bind the wildcard address, so no other test may use these ports on any address.
HTTP, HTTPS, PING_PORT = 18181, 18443, 17419


@pytest.fixture(autouse=True)
def no_other_router(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use a different ping port, because other tests' clusters may run a router."""
    monkeypatch.setattr(workercalls, "PING_PORT", PING_PORT)


def new_env(disk: MemoryDisk) -> Env:
    return make_env(MemoryTransport({}), disk)


@pytest.mark.slow
@pytest.mark.parametrize("is_wildcard", [False, True])
@pytest.mark.parametrize(
    "process_host", ["", "0.0.0.0", pytest.param("::", marks=pytest.mark.host)]
)
def test_ports_are_left_to_host_processes(process_host: str, is_wildcard: bool) -> None:
    async def scenario() -> None:
        node_host = fresh_host()
        host = "" if is_wildcard else node_host
        disk, service_ports = MemoryDisk(), [HTTP]
        ports = RouterPorts(new_env(disk), host, lambda: service_ports[1:])
        assert (await ports.check((HTTP, HTTPS))).problem == ""
        is_dual = process_host == "::"
        family = socket.AF_INET6 if is_dual else socket.AF_INET
        address = (process_host or node_host, HTTP)
        with socket.create_server(address, family=family, dualstack_ipv6=is_dual):
            assert (await ports.check((HTTP, HTTPS))).problem == f"port {HTTP}: {PORT_IN_USE}"
        # The host process restarts. After a boot, the router may start first.
        for router_ports in (ports, RouterPorts(new_env(disk), host, lambda: service_ports[1:])):
            assert (await router_ports.check((HTTP, HTTPS))).problem == f"port {HTTP}: {PORT_KEPT}"
        service_ports.append(HTTP)
        assert (await router_ports.check((HTTP, HTTPS))).problem == ""
        del service_ports[1:]
        assert (await router_ports.check((HTTP, HTTPS))).problem == ""

    asyncio.run(scenario())


def test_running_router_does_not_count_as_a_host_process() -> None:
    async def scenario() -> None:
        host = fresh_host()
        ports = RouterPorts(new_env(MemoryDisk()), host, tuple)
        with socket.create_server((host, HTTP)):
            with socket.create_server((host, PING_PORT)):
                assert (await ports.check((HTTP,))).problem == ""
            assert (await ports.check((HTTP,))).problem == f"port {HTTP}: {PORT_IN_USE}"

    asyncio.run(scenario())


def test_connections_are_held_only_if_a_router_will_start() -> None:
    held = []

    async def hold(ports: tuple[int, ...]) -> None:
        held.append(ports)

    async def scenario() -> None:
        host = fresh_host()
        ports = RouterPorts(new_env(MemoryDisk()), host, tuple)
        ports.on_starting = hold
        for port in (PING_PORT, HTTP):
            with socket.create_server((host, port)):
                await ports.check((HTTP,))
        await ports.check((HTTPS,))

    asyncio.run(scenario())
    assert held == [(HTTPS,)]
