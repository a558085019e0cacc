"""Tests for host-mode ports on real sockets: open only on nodes with a task, and routed to it."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable

import pytest

from skep.domain.base import replace
from skep.domain.messages.endpoints import EndpointUpdate, ServiceEndpoints
from skep.domain.messages.netproxy_errors import (
    port_error,
)
from skep.domain.spec.service import Port, PortMode
from tests.unit.netproxy.support import (
    LOOPS,
    PORT,
    TARGET,
    FakeTask,
    Netproxy,
    cluster,
    fresh_host,
    full_snapshot,
    publish,
    request_name,
    run,
    service,
)

LOOPBACK6 = "::1"
pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("loop", LOOPS),
    pytest.mark.usefixtures("forked_parts"),
]


def on_host(*tasks: FakeTask, name: str = "web") -> ServiceEndpoints:
    port = Port(target=TARGET, published=PORT, mode=PortMode.HOST)
    return replace(service(*tasks, name=name), ports=(port,))


def step(version: int, *services: ServiceEndpoints) -> EndpointUpdate:
    """Return an incremental update from the previous version."""
    return EndpointUpdate(from_version=version - 1, version=version, services=services)


async def is_refused(node: Netproxy) -> bool:
    try:
        _, writer = await asyncio.open_connection(*node.ingress())
    except ConnectionRefusedError:
        return True
    writer.close()
    return False


def test_nodes_route_to_their_own_tasks_and_refuse_without_one(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a", "b", "c") as (manager, nodes):
            a, b, c = nodes
            tasks = [
                await FakeTask(name, node).start()
                for name, node in (("t1", "a"), ("t2", "b"), ("t3", "b"))
            ]
            await publish(manager, nodes, full_snapshot(5, on_host(*tasks), nodes=(a, b, c)))
            assert [await request_name(a.ingress()) for _ in range(4)] == ["t1"] * 4
            assert [await request_name(b.ingress()) for _ in range(4)] == ["t2", "t3", "t2", "t3"]
            assert await is_refused(c)
            for task in tasks:
                await task.stop()

    run(loop, scenario())


@pytest.mark.parametrize("mode", PortMode)
def test_port_with_an_address_is_open_only_there(loop: str, mode: PortMode) -> None:
    async def scenario() -> None:
        async with cluster("a", "b") as (manager, nodes):
            task = await FakeTask("t1", "a").start()
            host_ip = fresh_host()
            port = Port(target=TARGET, published=PORT, mode=mode, host_ip=host_ip)
            web = replace(service(task), ports=(port,))
            await publish(manager, nodes, full_snapshot(5, web, nodes=tuple(nodes)))
            # Both nodes are on this machine, and in ingress mode either may be used.
            assert {await request_name((host_ip, PORT)) for _ in range(8)} == {"t1"}
            assert [await is_refused(node) for node in nodes] == [True, True]
            await task.stop()

    run(loop, scenario())


def test_services_may_share_a_port_number_on_different_addresses(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            tasks = [await FakeTask(name, "a").start() for name in ("t1", "t2")]
            hosts = [fresh_host(), fresh_host()]
            services = [
                replace(
                    service(task, name=task.name),
                    ports=(Port(target=TARGET, published=PORT, host_ip=host),),
                )
                for task, host in zip(tasks, hosts, strict=True)
            ]
            await publish(manager, [a], full_snapshot(5, *services, nodes=(a,)))
            assert [await request_name((host, PORT)) for host in hosts] == ["t1", "t2"]
            for task in tasks:
                await task.stop()

    run(loop, scenario())


def test_port_is_open_while_its_node_has_tasks(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a", "b") as (manager, [a, b]):
            first, second = await FakeTask("t1", "a").start(), await FakeTask("t2", "b").start()
            await publish(manager, [a, b], full_snapshot(5, on_host(first), nodes=(a, b)))
            assert await is_refused(b)
            await publish(manager, [a, b], step(6, on_host(second)))
            # A node acknowledges a version once it is applied, including closed ports.
            assert await is_refused(a)
            assert await request_name(b.ingress()) == "t2"
            await publish(manager, [a, b], step(7, on_host(first, second)))
            assert await request_name(a.ingress()) == "t1"
            await first.stop()
            await second.stop()

    run(loop, scenario())


def test_open_connection_outlives_its_port(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            task = await FakeTask("t1", "a").start()
            await publish(manager, [a], full_snapshot(5, on_host(task), nodes=(a,)))
            reader, writer = await asyncio.open_connection(*a.ingress())
            assert await reader.readline() == b"t1\n"
            await publish(manager, [a], step(6, on_host()))
            assert await is_refused(a)
            writer.write(b"still there?\n")
            assert await reader.readline() == b"still there?\n"
            writer.close()
            await writer.wait_closed()
            await task.stop()

    run(loop, scenario())


def test_service_takes_over_the_port_of_another(loop: str) -> None:
    async def scenario(between: Callable[[ServiceEndpoints], tuple[ServiceEndpoints, ...]]) -> None:
        async with cluster("a") as (manager, [a]):
            old, new = await FakeTask("t1", "a").start(), await FakeTask("t2", "a").start()
            incoming = on_host(new, name="other")
            await publish(manager, [a], full_snapshot(5, on_host(old), nodes=(a,)))
            await publish(manager, [a], step(6, *between(incoming)))
            await publish(manager, [a], step(7, on_host(), incoming))
            assert await request_name(a.ingress()) == "t2"
            conversation = await manager.wait_for_watcher("a")
            assert conversation.applied[-1].errors == ()
            await old.stop()
            await new.stop()

    transitions: tuple[Callable[[ServiceEndpoints], tuple[ServiceEndpoints, ...]], ...] = (
        lambda incoming: (),  # in one step
        lambda incoming: (on_host(),),  # one after the other
        lambda incoming: (incoming,),  # briefly overlapping
    )
    for transition in transitions:
        run(loop, scenario(transition))


def test_port_in_use_is_reported_with_its_service(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            squatter = socket.create_server(a.ingress())
            task = await FakeTask("t1", "a").start()
            conversation = await manager.wait_for_watcher("a")
            await publish(manager, [a], full_snapshot(5, on_host(task), nodes=(a,)))
            assert conversation.applied[-1].errors == (
                port_error("web", PORT, "Address already in use", is_held=True),
            )
            squatter.close()
            await task.stop()

    run(loop, scenario())
