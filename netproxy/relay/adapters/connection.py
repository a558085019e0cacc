"""Relays one connection between two sockets.

Data is read into a process-wide buffer and written immediately, so a connection that is not blocked
holds no memory. Only data that a slow reader has not accepted is buffered, at most one chunk per
direction. Reading pauses in the meantime, and TCP flow control slows the sender.

Both sockets are always watched edge-triggered. Events on a paused side can be ignored, because
reading later drains the socket completely. As a result, a hangup is never mistaken for EOF while
data is still readable.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable

from skep.domain.base import TaskId
from skep.netproxy.ipc.adapters.loop import (
    ENDED,
    FAILED,
    READABLE,
    WATCH_BOTH,
    WATCH_READING,
    WRITABLE,
    Loop,
)
from skep.netproxy.relay.adapters import sockets
from skep.netproxy.relay.adapters.splice import Conduit, Conduits
from skep.netproxy.relay.core.balance import Balancer
from skep.netproxy.relay.core.counts import Counts
from skep.netproxy.relay.core.pipe import (
    CHUNK_BYTES,
    CLIENT,
    CLOSE,
    END_WRITING,
    READ,
    SIDE_NAMES,
    TASK,
    Pipe,
)

_DONT_WAIT = sockets.DONT_WAIT
# Used when EOF is known to follow, so that the kernel sends the data and the FIN in one packet.
_MORE_FOLLOWS = _DONT_WAIT | int(socket.MSG_MORE)
# Limit per loop iteration, so that a busy connection cannot starve the others.
CHUNKS_PER_TURN = 4
_CHUNKS_OF_TURN = tuple(range(CHUNKS_PER_TURN))
# A direction switches to splice after transferring 1 MiB in chunks of at least this size.
BULK_CHUNK_BYTES = 64 * 1024
BULK_CHUNKS = 16


class End:
    """One side of a relayed connection."""

    __slots__ = (
        "bit", "bulk_chunks", "conduit", "connection", "fd", "is_hung_up", "other", "side",
        "socket", "watches_writing",
    )  # fmt: skip

    other: End

    def __init__(self, connection: Connection, side: int, of: socket.SocketType) -> None:
        self.connection: Connection | None = connection
        self.side = side
        self.bit = 1 << side
        self.socket = of
        self.fd = of.fileno()
        self.is_hung_up = False
        self.watches_writing = False
        self.bulk_chunks = 0
        self.conduit: Conduit | None = None  # splices the data read from this side

    def watch(self, loop: Loop, *, is_watched: bool) -> None:
        """Start handling this socket's events.

        `is_watched` means that the loop already watches it for both reading and writing.
        """
        if is_watched:
            self.watches_writing = True
            # Earlier events went to another handler. Re-arm to get pending events again.
            loop.hand_over(self.fd, self.pump)
            loop.modify(self.fd, WATCH_BOTH)
        else:
            loop.watch(self.fd, self.pump, WATCH_READING)

    def end_writing(self) -> None:
        """Propagate EOF to this side. If the peer is gone, the next operation reports it."""
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_WR)

    def close(self, loop: Loop, *, is_orderly: bool) -> None:
        """Close the socket, with a FIN if `graceful` is set and with an RST otherwise."""
        self.connection = None
        loop.forget(self.fd)
        (sockets.close_orderly if is_orderly else sockets.close_by_reset)(self.socket)

    def pump(self, events: int = READABLE) -> None:
        """Handle the socket's events, forwarding any available data to the other side."""
        connection = self.connection
        if (
            connection is None
            or (events != READABLE and not self._note(connection, events))
            or connection.pipe.deaf & self.bit
        ):
            return
        if self.conduit is not None:
            self._pump_bulk(connection, self.conduit)
            return
        buffer = connection.buffer
        for _ in _CHUNKS_OF_TURN:
            try:
                count = self.socket.recv_into(buffer, 0, _DONT_WAIT)
            except BlockingIOError:
                self._has_nothing()
                return
            except OSError:
                connection.broken(self)
                return
            if not count:
                connection.ended(self)
                return
            connection.received[self.side] += count
            try:
                flags = _MORE_FOLLOWS if self.is_hung_up else _DONT_WAIT
                sent = self.other.socket.send(buffer[:count], flags)
            except BlockingIOError:
                sent = 0
            except OSError:
                connection.broken(self.other)
                return
            if sent < count:
                connection.stuck(self.other, bytes(buffer[sent:count]))
                return
            # A short read means the socket is drained, and new data triggers a new event. After a
            # hangup, keep reading until EOF.
            if count >= BULK_CHUNK_BYTES and self._is_bulk(connection):
                break
            if count < CHUNK_BYTES and not self.is_hung_up:
                return
        connection.loop.soon(self.pump)

    def _note(self, connection: Connection, events: int) -> bool:
        """Handle all events except incoming data, and return whether to read."""
        if events & WRITABLE and connection.pipe.deaf & self.other.bit:
            connection.flush(self)
        if not events & ~WRITABLE or self.connection is None:
            return False
        if events & ENDED:
            self.is_hung_up = True
            if events & FAILED and connection.pipe.has_ended(self.side):
                connection.broken(self)
                return False
        return True

    def _has_nothing(self) -> None:
        """Handle an empty read. Any earlier hangup event belonged to a reused descriptor."""
        if self.is_hung_up:
            self.is_hung_up = False
            sockets.push(self.other.socket)

    def _is_bulk(self, connection: Connection) -> bool:
        """Count a large chunk, and return whether this direction has switched to splice."""
        self.bulk_chunks += 1
        if self.bulk_chunks < BULK_CHUNKS:
            return False
        self.bulk_chunks = 0
        self.conduit = connection.conduits.take()
        if self.conduit is None:
            return False
        # splice blocks unless the sockets are in non-blocking mode.
        self.socket.setblocking(False)
        self.other.socket.setblocking(False)
        return True

    def _pump_bulk(self, connection: Connection, conduit: Conduit) -> None:
        peer = self.other
        for _ in _CHUNKS_OF_TURN:
            try:
                count = conduit.fill(self.fd)
            except BlockingIOError:
                self._has_nothing()
                return
            except OSError:
                connection.broken(self)
                return
            if not count:
                connection.ended(self)
                return
            connection.received[self.side] += count
            try:
                is_drained = conduit.drain(peer.fd)
            except OSError:
                connection.broken(peer)
                return
            if not is_drained:
                connection.held(peer)
                return
        connection.loop.soon(self.pump)


