"""Accepts connections for a gate, and relays them once a task has accepted.

Nothing is read from a waiting client, so its data stays in the kernel's bounded buffers. As in the
relay, every failure closes with a reset, so that a partial response never looks complete.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import logging
import socket
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from skep.domain.base import NetworkId
from skep.domain.messages.endpoints import Endpoint
from skep.domain.system_users import RELAY_UID
from skep.netproxy.linux.netns import run_inside, socket_of
from skep.netproxy.relay.adapters import sockets
from skep.netproxy.sleep.core.shares import is_within_share
from skep.netproxy.sleep.gate import Gate
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# Waiting and relayed connections of all services.
NODE_LIMIT = 10_000
CHUNK_BYTES = 32 * 1024
# Accepts per iteration of the event loop, so that a flood does not delay endpoint updates.
ACCEPT_BATCH = 64
# How long to stop accepting when the process has no descriptors or memory left.
ACCEPT_PAUSE_S = 0.5
# FD_SETSIZE. Lower descriptors stay free for libnftables, which uses select(2).
FIRST_DESCRIPTOR = 1024


class Destination(NamedTuple):
    """Where a client wants to connect to."""

    gate: Gate
    port: int
    address_of: Callable[[Endpoint], str]
    """Returns a task's address for this client, or "" if the client must not reach the task."""
    network_id: NetworkId | None = None
    namespace: str | None = None
    """The network namespace to connect from, if it is not the node's."""


def bind(host: str, port: int = 0, namespace: str | None = None) -> socket.socket:
    """Return a listening socket in a network namespace. Raises OSError."""
    listener = _new_socket(namespace)
    try:
        if port:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((host, port))
        listener.listen(sockets.BACKLOG)
    except OSError:
        listener.close()
        raise
    return listener


class Streams:
    """All connections that pass through the holder. At most `limit` are open at a time."""

    def __init__(self, env: Env, limit: int) -> None:
        self._env = env
        self.limit = min(limit, NODE_LIMIT)
        self._open: dict[asyncio.Task[None], Destination] = {}
        self._counts: Counter[Gate] = Counter()

    def serve(
        self, listener: socket.socket, route: Callable[[socket.socket], Destination | None]
    ) -> None:
        """Accept clients until `stop`. Those for which `route` returns None are reset."""
        if listener.fileno() >= 0:
            asyncio.get_running_loop().add_reader(listener.fileno(), self._accept, listener, route)

    def stop(self, listener: socket.socket) -> None:
        """Close a listener. Its connections continue."""
        asyncio.get_running_loop().remove_reader(listener.fileno())
        listener.close()

    def abort(self, namespace: str) -> None:
        """Reset the connections from a namespace, which would otherwise keep it alive."""
        for task, destination in self._open.items():
            if destination.namespace == namespace:
                task.cancel()

    def _accept(
        self, listener: socket.socket, route: Callable[[socket.socket], Destination | None]
    ) -> None:
        for _ in range(ACCEPT_BATCH):
            try:
                client = _renumber(listener.accept()[0])
            except (BlockingIOError, ConnectionError):
                return
            except OSError as error:
                log.warning("connections=unaccepted why=%r", str(error))
                loop = asyncio.get_running_loop()
                loop.remove_reader(listener.fileno())
                loop.call_later(ACCEPT_PAUSE_S, self.serve, listener, route)
                return
            client.setblocking(False)
            if (destination := route(client)) is None:
                client.close()
            elif not self._has_room(destination.gate):
                destination.gate.reject()
                client.close()
            else:
                task = self._env.spawn("sleep/connection", _relay(client, destination))
                self._open[task] = destination
                self._counts[destination.gate] += 1
                task.add_done_callback(partial(self._finish, client))

    def _has_room(self, gate: Gate) -> bool:
        return is_within_share(self._counts[gate] + 1, len(self._open) + 1, self.limit)

    def _finish(self, client: socket.socket, task: asyncio.Task[None]) -> None:
        self._counts -= Counter((self._open.pop(task).gate,))
        client.close()


async def _relay(client: socket.socket, destination: Destination) -> None:
    dial = partial(_dial, destination)
    try:
        with await destination.gate.connect(destination.network_id, destination.port, dial) as task:
            await _exchange(client, task)
            sockets.close_orderly(task)
            sockets.close_orderly(client)
    except* OSError:
        pass


async def _dial(destination: Destination, endpoint: Endpoint) -> socket.socket:
    if not (address := destination.address_of(endpoint)):
        raise ConnectionRefusedError("the task is not on the client's network")
    connecting = _new_socket(destination.namespace)
    try:
        await asyncio.get_running_loop().sock_connect(connecting, (address, destination.port))
    except BaseException:
        connecting.close()
        raise
    return connecting


async def _exchange(client: socket.socket, task: socket.socket) -> None:
    """Copy both directions until they have ended. Raises a group of OSError if one fails."""

    async def upload() -> bool:
        is_complete = await _copy(client, task)
        with contextlib.suppress(OSError):
            task.shutdown(socket.SHUT_WR)
        return is_complete

    async with asyncio.TaskGroup() as group:
        # A task may respond and close without reading the whole request, so a failed write ends
        # the connection only after the response.
        uploading = group.create_task(upload())
        if not await _copy(task, client) or (uploading.done() and not uploading.result()):
            raise ConnectionResetError
        client.shutdown(socket.SHUT_WR)
        while not uploading.done():
            # A silent client must not keep its place after keepalives have found the task gone.
            if task.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise ConnectionResetError
            await asyncio.wait((uploading,), timeout=sockets.KEEPALIVE_IDLE_S)


async def _copy(source: socket.socket, sink: socket.socket) -> bool:
    """Copy until the source ends. Return False if a write fails. Raises OSError if a read does."""
    loop = asyncio.get_running_loop()
    while data := await loop.sock_recv(source, CHUNK_BYTES):
        try:
            await loop.sock_sendall(sink, data)
        except OSError:
            return False
        # Neither call has to yield while data keeps flowing.
        await asyncio.sleep(0)
    return True


def _new_socket(namespace: str | None) -> socket.socket:
    in_task = partial(socket_of, RELAY_UID, socket.AF_INET, socket.SOCK_STREAM)
    created = _renumber(socket.socket() if namespace is None else run_inside(namespace, in_task))
    created.setblocking(False)
    sockets.set_inherited(created)
    return created


def _renumber(original: socket.socket) -> socket.socket:
    """Move a socket to `FIRST_DESCRIPTOR` or above. Closes it and raises OSError on failure."""
    with original:
        return socket.socket(fileno=fcntl.fcntl(original, fcntl.F_DUPFD_CLOEXEC, FIRST_DESCRIPTOR))
