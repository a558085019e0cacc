"""Tests for holding new connections to the ingress router, in a real namespace."""

from __future__ import annotations

import asyncio
import socket

import pytest

from skep.netproxy.kernel.host.adapters.router_hold import RouterHold
from skep.netproxy.kernel.host.core import router_table
from tests.support.netns import lab, needs_namespaces

pytestmark = needs_namespaces()

HELD, CLOSED, OTHER = 80, 443, 81
WITHIN_S = 30.0


@pytest.mark.parametrize(
    ("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")]
)
def test_connection_completes_after_the_release(family: socket.AddressFamily, host: str) -> None:
    def check() -> None:
        asyncio.run(RouterHold("n1").hold((HELD, CLOSED)))
        with (
            socket.create_server((host, HELD), family=family) as router,
            socket.create_server((host, OTHER), family=family),
            socket.socket(family) as client,
        ):
            client.setblocking(False)
            client.connect_ex((host, HELD))
            socket.create_connection((host, OTHER), WITHIN_S).close()
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection((host, CLOSED), WITHIN_S)
            with pytest.raises(OSError, match="not connected"):
                client.getpeername()
            asyncio.run(RouterHold("n1").release())
            router.settimeout(WITHIN_S)
            router.accept()[0].close()

    with lab(1) as nodes:
        nodes.run("n1", check)


def test_hold_expires_without_netproxy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(router_table, "LIMIT_S", 1)

    def check() -> None:
        asyncio.run(RouterHold("n1").hold((HELD,)))
        with socket.create_server(("127.0.0.1", HELD)):
            socket.create_connection(("127.0.0.1", HELD), WITHIN_S).close()

    with lab(1) as nodes:
        nodes.run("n1", check)
