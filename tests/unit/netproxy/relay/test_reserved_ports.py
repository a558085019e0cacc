"""Tests that a host process that stops briefly finds its port free when it restarts."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator

import pytest

from skep.domain.base import replace
from skep.domain.messages.endpoints import ServiceEndpoints
from skep.domain.messages.netproxy_errors import (
    port_error,
)
from skep.domain.spec.service import PortMode, Protocol
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.relay.adapters.reserved_ports import PORT_IN_USE, PORT_KEPT
from skep.netproxy.relay.core.protocol import Key
from skep.netproxy.relay.core.reserved_ports import RESERVED_LIMIT, HeldPort, ReservedPorts
from tests.unit.netproxy.support import MemoryDisk, Netproxy, fresh_host, service

pytestmark = [pytest.mark.slow, pytest.mark.process]


# These tests bind the wildcard address, so no other test may use this port on any address.
PORT = 18180
IN_USE, KEPT = (
    port_error("web", PORT, reason, is_held=True) for reason in (PORT_IN_USE, PORT_KEPT)
)


def state(
    node: Netproxy, *services: ServiceEndpoints, service_ports: tuple[int, ...] = ()
) -> ClusterSnapshot:
    return ClusterSnapshot(
        version=5,
        services={entry.service_id: entry for entry in services},
        nodes={node.node_id: replace(node.entry, service_ports=service_ports)},
    )


def published(**changes: object) -> ServiceEndpoints:
    web = service(published=PORT)
    return replace(web, ports=tuple(replace(port, **changes) for port in web.ports))


def listening(host: str, protocol: Protocol = Protocol.TCP) -> socket.socket:
    """Return a socket that stands in for a host process on the port."""
    is_udp = protocol is Protocol.UDP
    sock = socket.socket(
        socket.AF_INET6 if ":" in host else socket.AF_INET,
        socket.SOCK_DGRAM if is_udp else socket.SOCK_STREAM,
    )
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, not is_udp)
    sock.bind((host, PORT))
    if not is_udp:
        sock.listen()
    return sock


@contextlib.asynccontextmanager
async def restarted(previous: Netproxy) -> AsyncIterator[Netproxy]:
    async with Netproxy(previous.node_id, disk=previous.disk, host=previous.host) as node:
        yield node


@pytest.mark.usefixtures("no_predecessor")
@pytest.mark.parametrize("protocol", list(Protocol))
@pytest.mark.parametrize("host", ["", "0.0.0.0", pytest.param("::", marks=pytest.mark.host)])
def test_port_is_not_taken_while_its_host_process_restarts(protocol: Protocol, host: str) -> None:
    async def scenario() -> None:
        web = published(protocol=protocol)
        async with Netproxy("a") as node:
            with listening(host or node.host, protocol):
                assert await node.apply(state(node, web)) == (IN_USE,)
                assert await node.apply(state(node, web)) == (IN_USE,)
            assert await node.apply(state(node, web)) == (KEPT,)
        # After a boot, netproxy may start first.
        async with restarted(node) as node:
            assert await node.apply(state(node, web)) == (KEPT,)
            with listening(host or node.host, protocol):
                assert await node.apply(state(node, web)) == (IN_USE,)
            # An operator has released the port to services.
            assert await node.apply(state(node, web, service_ports=(PORT,))) == ()
            assert await node.apply(state(node, web)) == ()

    asyncio.run(scenario())


@pytest.mark.usefixtures("no_predecessor")
def test_service_gets_a_port_that_nothing_else_uses() -> None:
    """A reservation is dropped once no service publishes the port."""

    async def scenario() -> None:
        async with Netproxy("a") as node:
            with listening(node.host):
                assert await node.apply(state(node, published())) == (IN_USE,)
            # The service has no task on this node now.
            assert await node.apply(state(node, published(mode=PortMode.HOST))) == ()
            assert await node.apply(state(node, published())) == (KEPT,)
            assert await node.apply(state(node)) == ()
            assert await node.apply(state(node, published())) == ()

    asyncio.run(scenario())


def test_sockets_of_a_previous_netproxy_do_not_reserve_the_port() -> None:
    async def scenario() -> None:
        async with Netproxy("a") as old:
            assert await old.apply(state(old, published())) == ()
            async with Netproxy("b", host=old.host) as new:
                assert IN_USE in await new.apply(state(new, published()))
                await old.relay.close(0.0)
                assert await new.apply(state(new, published())) == ()

    asyncio.run(scenario())


def test_client_source_port_is_not_reserved() -> None:
    async def scenario() -> None:
        async with Netproxy("a") as node:
            with socket.create_server((fresh_host(), 0)) as server:
                client = socket.create_connection(
                    server.getsockname(), source_address=(node.host, PORT)
                )
                assert await node.apply(state(node, published())) == (IN_USE,)
                client.close()
            assert await node.apply(state(node, published())) == ()

    asyncio.run(scenario())


@pytest.mark.usefixtures("no_predecessor")
@pytest.mark.parametrize("data", [b"", b"\0", b'{"format": 1, "ports": [{"port": "x"}]}'])
def test_corrupt_reservation_file_is_reset(data: bytes) -> None:
    async def scenario() -> None:
        disk = MemoryDisk()
        disk.files["reserved-ports"] = data
        async with Netproxy("a", disk=disk) as node:
            with listening(node.host):
                assert await node.apply(state(node, published())) == (IN_USE,)
            assert await node.apply(state(node, published())) == (KEPT,)

    asyncio.run(scenario())


def test_number_of_reservations_is_bounded() -> None:
    reserved = ReservedPorts(
        HeldPort(host="", port=port, protocol="tcp") for port in range(1, RESERVED_LIMIT + 1)
    )
    reserved.add(Key("10.0.0.1", 5000), ["0.0.0.0"])
    assert len(reserved.ports) == RESERVED_LIMIT
    assert reserved.is_reserved(Key("10.0.0.2", 5000))
    assert not reserved.is_reserved(Key("10.0.0.2", 1))
    assert not reserved.is_reserved(Key("::", 5000))
