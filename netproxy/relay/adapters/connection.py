"""Relays one connection between two sockets.

Sockets are read into one buffer that the whole process shares, and written at once, so that a
connection that flows holds no memory of its own. Only what a slow reader doesn't take is kept, at
most one chunk per direction, and nothing more is read meanwhile: TCP makes the sender wait.

Both sockets are watched edge-triggered all the time. An event of a side that must not be read at
the moment may be ignored, since reading later continues until nothing is left. So a hang-up is
never taken for the end of data that can still be read.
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
# For data that an end is known to follow: the kernel holds it back until the end is passed on, and
# both travel in one packet.
_MORE_FOLLOWS = _DONT_WAIT | int(socket.MSG_MORE)
# Per turn of the loop, so that a connection that never pauses doesn't starve the others.
CHUNKS_PER_TURN = 4
_CHUNKS_OF_TURN = tuple(range(CHUNKS_PER_TURN))
# A direction is bulk when it has moved a mebibyte in pieces of this size or larger.
BULK_CHUNK_BYTES = 64 * 1024
BULK_CHUNKS = 16


class End:
    """One of the two sockets."""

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
        self.conduit: Conduit | None = None  # moves what is read here

    def watch(self, loop: Loop, *, is_watched: bool) -> None:
        """Handle its events. `is_watched`: the loop watches it already, for both directions."""
        if is_watched:
            self.watches_writing = True
            # Earlier events went to another handler; pending ones are reported again.
            loop.hand_over(self.fd, self.pump)
            loop.modify(self.fd, WATCH_BOTH)
        else:
            loop.watch(self.fd, self.pump, WATCH_READING)

    def end_writing(self) -> None:
        """Pass on the end of data. If this side is gone, its next use will show it."""
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_WR)

    def close(self, loop: Loop, *, is_orderly: bool) -> None:
        """Close, by a reset unless `is_orderly`."""
        self.connection = None
        loop.forget(self.fd)
        (sockets.close_orderly if is_orderly else sockets.close_by_reset)(self.socket)

    def pump(self, events: int = READABLE) -> None:
        """Handle events of the socket: read what has come, and send it to the other side."""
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
            # A read that doesn't fill the buffer has emptied the socket, and later data has an
            # event of its own. But a known end is still to be read.
            if count >= BULK_CHUNK_BYTES and self._is_bulk(connection):
                break
            if count < CHUNK_BYTES and not self.is_hung_up:
                return
        connection.loop.soon(self.pump)

    def _note(self, connection: Connection, events: int) -> bool:
        """Handle all events but that data has come. Returns whether to read."""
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
        """The socket is empty, and has not ended: an earlier event was of another file."""
        if self.is_hung_up:
            self.is_hung_up = False
            sockets.push(self.other.socket)

    def _is_bulk(self, connection: Connection) -> bool:
        """Count a large piece. After some of them, the kernel moves the data."""
        self.bulk_chunks += 1
        if self.bulk_chunks < BULK_CHUNKS:
            return False
        self.bulk_chunks = 0
        self.conduit = connection.conduits.take()
        if self.conduit is None:
            return False
        # Whether a splice waits for a socket depends on the socket's mode.
        self.socket.setblocking(False)
        self.other.socket.setblocking(False)
        return True

    def _pump_bulk(self, connection: Connection, conduit: Conduit) -> None:
        other = self.other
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
                is_drained = conduit.drain(other.fd)
            except OSError:
                connection.broken(other)
                return
            if not is_drained:
                connection.held(other)
                return
        connection.loop.soon(self.pump)


class Shared:
    """The common state of a process's connections. `on_end` is called with each closed one."""

    __slots__ = ("buffer", "conduits", "loop", "on_end")

    def __init__(self, loop: Loop, on_end: Callable[[Connection], None]) -> None:
        self.loop = loop
        self.conduits = Conduits()
        self.buffer = memoryview(bytearray(CHUNK_BYTES))
        self.on_end = on_end


class Connection:
    """Relays between two connected sockets, and owns them. `held` is the task to release in its
    balancer at the end."""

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
        """Send `first` to the task, then relay. `is_watched`: the loop watches the task's socket
        already, for both directions."""
        self.client.watch(self.loop, is_watched=False)
        self.task.watch(self.loop, is_watched=is_watched)
        if first:
            self._send_first(first)
        # Mostly the client has spoken while it was being connected.
        self.client.pump()

    def go_on(self, events: int, rest: bytes) -> None:
        """Relay between a client that the loop watches, with these pending events, and a task that
        was sent all but `rest` of what the client has said."""
        client, task = self.client, self.task
        self.loop.hand_over(client.fd, client.pump)
        self.loop.watch(task.fd, task.pump, WATCH_READING)
        if rest:
            self.stuck(task, rest)
        if events:
            client.pump(events)

    def flush(self, to: End) -> None:
        """Send what waits for `to`, then resume reading."""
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
        """Keep `rest`, which `to` did not take."""
        self.pipe.stuck(to.side, rest)
        self._watch_writing(to)

    def held(self, to: End) -> None:
        """`to` did not take everything in its conduit."""
        self.pipe.held(to.side)
        self._watch_writing(to)

    def buffered_bytes(self) -> int:
        """The bytes of this connection in memory and in pipes."""
        conduits = (self.client.conduit, self.task.conduit)
        return self.pipe.buffered_bytes() + sum(each.held for each in conduits if each is not None)

    def ended(self, source: End) -> None:
        """`source` has sent everything."""
        step = self.pipe.ended(source.side)
        if step == END_WRITING:
            source.other.end_writing()
        elif step == CLOSE:
            self._close(is_orderly=True)

    def broken(self, end: End) -> None:
        """A socket has failed, which must not look like an orderly end."""
        self.counts.failed(f"{SIDE_NAMES[end.side]}_reset")
        self.reset()

    def reset(self) -> None:
        """Reset both sides."""
        self.pipe.broken()
        self._close(is_orderly=False)

    def keep_alive(self) -> None:
        """Detect from now on a peer that has vanished."""
        if not self._has_keepalive:
            self._has_keepalive = True
            sockets.set_keepalive(self.task.socket)

    def _flush_held(self, to: End) -> None:
        # The event may be late.
        conduit = to.other.conduit
        if conduit is None or not self.pipe.is_held(to.side):
            return
        try:
            is_drained = conduit.drain(to.fd)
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
            return  # The next read shows it.
        if sent < len(first):
            self.stuck(self.task, first[sent:])

    def _close(self, *, is_orderly: bool) -> None:
        for end in (self.client, self.task):
            end.close(self.loop, is_orderly=is_orderly)
            if end.conduit is not None:
                self.conduits.give_back(end.conduit)
                end.conduit = None
        del self.client.other, self.task.other  # A cycle would wait for the garbage collector.
        self._on_end(self)
