"""Tests for the queries of a task that controls its namespace, which must pass its firewall.

The task's namespace is n1 of a lab, and n2 has the resolvers that it can reach.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Iterator

import pytest

from skep.domain.base import replace
from skep.netproxy.dns.adapters import client as dns_client
from skep.netproxy.dns.core.protocol import Confinement, Listen
from skep.netproxy.dns.core.resolv import find_routable_resolvers
from skep.netproxy.dns.core.wire import Rcode
from skep.netproxy.dns.core.zones import Scope
from tests.support.netns import Lab, lab, needs_namespaces
from tests.unit.netproxy.dns.clients import NET, make_env, temp_state_dir
from tests.unit.netproxy.dns.support import DEADLINE_S, LOOPBACK, parse_response, query, resolve

TASK_DNS, FIRST, SECOND = "127.0.0.11", "10.200.0.2", "10.200.0.3"
# Like many VPNs, this firewall exempts root.
KILL_SWITCH = """add table ip vpn; add chain ip vpn out { type filter hook output priority 0; };
add rule ip vpn out oifname != lo meta skuid != 0 drop"""


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("nameserver 192.0.2.1\nnameserver 127.0.0.1\nnameserver ::1", ("192.0.2.1",)),
        ("nameserver 127.0.0.53", ("192.0.2.9",)),
        ("nameserver 127.0.0.1\nnameserver 0.0.0.0\nnameserver [192.0.2.1]:54", ()),
    ],
)
def test_tasks_use_the_resolvers_that_they_can_reach(text: str, expected: tuple[str, ...]) -> None:
    assert find_routable_resolvers(text, "nameserver 192.0.2.9\nnameserver fe80::1%2") == expected


@pytest.fixture
def machines() -> Iterator[Lab]:
    with lab(2) as machines:
        machines.command(machines.path("n2"), "ip", "address", "add", SECOND, "dev", "eth0")
        yield machines


def bind(host: str, port: int) -> socket.socket:
    sock = socket.socket(type=socket.SOCK_DGRAM)
    sock.settimeout(DEADLINE_S)
    sock.bind((host, port))
    return sock


def assert_forwarded(client: socket.socket, resolver: socket.socket, source: str) -> None:
    """Assert that a new query is the next message that a resolver receives."""
    client.sendto(query("forwarded.example"), (TASK_DNS, 53))
    message, sender = resolver.recvfrom(512)
    assert (b"forwarded" in message, sender[0]) == (True, source)
    resolver.sendto(message[:2] + b"\x81\x83" + message[4:], sender)
    assert parse_response(client.recv(512)).rcode == Rcode.NXDOMAIN


@pytest.mark.process
@needs_namespaces()
@pytest.mark.usefixtures("forked_parts")
def test_queries_leave_from_the_namespace_or_not_at_all(machines: Lab) -> None:
    task = machines.path("n1")
    scope = Scope(scope_id="vpn", networks=(NET.network_id,), forwards=True)
    alone = Listen(
        scope=scope, address=TASK_DNS, namespace=str(task), confinement=Confinement.PREFERRED
    )
    shared = replace(alone, confinement=Confinement.REQUIRED)

    def look_up(name: str) -> int:
        return machines.run("n1", lambda: resolve(53, name, host=TASK_DNS)).rcode

    async def scenario() -> None:
        async with temp_state_dir() as directory, contextlib.AsyncExitStack() as stack:
            local = stack.enter_context(bind(LOOPBACK, 0))
            first = stack.enter_context(machines.run("n2", bind, FIRST, 53))
            second = stack.enter_context(machines.run("n2", bind, SECOND, 53))
            client = stack.enter_context(machines.run("n1", bind, LOOPBACK, 0))
            directory.chmod(0o755)
            path = directory / "resolv.conf"
            path.write_text(f"nameserver [{LOOPBACK}]:{local.getsockname()[1]}\n")
            names = dns_client.DnsClient(make_env(), directory / "dns.sock", resolv_conf=path)
            stack.push_async_callback(names.close, leave=False)

            # The node's only resolver is local, so it is available until a dependent joins.
            await names.apply([NET], [shared])
            assert (look_up("local.example"), look_up("web")) == (Rcode.SERVFAIL, Rcode.NOERROR)
            assert "set 'dns' on its service" in names.warnings()[0]
            await names.apply([NET], [alone])
            assert_forwarded(client, local, LOOPBACK)

            path.write_text(f"nameserver {FIRST}\nnameserver {SECOND}\n")
            await names.apply([NET], [alone])
            assert_forwarded(client, first, machines.address("n1"))
            await names.apply([NET], [shared])
            assert names.warnings() == ()
            assert look_up("unknown") == Rcode.NXDOMAIN

            machines.command(task, "nft", KILL_SWITCH)
            await names.close(leave=False)
            await names.apply([NET], [shared])
            assert (look_up("blocked.example"), look_up("web")) == (Rcode.SERVFAIL, Rcode.NOERROR)
            machines.command(task, "nft", "flush ruleset")
            assert_forwarded(client, first, machines.address("n1"))

            # Only the client repeats a query, which then goes to the next resolver.
            assert look_up("silent.example") == Rcode.SERVFAIL
            assert_forwarded(client, second, machines.address("n1"))

    asyncio.run(scenario())
