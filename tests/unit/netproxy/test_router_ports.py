"""The ingress router never takes a port that a program of the node has, or had."""

from __future__ import annotations

import asyncio
import socket

import pytest

from skep.domain.wire_text import PORT_IN_USE, PORT_KEPT
from skep.netproxy.adapters import workercalls
from skep.netproxy.adapters.workercalls import RouterPorts
from skep.runtime.env import Env
from tests.unit.netproxy.support import MemoryDisk, MemoryTransport, fresh_host, make_env

# Of the other tests, none listens there at all addresses.
HTTP, HTTPS, PING_PORT = 18080, 18443, 17419


@pytest.fixture(autouse=True)
def no_other_router(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clusters of other tests may have one."""
    monkeypatch.setattr(workercalls, "PING_PORT", PING_PORT)


def booted(disk: MemoryDisk) -> Env:
    return make_env(MemoryTransport({}), disk)


@pytest.mark.parametrize("is_anywhere", [False, True])
@pytest.mark.parametrize("of_program", ["", "0.0.0.0", "::"])
def test_ports_are_left_to_other_programs(of_program: str, is_anywhere: bool) -> None:
    async def scenario() -> None:
        own = fresh_host()
        host = "" if is_anywhere else own
        disk, given = MemoryDisk(), [HTTP]
        ports = RouterPorts(booted(disk), host, lambda: given[1:])
        assert await ports.problem((HTTP, HTTPS)) == ""
        is_dual = of_program == "::"
        family = socket.AF_INET6 if is_dual else socket.AF_INET
        at = (of_program or own, HTTP)
        with socket.create_server(at, family=family, dualstack_ipv6=is_dual):
            assert await ports.problem((HTTP, HTTPS)) == f"port {HTTP}: {PORT_IN_USE}"
        # The program restarts. After a boot, the router may be there first.
        for each in (ports, RouterPorts(booted(disk), host, lambda: given[1:])):
            assert await each.problem((HTTP, HTTPS)) == f"port {HTTP}: {PORT_KEPT}"
        given.append(HTTP)
        assert await each.problem((HTTP, HTTPS)) == ""
        del given[1:]
        assert await each.problem((HTTP, HTTPS)) == ""

    asyncio.run(scenario())


def test_a_running_router_is_no_other_program() -> None:
    async def scenario() -> None:
        host = fresh_host()
        ports = RouterPorts(booted(MemoryDisk()), host, tuple)
        with socket.create_server((host, HTTP)):
            with socket.create_server((host, PING_PORT)):
                assert await ports.problem((HTTP,)) == ""
            assert await ports.problem((HTTP,)) == f"port {HTTP}: {PORT_IN_USE}"

    asyncio.run(scenario())
