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
from skep.netproxy.relay.adapters.splice import PipePool, SplicePipe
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
CHUNKS_PER_ITERATION = 4
_CHUNK_RANGE = tuple(range(CHUNKS_PER_ITERATION))
# A direction switches to splice after transferring 1 MiB in chunks of at least this size.
BULK_CHUNK_BYTES = 64 * 1024
BULK_CHUNKS = 16


class End:
    """One side of a relayed connection."""

    __slots__ = (
        "bit",
        "bulk_chunks",
        "connection",
        "fd",
        "is_hung_up",
        "other",
        "side",
        "socket",
        "splice_pipe",
        "watches_writing",
    )  # fmt: skip

    other: End

    def __init__(self, connection: Connection, side: int, sock: socket.SocketType) -> None:
        self.connection: Connection | None = connection
        self.side = side
        self.bit = 1 << side
        self.socket = sock
        self.fd = sock.fileno()
        self.is_hung_up = False
        self.watches_writing = False
        self.bulk_chunks = 0
        self.splice_pipe: SplicePipe | None = None  # splices the data read from this side

    def watch(self, loop: Loop, *, is_watched: bool) -> None:
        """Start handling this socket's events.

        `is_watched` means that the loop already watches it for both reading and writing.
        """
        if is_watched:
            self.watches_writing = True
            # Earlier events went to another handler. Re-arm to get pending events again.
            loop.set_handler(self.fd, self.pump)
            loop.modify(self.fd, WATCH_BOTH)
        else:
            loop.watch(self.fd, self.pump, WATCH_READING)

    def end_writing(self) -> None:
        """Propagate EOF to this side. Errors are reported by the next operation."""
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_WR)

    def close(self, loop: Loop, *, graceful: bool) -> None:
        """Close the socket, with a FIN if `graceful` is set and with an RST otherwise."""
        self.connection = None
        loop.forget(self.fd)
        (sockets.close_orderly if graceful else sockets.close_by_reset)(self.socket)

    def pump(self, events: int = READABLE) -> None:
        """Handle the socket's events, forwarding any available data to the other side."""
        connection = self.connection
        if (
            connection is None
            or (events != READABLE and not self._handle_events(connection, events))
            or connection.pipe.paused & self.bit
        ):
            return
        if self.splice_pipe is not None:
            self._pump_bulk(connection, self.splice_pipe)
            return
        buffer = connection.buffer
        for _ in _CHUNK_RANGE:
            try:
                count = self.socket.recv_into(buffer, 0, _DONT_WAIT)
            except BlockingIOError:
                self._on_empty()
                return
            except OSError:
                connection.on_error(self)
                return
            if not count:
                connection.on_eof(self)
                return
            connection.received[self.side] += count
            try:
                flags = _MORE_FOLLOWS if self.is_hung_up else _DONT_WAIT
                sent = self.other.socket.send(buffer[:count], flags)
            except BlockingIOError:
                sent = 0
            except OSError:
                connection.on_error(self.other)
                return
            if sent < count:
                connection.buffer_unsent(self.other, bytes(buffer[sent:count]))
                return
            # A short read means the socket is drained, and new data triggers a new event. After a
            # hangup, keep reading until EOF.
            if count >= BULK_CHUNK_BYTES and self._try_start_splice(connection):
                break
            if count < CHUNK_BYTES and not self.is_hung_up:
                return
        connection.loop.call_soon(self.pump)

    def _handle_events(self, connection: Connection, events: int) -> bool:
        """Handle all events except incoming data, and return whether to read."""
        if events & WRITABLE and connection.pipe.paused & self.other.bit:
            connection.flush(self)
        if not events & ~WRITABLE or self.connection is None:
            return False
        if events & ENDED:
            self.is_hung_up = True
            if events & FAILED and connection.pipe.has_ended(self.side):
                connection.on_error(self)
                return False
        return True

    def _on_empty(self) -> None:
        """Handle a read that returned no data.

        Any earlier hangup event was stale, and belonged to a previous socket with the same
        descriptor.
        """
        if self.is_hung_up:
            self.is_hung_up = False
            sockets.push(self.other.socket)

    def _try_start_splice(self, connection: Connection) -> bool:
        """Count a large chunk, and return whether this direction has switched to splice."""
        self.bulk_chunks += 1
        if self.bulk_chunks < BULK_CHUNKS:
            return False
        self.bulk_chunks = 0
        self.splice_pipe = connection.pipe_pool.acquire()
        if self.splice_pipe is None:
            return False
        # splice blocks unless the sockets are in non-blocking mode.
        self.socket.setblocking(False)
        self.other.socket.setblocking(False)
        return True

    def _pump_bulk(self, connection: Connection, splice_pipe: SplicePipe) -> None:
        peer = self.other
        for _ in _CHUNK_RANGE:
            try:
                count = splice_pipe.fill(self.fd)
            except BlockingIOError:
                self._on_empty()
                return
            except OSError:
                connection.on_error(self)
                return
            if not count:
                connection.on_eof(self)
                return
            connection.received[self.side] += count
            try:
                is_drained = splice_pipe.drain(peer.fd)
            except OSError:
                connection.on_error(peer)
                return
            if not is_drained:
                connection.wait_for_drain(peer)
                return
        connection.loop.call_soon(self.pump)


