"""Tests for leader-authorized streams between nodes."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import pytest

from skep.domain.base import replace
from skep.domain.identity import Role
from skep.errors import CallError, StreamBroken
from skep.rpc.peers import CONNECTIONS_LIMIT, relay
from skep.runtime.env import Stream
from tests.support.peers import FROM_W2, PeerNetwork, run_with_peers

pytestmark = pytest.mark.slow


async def echo(stream: Stream) -> None:
    while (frame := await stream.receive()) is not None:
        await stream.send(frame)


def test_both_sides_must_match_the_link(tmp_path: Path) -> None:
    async def test(network: PeerNetwork) -> None:
        node, manager, link = network.peer("w2"), network.peer("w2", Role.MANAGER), network.link
        for accepted, client, dialed, error in (
            (FROM_W2, network.peer("w3"), link, "not authorized"),
            (FROM_W2, manager, link, "not authorized"),
            (FROM_W2, node, replace(link, token="other"), "not authorized"),
            (replace(FROM_W2, key="other"), node, link, "not authorized"),
            (replace(FROM_W2, node_id=""), node, link, "not authorized"),
            (FROM_W2, node, replace(link, node_id="w3"), "is not node w3"),
            (FROM_W2, node, replace(link, key="other"), "is not node w1"),
        ):
            with network.server.accept(accepted, echo), pytest.raises(CallError, match=error):
                await client.connect(dialed)
        with network.server.accept(replace(FROM_W2, node_id=""), echo):
            stream = await manager.connect(link)
        assert await stream.receive() is None

    run_with_peers(tmp_path, test)


def test_connections_are_limited_and_end_with_the_authorization(tmp_path: Path) -> None:
    async def test(network: PeerNetwork) -> None:
        node = network.peer("w2")
        with network.server.accept(FROM_W2, echo):
            streams = [await node.connect(network.link) for _ in range(CONNECTIONS_LIMIT)]
            with pytest.raises(CallError, match="too many"):
                await node.connect(network.link)
        for stream in streams:
            assert await stream.receive() is None
        with pytest.raises(CallError, match="not authorized"):
            await node.connect(network.link)

    run_with_peers(tmp_path, test)


@pytest.mark.parametrize("is_complete", [True, False])
def test_relay_distinguishes_the_end_from_truncation(tmp_path: Path, is_complete: bool) -> None:
    async def test(network: PeerNetwork) -> None:
        near, far = socket.socketpair()
        reader, writer = await asyncio.open_connection(sock=near)
        data = bytes(range(256)) * 8192
        with network.server.accept(FROM_W2, echo):
            stream = await network.peer("w2").connect(network.link)
            pipe = await asyncio.open_connection(sock=far)
            relaying = asyncio.create_task(relay(network.env, stream, *pipe))
            writer.write(data)
            if is_complete:
                writer.write_eof()
                assert await reader.read() == data
                await relaying
            else:
                assert await reader.readexactly(len(data)) == data
        if not is_complete:
            with pytest.raises(StreamBroken):
                await relaying
        writer.close()
        await stream.close()

    run_with_peers(tmp_path, test)
