"""`skep port-forward`: relays local TCP connections to the ports of a task."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
import struct
import sys
from functools import partial

from skep import client, portability
from skep.cli.cluster import session
from skep.cli.cluster.project import Scope
from skep.cli.cluster.running_tasks import find_running_tasks, is_staying
from skep.cli.errors import Exit, Failure
from skep.cli.parser.tasks import ForwardOptions
from skep.cli.terminal.output import note, warn
from skep.client import Cluster
from skep.client.execution import CHUNK_BYTES
from skep.client.forwarding import Connection
from skep.domain.address import format_address
from skep.domain.base import matches_id
from skep.domain.rows.objects import Task
from skep.errors import PORT_CLOSED

PORT_LIMIT = 65535
# How long a new connection waits while its task is being replaced.
REPLACEMENT_LIMIT_S = 10.0
# Concurrent handshakes. More would only compete for the managers' CPU time, and time out.
CONNECTING_LIMIT = 16
BACKLOG = 1024
# The value of SO_LINGER with which closing a socket resets the connection.
_LINGER_RESET = struct.pack(portability.LINGER_FORMAT, 1, 0)


def forward(options: ForwardOptions) -> None:
    """Forward ports until interrupted."""
    ports = [_parse_ports(text) for text in options.ports]
    try:
        host = str(ipaddress.ip_address(options.address.replace("localhost", "127.0.0.1")))
    except ValueError:
        raise Failure(
            f"invalid --address '{options.address}': not an IP address", Exit.USAGE
        ) from None
    scope = Scope(options, [options.task])

    async def script(cluster: Cluster) -> None:
        (target,) = await scope.resolve(cluster)
        forwarder = _Forwarder(
            cluster, target.ref, (await find_running_tasks(cluster, target.ref))[0]
        )
        await forwarder.check(ports[0][1])
        stopped = asyncio.Event()
        signals = portability.handle_signals(dict.fromkeys(("SIGINT", "SIGTERM"), stopped.set))
        with signals, contextlib.ExitStack() as servers:
            lines = []
            for local, remote in ports:
                server = await _listen(forwarder, (host, local), remote)
                servers.callback(server.close)
                address = format_address(server.sockets[0].getsockname()[:2])
                lines.append(f"Forwarding from {address} -> {forwarder.task.name}:{remote}\n")
            # One write, even without buffering: a script may close the pipe after the first line.
            sys.stdout.write("".join(lines))
            sys.stdout.flush()
            await stopped.wait()
            servers.close()
            await forwarder.close()

    session.run(options, script)


def _parse_ports(text: str) -> tuple[int, int]:
    """Return the local and remote port of "[LOCAL:]REMOTE". Local port 0 selects a free port."""
    local, separator, remote = text.removesuffix("/tcp").rpartition(":")
    words = ((local or "0") if separator else remote, remote)
    if not all(
        w.isascii() and w.isdigit() and len(w) <= 5 and int(w) <= PORT_LIMIT for w in words
    ) or not int(remote):
        raise Failure(f"invalid port '{text}': expected [LOCAL:]REMOTE, for TCP", Exit.USAGE)
    return int(words[0]), int(remote)


async def _listen(forwarder: _Forwarder, address: tuple[str, int], remote: int) -> asyncio.Server:
    accept = partial(forwarder.accept, remote)
    try:
        return await asyncio.start_server(accept, *address, backlog=BACKLOG, limit=CHUNK_BYTES)
    except OSError as error:
        reason = str(error.strerror).rpartition(": ")[2]
        raise Failure(
            f"cannot listen on {format_address(address)}: {reason}; choose another local port, or "
            f"use :{remote} for a free one"
        ) from None


class _Forwarder:
    """Relays connections to one task, and moves on to its replacement once it stops."""

    def __init__(self, cluster: Cluster, ref: str, task: Task) -> None:
        self.task = task
        self._cluster = cluster
        # A task's ID cannot be followed, but its slot can.
        self._ref = task.name if matches_id(ref, task.id) else ref
        self._connecting = asyncio.Semaphore(CONNECTING_LIMIT)
        self._relays: set[asyncio.Future[None]] = set()

    async def check(self, port: int) -> None:
        """Fail early unless the user may forward a port. Nothing has to listen on it yet."""
        try:
            connection = await self._cluster.tasks.connect(self.task.id, port)
        except client.FailedPrecondition as error:
            if PORT_CLOSED not in error.details:
                raise
            warn(str(error))
        else:
            await connection.end_input()
            await connection.close()

    def accept(self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Start relaying a local connection."""
        relay = asyncio.ensure_future(self._serve(port, reader, writer))
        self._relays.add(relay)
        relay.add_done_callback(self._relays.discard)

    async def close(self) -> None:
        """Reset all connections."""
        for relay in self._relays:
            relay.cancel()
        await asyncio.gather(*self._relays, return_exceptions=True)

    async def _serve(
        self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        is_complete = False
        try:
            async with self._connecting:
                connection = await self._cluster.tasks.connect((await self._find_task()).id, port)
            try:
                await _relay(connection, reader, writer)
                is_complete = True
            finally:
                await connection.close()
        except (client.ClientError, Failure) as error:
            warn(str(error))
        except OSError:
            pass  # The local client has reset its connection.
        finally:
            if is_complete:
                writer.close()
            else:
                # Reset the connection, so that a truncated response does not look complete.
                with contextlib.suppress(OSError):
                    local = writer.get_extra_info("socket")
                    local.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RESET)
                writer.transport.abort()

    async def _find_task(self) -> Task:
        with contextlib.suppress(client.NotFound):
            if is_staying(await self._cluster.tasks.get(self.task.id)):
                return self.task
        deadline = asyncio.get_running_loop().time() + REPLACEMENT_LIMIT_S
        while True:
            with contextlib.suppress(Failure, client.NotFound, client.InvalidArgument):
                task = (await find_running_tasks(self._cluster, self._ref))[0]
                if is_staying(task):
                    if task.id != self.task.id:
                        note(f"skep: note: now forwarding to {task.name} ({task.id[:12]})")
                    self.task = task
                    return task
            if asyncio.get_running_loop().time() >= deadline:
                raise Failure(f"{self._ref} has no running task")
            await asyncio.sleep(session.POLL_INTERVAL_S)


async def _relay(
    connection: Connection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Relay both directions until both are closed or one fails."""

    async def upload() -> None:
        # If the stream has ended, the other direction reports why, after the remaining output.
        with contextlib.suppress(client.ClientError):
            while data := await reader.read(CHUNK_BYTES):
                await connection.send(data)
            await connection.end_input()

    async def download() -> None:
        while data := await connection.receive():
            writer.write(data)
            await writer.drain()
        writer.write_eof()
        await connection.wait_closed()

    uploading, downloading = asyncio.ensure_future(upload()), asyncio.ensure_future(download())
    try:
        await asyncio.wait((uploading, downloading), return_when=asyncio.FIRST_COMPLETED)
        if uploading.done():
            uploading.result()
        await downloading
    finally:
        uploading.cancel()
        downloading.cancel()
        await asyncio.gather(uploading, downloading, return_exceptions=True)
