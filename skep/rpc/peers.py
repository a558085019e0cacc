"""Byte streams between nodes, authorized by the leader and served on the agents' peer port.

The leader sends a `PeerLink` to each side as part of a job. The serving side accepts connections
only while its job runs, so access ends with the job, with the leader's term, and with the agent. A
certificate alone grants no access.

The client sends the token, and the server confirms with an empty frame. All further frames are raw
bytes.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import NamedTuple

from skep.domain.identity import Role
from skep.domain.messages.peers import PeerLink
from skep.errors import CallError, Code, StreamBroken, connection_error
from skep.identity.certificates import read_caller
from skep.runtime.env import Env, Stream, StreamHandler, Transport

CONNECT = "skep.v1.Peers/Connect"
CHUNK_BYTES = 256 * 1024
HANDSHAKE_DEADLINE_S = 10.0
# Each connection can buffer several megabytes. restic opens five, and one more for its lock.
CONNECTIONS_LIMIT = 16


class _Grant(NamedTuple):
    link: PeerLink
    handler: StreamHandler
    connections: set[asyncio.Task[object]]


class PeerStreams:
    """Opens and accepts peer streams. `links` is the node-to-node transport."""

    def __init__(self, env: Env, links: Transport) -> None:
        self._env = env
        self._links = links
        self._grants: dict[bytes, _Grant] = {}

    @contextlib.contextmanager
    def accept(self, link: PeerLink, handler: StreamHandler) -> Iterator[None]:
        """Run `handler` for each connection from the link's peer, and cancel them all on exit."""
        token = link.token.encode()
        grant = self._grants[token] = _Grant(link, handler, set())
        try:
            yield
        finally:
            if self._grants.get(token) is grant:
                del self._grants[token]
            for connection in grant.connections:
                connection.cancel()

    async def serve(self, stream: Stream) -> None:
        """Serve a connection to `CONNECT`. Raises CallError unless the leader has authorized it."""
        token = await self._env.clock.within(HANDSHAKE_DEADLINE_S, stream.receive())
        grant = self._grants.get(token) if token else None
        if grant is None or not _is_peer(stream, grant.link):
            raise CallError(Code.PERMISSION_DENIED, "the leader has not authorized this connection")
        if len(grant.connections) >= CONNECTIONS_LIMIT:
            raise CallError(Code.RESOURCE_EXHAUSTED, "too many connections")
        connection = asyncio.current_task()
        assert connection is not None
        grant.connections.add(connection)
        try:
            await stream.send(b"")
            await grant.handler(stream)
        finally:
            grant.connections.discard(connection)

    async def connect(self, link: PeerLink) -> Stream:
        """Open a stream to the link's peer. The caller must close it.

        Raises:
            CallError: The peer is unreachable, is not the expected node, or denies access.
        """
        try:
            async with contextlib.AsyncExitStack() as on_error:
                channel = self._links.channel(link.address)
                stream = await channel.open(CONNECT, deadline_s=HANDSHAKE_DEADLINE_S)
                on_error.push_async_callback(stream.close)
                if not _is_peer(stream, link):
                    message = f"the server at {link.address} is not node {link.node_id}"
                    raise CallError(Code.PERMISSION_DENIED, message)
                await stream.send(link.token.encode())
                if await self._env.clock.within(HANDSHAKE_DEADLINE_S, stream.receive()) is None:
                    raise StreamBroken("the connection was closed")
                on_error.pop_all()
        except (StreamBroken, TimeoutError) as error:
            reason = str(error) or "timed out"
            raise connection_error(Code.UNAVAILABLE, link.address, reason) from None
        return stream


def _is_peer(stream: Stream, link: PeerLink) -> bool:
    peer = read_caller(stream.certificate)
    if not link.node_id:
        return peer.identity.role is Role.MANAGER
    return (
        peer.identity.role is Role.WORKER
        and peer.identity.name == link.node_id
        and link.key in ("", peer.key)
    )


async def relay(
    env: Env, stream: Stream, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Copy bytes in both directions until both have ended, and close `writer`.

    The peer must also use this function. An empty frame marks the end of one direction.

    Raises:
        StreamBroken: The stream was closed or lost before the end of the peer's data.
        CallError: The peer's handler failed.
        OSError: The local pipe or socket failed.
    """

    async def send() -> None:
        while data := await reader.read(CHUNK_BYTES):
            await stream.send(data)
        await stream.send(b"")

    async def receive() -> None:
        while data := await stream.receive():
            if writer.is_closing():
                raise BrokenPipeError("the local side has closed the connection")
            writer.write(data)
            await writer.drain()
        if data is None:
            raise StreamBroken("the peer closed the connection")
        if not writer.is_closing():
            writer.write_eof()

    pumps = [env.spawn("peers/receive", receive()), env.spawn("peers/send", send())]
    try:
        await asyncio.gather(*pumps)
    finally:
        for pump in pumps:
            pump.cancel()
        writer.close()