class SharedState:
    """State shared by all connections in a process. `on_end` is called when one closes."""

    __slots__ = ("buffer", "loop", "on_end", "pipe_pool")

    def __init__(self, loop: Loop, on_end: Callable[[Connection], None]) -> None:
        self.loop = loop
        self.pipe_pool = PipePool()
        self.buffer = memoryview(bytearray(CHUNK_BYTES))
        self.on_end = on_end


class Connection:
    """Relays data between two connected sockets, which it owns.

    `backend` identifies the balancer and task to release when the connection closes.
    """

    __slots__ = (
        "_has_keepalive",
        "_on_end",
        "balancer",
        "buffer",
        "client",
        "counts",
        "loop",
        "pipe",
        "pipe_pool",
        "received",
        "task",
        "task_id",
    )  # fmt: skip

    def __init__(
        self,
        shared: SharedState,
        client: socket.SocketType,
        task: socket.SocketType,
        counts: Counts,
        backend: tuple[Balancer, TaskId],
    ) -> None:
        self.loop = shared.loop
        self.buffer = shared.buffer
        self.pipe_pool = shared.pipe_pool
        self._on_end = shared.on_end
        self._has_keepalive = False
        self.pipe = Pipe()
        self.counts = counts
        self.received = counts.received
        self.balancer, self.task_id = backend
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

    def resume(self, events: int, rest: bytes) -> None:
        """Start relaying for a client that is already registered with the event loop.

        `events` are the client's pending events, and `rest` is client data not yet sent to the
        task.
        """
        client, task = self.client, self.task
        self.loop.set_handler(client.fd, client.pump)
        self.loop.watch(task.fd, task.pump, WATCH_READING)
        if rest:
            self.buffer_unsent(task, rest)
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
            self.on_error(to)
            return
        if self.pipe.sent(to.side, sent) == READ:
            to.other.pump()

    def buffer_unsent(self, to: End, rest: bytes) -> None:
        """Buffer data that `to` did not accept, and wait for it to become writable."""
        self.pipe.buffer_unsent(to.side, rest)
        self._watch_writing(to)

    def wait_for_drain(self, to: End) -> None:
        """Wait for `to` to become writable so that its splice pipe can be drained."""
        self.pipe.held(to.side)
        self._watch_writing(to)

    def buffered_bytes(self) -> int:
        """Return the number of bytes buffered in memory and in splice pipes."""
        splice_pipes = (self.client.splice_pipe, self.task.splice_pipe)
        return self.pipe.buffered_bytes() + sum(p.held for p in splice_pipes if p is not None)

    def on_eof(self, source: End) -> None:
        """Handle EOF from `source`."""
        step = self.pipe.ended(source.side)
        if step == END_WRITING:
            source.other.end_writing()
        elif step == CLOSE:
            self._close(graceful=True)

    def on_error(self, end: End) -> None:
        """Reset the connection after a socket error.

        A reset ensures that the peer does not mistake the error for a clean close.
        """
        self.counts.failed(f"{SIDE_NAMES[end.side]}_reset")
        self.reset()

    def reset(self) -> None:
        """Reset both sides."""
        self.pipe.broken()
        self._close(graceful=False)

    def keep_alive(self) -> None:
        """Enable TCP keepalive on the task's socket to detect a dead peer."""
        if not self._has_keepalive:
            self._has_keepalive = True
            sockets.set_keepalive(self.task.socket)

    def _flush_held(self, to: End) -> None:
        # The event may be stale.
        splice_pipe = to.other.splice_pipe
        if splice_pipe is None or not self.pipe.is_held(to.side):
            return
        try:
            is_drained = splice_pipe.drain(to.fd)
        except OSError:
            self.on_error(to)
            return
        if is_drained and self.pipe.drained(to.side) == READ:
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
            self.buffer_unsent(self.task, first[sent:])

    def _close(self, *, graceful: bool) -> None:
        for end in (self.client, self.task):
            end.close(self.loop, graceful=graceful)
            if end.splice_pipe is not None:
                self.pipe_pool.release(end.splice_pipe)
                end.splice_pipe = None
        del self.client.other, self.task.other  # Break the cycle to avoid garbage collection.
        self._on_end(self)