class Shared:
    """State shared by all connections in a process. `on_end` is called when one closes."""

    __slots__ = ("buffer", "conduits", "loop", "on_end")

    def __init__(self, loop: Loop, on_end: Callable[[Connection], None]) -> None:
        self.loop = loop
        self.conduits = Conduits()
        self.buffer = memoryview(bytearray(CHUNK_BYTES))
        self.on_end = on_end


class Connection:
    """Relays data between two connected sockets, which it owns.

    `backend` identifies the balancer and task to release when the connection closes.
    """

    __slots__ = (
        "_has_keepalive", "_on_end", "balancer", "buffer", "client", "conduits", "counts", "loop",
        "pipe", "received", "task", "task_id",
    )  # fmt: skip

    def __init__(
        self,
        shared: Shared,
        client: socket.SocketType,
        task: socket.SocketType,
        counts: Counts,
        held: tuple[Balancer, TaskId],
    ) -> None:
        self.loop = shared.loop
        self.buffer = shared.buffer
        self.conduits = shared.conduits
        self._on_end = shared.on_end
        self._has_keepalive = False
        self.pipe = Pipe()
        self.counts = counts
        self.received = counts.received
        self.balancer, self.task_id = held
        self.client = End(self, CLIENT, client)
        self.task = End(self, TASK, task)
        self.client.other, self.task.other = self.task, self.client

    def start(self, first: bytes, *, is_watched: bool) -> None:
        """Send `first` to the task and start relaying.

        `is_watched` means that the loop already watches the task's socket for both reading and
        writing.
        """
        self.client.watch(self.loop, is_watched=False)
        self.task.watch(self.loop, is_watched=is_watched)
        if first:
            self._send_first(first)
        # The client has usually sent data while the task was being connected.
        self.client.pump()

    def go_on(self, events: int, rest: bytes) -> None:
        """Start relaying for a client that the loop already watches.

        `events` are the client's pending events, and `rest` is client data not yet sent to the
        task.
        """
        client, task = self.client, self.task
        self.loop.hand_over(client.fd, client.pump)
        self.loop.watch(task.fd, task.pump, WATCH_READING)
        if rest:
            self.stuck(task, rest)
        if events:
            client.pump(events)

    def flush(self, to: End) -> None:
        """Send the data buffered for `to`, then resume reading."""
        waiting = self.pipe.waiting(to.side)
        if waiting is None:
            self._flush_held(to)
            return
        try:
            sent = to.socket.send(waiting, _DONT_WAIT)
        except BlockingIOError:
            return
        except OSError:
            self.broken(to)
            return
        if self.pipe.sent(to.side, sent) == READ:
            to.other.pump()

    def stuck(self, to: End, rest: bytes) -> None:
        """Buffer data that `to` did not accept, and wait for it to become writable."""
        self.pipe.stuck(to.side, rest)
        self._watch_writing(to)

    def held(self, to: End) -> None:
        """Wait for `to` to become writable, because data remains in its splice pipe."""
        self.pipe.held(to.side)
        self._watch_writing(to)

    def buffered_bytes(self) -> int:
        """Return the number of bytes buffered in memory and in splice pipes."""
        splice_pipes = (self.client.conduit, self.task.conduit)
        return self.pipe.buffered_bytes() + sum(p.held for p in splice_pipes if p is not None)

    def ended(self, source: End) -> None:
        """Handle EOF from `source`."""
        step = self.pipe.ended(source.side)
        if step == END_WRITING:
            source.other.end_writing()
        elif step == CLOSE:
            self._close(is_orderly=True)

    def broken(self, end: End) -> None:
        """Reset the connection after a socket error, so that it does not look like a clean
        close.
        """
        self.counts.failed(f"{SIDE_NAMES[end.side]}_reset")
        self.reset()

    def reset(self) -> None:
        """Reset both sides."""
        self.pipe.broken()
        self._close(is_orderly=False)

    def keep_alive(self) -> None:
        """Enable TCP keepalive on the task's socket to detect a dead peer."""
        if not self._has_keepalive:
            self._has_keepalive = True
            sockets.set_keepalive(self.task.socket)

    def _flush_held(self, to: End) -> None:
        # The event may be stale.
        splice_pipe = to.other.conduit
        if splice_pipe is None or not self.pipe.is_held(to.side):
            return
        try:
            is_drained = splice_pipe.drain(to.fd)
        except OSError:
            self.broken(to)
            return
        if is_drained and self.pipe.passed(to.side) == READ:
            to.other.pump()

    def _watch_writing(self, to: End) -> None:
        if not to.watches_writing:
            to.watches_writing = True
            self.loop.modify(to.fd, WATCH_BOTH)

    def _send_first(self, first: bytes) -> None:
        try:
            sent = self.task.socket.send(first, _DONT_WAIT)
        except BlockingIOError:
            sent = 0
        except OSError:
            return  # The next read reports the error.
        if sent < len(first):
            self.stuck(self.task, first[sent:])

    def _close(self, *, is_orderly: bool) -> None:
        for end in (self.client, self.task):
            end.close(self.loop, is_orderly=is_orderly)
            if end.conduit is not None:
                self.conduits.give_back(end.conduit)
                end.conduit = None
        del self.client.other, self.task.other  # Break the cycle to avoid garbage collection.
        self._on_end(self)
