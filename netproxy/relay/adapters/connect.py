"""Slow path for connection setup, used for slow tasks and the PROXY protocol."""

from __future__ import annotations

import socket
from functools import partial
from typing import Protocol

from skep.domain.address import Address
from skep.netproxy.ipc.adapters.loop import READABLE, WATCH_BOTH, Loop, Timer
from skep.netproxy.relay.adapters import sockets
from skep.netproxy.relay.core.counts import Counts
from skep.netproxy.relay.core.dial import CONNECT, FLOW, GIVE_UP, Dial
from skep.netproxy.relay.core.protocol import Start
from skep.netproxy.relay.core.proxy_protocol import V2_LIMIT_BYTES, ProxyHeaderError, encode, parse
from skep.netproxy.relay.core.tables import Entry

# Proxies send the header immediately after connecting.
PROXY_HEADER_DEADLINE_S = 5.0
_WAIT = 0


class DialContext(Protocol):
    """The relay worker interface used by pending connections."""

    loop: Loop
    config: Start
    waiting: set[PendingConnection]

    def relay(self, pending: PendingConnection, first: bytes) -> None:
        """Start relaying a connection once its `task` socket is connected."""

    def failed(self, pending: PendingConnection, kind: str, reason: str) -> None:
        """Count and log a failure. The pending connection closes the client socket itself."""


