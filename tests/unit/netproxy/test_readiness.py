"""The readiness decision, and its HTTP server."""

from __future__ import annotations

import asyncio
import math
import socket
from dataclasses import replace
from typing import Any

import pytest

from skep.domain.base import NodeId
from skep.domain.messages.endpoints import NodeEntry
from skep.netproxy.readiness.adapters import server
from skep.netproxy.readiness.core import NodeFacts, Readiness, decide
from skep.runtime.env import real_env
from tests.unit.netproxy.support import eventually, fresh_host

NODE = NodeId("n1")
WORKING = NodeFacts(
    entry=NodeEntry(node_id=NODE, needs_router=True),
    leader_silence_s=2.0,
    are_peers_silent=False,
    is_router_serving=True,
)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, Readiness.READY),
        ({"entry": None}, Readiness.NO_STATE),
        ({"entry": NodeEntry(node_id=NODE, is_drained=True)}, Readiness.DRAINED),
        ({"leader_silence_s": math.inf}, Readiness.READY),
        ({"are_peers_silent": True}, Readiness.READY),
        ({"are_peers_silent": True, "leader_silence_s": 4.0}, Readiness.ISOLATED),
        ({"is_router_serving": False}, Readiness.NO_ROUTER),
        ({"is_router_serving": False, "entry": NodeEntry(node_id=NODE)}, Readiness.READY),
    ],
)
def test_decision(changes: dict[str, Any], expected: Readiness) -> None:
    assert decide(replace(WORKING, **changes)) is expected


def test_server_waits_for_its_port_and_survives_bad_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(server, "LISTEN_RETRY_S", 0.01)
    monkeypatch.setattr(server, "CACHE_S", 0.0)
    address, results = (fresh_host(), 7412), [Readiness.DRAINED, Readiness.READY]

    async def check() -> Readiness:
        return results.pop()

    async def send(line: str) -> bytes:
        reader, writer = await asyncio.open_connection(*address)
        writer.write(f"{line}\r\n\r\n".encode())
        response = await reader.read()
        writer.close()
        return response

    async def scenario() -> None:
        env = real_env("n1", None, None)  # type: ignore[arg-type]
        readiness = server.ReadinessServer(env, address, check)
        with socket.create_server(address):
            task = env.spawn("readiness", readiness.run())
            await eventually(lambda: bool(readiness.warnings))
            assert "TCP port 7412 (address already in use)" in readiness.warnings[0]
        await eventually(lambda: not readiness.warnings)
        assert await send("nonsense") == b""
        assert (await send("GET / HTTP/1.1")).startswith(b"HTTP/1.1 404 ")
        response = await send("GET /ready?a=1 HTTP/1.1")
        assert (response[:13], response[-10:]) == (b"HTTP/1.1 200 ", b"\r\n\r\nready\n")
        response = await send("HEAD /ready HTTP/1.0")
        assert (response[:13], response[-4:]) == (b"HTTP/1.1 503 ", b"\r\n\r\n")
        task.cancel()

    asyncio.run(scenario())
