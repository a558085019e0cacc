"""Forwards a loopback port to a peer stream, so that restic can reach another node."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hmac
import re
import socket
from collections.abc import AsyncIterator

from skep.domain.base import replace
from skep.domain.messages.backups import Repository
from skep.domain.messages.peers import PeerLink
from skep.domain.rows.backups import BackupCredentials, BackupEndpoint
from skep.errors import CallError, StreamBroken
from skep.rpc.admission import BoundedServer, stream_factory
from skep.rpc.peers import CHUNK_BYTES, HANDSHAKE_DEADLINE_S, PeerStreams, relay
from skep.runtime.env import Env

_ERRORS = (CallError, StreamBroken, OSError, EOFError, asyncio.LimitOverrunError)


@contextlib.asynccontextmanager
async def open_tunnel(
    env: Env, streams: PeerStreams, link: PeerLink, repository: Repository
) -> AsyncIterator[Repository]:
    """Yield the repository with a local endpoint, and credentials that keep other processes out.

    Raises:
        CallError: The peer is unreachable or denies access.
    """
    await (await streams.connect(link)).close()
    credentials = BackupCredentials(user="skep", secret=env.ids.new_id())
    login = f"{credentials.user}:{credentials.secret}"
    connections: set[asyncio.Task[None]] = set()

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(*_ERRORS):
            head = await reader.readuntil(b"\r\n\r\n")
            match = re.search(rb"\r\nAuthorization: Basic (\S+)", head)
            if match is None or not hmac.compare_digest(match[1], base64.b64encode(login.encode())):
                return
            server.mark_authenticated(writer.transport)
            stream = await streams.connect(link)
            try:
                await stream.send(head)
                await relay(env, stream, reader, writer)
            finally:
                await stream.close()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = env.spawn("peers/tunnel", forward(reader, writer))
        connections.add(connection)
        connection.add_done_callback(connections.discard)
        connection.add_done_callback(lambda _: writer.close())

    sock = socket.create_server(("127.0.0.1", 0))
    server = BoundedServer(sock, stream_factory(accept, CHUNK_BYTES), None, HANDSHAKE_DEADLINE_S)
    try:
        url = f"rest:http://127.0.0.1:{sock.getsockname()[1]}"
        yield replace(repository, endpoint=BackupEndpoint(url=url), credentials=credentials)
    finally:
        server.close()
        for connection in connections:
            connection.cancel()
        if connections:
            await asyncio.wait(connections)