class PendingConnection:
    """An accepted client connection that is still being set up.

    It owns its sockets until it is handed to the relay or fails.
    """

    __slots__ = (
        "_context", "_proxy_header", "_rest", "_timer", "accepted_at", "client", "counts", "dial",
        "entry", "is_task_watched", "peer", "server", "source", "task",
    )  # fmt: skip

    dial: Dial
    entry: Entry

    def __init__(
        self, context: DialContext, client: socket.SocketType, peer: Address, counts: Counts
    ) -> None:
        self._context = context
        self._proxy_header: bytes | None = None
        self._rest = b""
        self._timer: Timer | None = None
        self.accepted_at = context.loop.now()
        self.client = client
        self.counts = counts
        self.is_task_watched = False
        self.peer = peer
        self.source = peer  # client address to report to the task
        self.server: Address | None = None  # original destination, if it must be reported
        self.task: socket.SocketType | None = None

    def serve(self, entry: Entry) -> None:
        """Connect the client to one of the entry's tasks."""
        self.entry = entry
        if entry.listener.accepts_proxy:
            self._read_proxy_header()
        else:
            self._dial()

    def resume(self, entry: Entry, dial: Dial, step: int, first: bytes) -> None:
        """Resume a connection attempt at `step`.

        `first` is the client's initial data, which is sent once the task is connected.
        """
        self.entry, self.dial, self._rest = entry, dial, first
        self._advance(step)

    def wait_for(self, entry: Entry, dial: Dial, task: socket.SocketType, first: bytes) -> None:
        """Wait for the first connection attempt to complete.

        `first` is the client's initial data, which is sent once the task is connected.
        """
        self.entry, self.dial, self.task, self._rest = entry, dial, task, first
        self._wait_for_task(task)

    def is_dialing(self) -> bool:
        """Return whether a connection attempt is in progress."""
        return self._proxy_header is None

    def withdraw(self) -> None:
        """Fail over to the next task after the current task is removed from the endpoints."""
        self._drop_task()
        self._advance(self.dial.withdrawn(self._context.loop.now()))

    def abort(self) -> None:
        """Reset the client connection."""
        if self._proxy_header is None:
            self._drop_task()
            self.dial.abandon()
        self._fail("cut", "the netproxy is shutting down")

    # ------------------------------------------------------------------------------ PROXY header

    def _read_proxy_header(self) -> None:
        self._proxy_header = b""
        self._context.waiting.add(self)
        self._timer = self._context.loop.call_later(
            PROXY_HEADER_DEADLINE_S, self._on_header_timeout
        )
        self._context.loop.watch(self.client.fileno(), self._client_readable, READABLE)

    def _client_readable(self, _: int) -> None:
        assert self._proxy_header is not None
        try:
            data = self.client.recv(V2_LIMIT_BYTES - len(self._proxy_header), sockets.DONT_WAIT)
            if not data:
                raise ConnectionResetError("connection closed before the PROXY header was complete")
            self._proxy_header += data
            header = parse(self._proxy_header)
        except BlockingIOError:
            return
        except (ProxyHeaderError, OSError) as error:
            self._fail("no_header", str(error))
            return
        if header is not None:
            self._end_waiting()
            self._context.loop.unwatch(self.client.fileno())
            self._rest, self._proxy_header = self._proxy_header[header.length :], None
            self.source = header.source or self.peer
            self.server = header.destination
            self._dial()

    def _on_header_timeout(self) -> None:
        self._fail(
            "no_header", f"no complete PROXY header received within {PROXY_HEADER_DEADLINE_S:g} s"
        )

    # ------------------------------------------------------------------------------- connecting

    def _dial(self) -> None:
        self.dial = Dial(self.entry.balancer)
        self._advance(self.dial.start(self._context.loop.now()))

    def _advance(self, step: int) -> None:
        while step == CONNECT:
            step = self._connect()
        if step == FLOW:
            self._start_relaying()
        elif step == GIVE_UP:
            self.counts.ejections += self.dial.ejections
            self._fail(self.dial.kind, self.dial.describe_attempts())

    def _connect(self) -> int:
        context = self._context
        try:
            source = context.config.task_source
            self.task, is_connected = sockets.start_connect(self._address(), source)
        except OSError as error:
            return self.dial.refused(context.loop.now(), error.strerror or str(error))
        if is_connected:
            return self.dial.connected()
        self._wait_for_task(self.task)
        return _WAIT

    def _wait_for_task(self, task: socket.SocketType) -> None:
        self.is_task_watched = True
        self._context.waiting.add(self)
        self._timer = self._context.loop.call_later(self.dial.within_s, self._on_attempt_timeout)
        self._context.loop.watch(task.fileno(), partial(self._task_event, task), WATCH_BOTH)

    def _task_event(self, task: socket.SocketType, _: int) -> None:
        if self.task is not task or self not in self._context.waiting:
            return
        try:
            if not sockets.is_connected(task, self._address()):
                return
        except OSError as error:
            self._advance(self._refused(error.strerror or str(error)))
            return
        self._end_waiting()
        self._advance(self.dial.connected())

    def _on_attempt_timeout(self) -> None:
        self._drop_task()
        self._advance(self.dial.timed_out(self._context.loop.now()))

    def _refused(self, reason: str) -> int:
        self._drop_task()
        return self.dial.refused(self._context.loop.now(), reason)

    def _address(self) -> Address:
        """Return the address of the current candidate."""
        assert self.dial.candidate is not None
        return self.dial.candidate.address, self.dial.candidate.port or self.entry.listener.target

    def _start_relaying(self) -> None:
        first, proxy = self._rest, self.entry.listener.sends_proxy
        if proxy:
            server = self.server or self.client.getsockname()[:2]
            first = encode(proxy, self.source, server) + first
        self.counts.ejections += self.dial.ejections
        self._context.relay(self, first)

    # --------------------------------------------------------------------------------- cleanup

    def _end_waiting(self) -> None:
        self._context.waiting.discard(self)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _drop_task(self) -> None:
        self._end_waiting()
        if self.task is not None:
            self._context.loop.forget(self.task.fileno())
            self.task.close()
            self.task, self.is_task_watched = None, False

    def _fail(self, kind: str, reason: str) -> None:
        self._end_waiting()
        self._context.failed(self, kind, reason)
        self._context.loop.forget(self.client.fileno())
        self.client.close()
