"""A relay worker, which accepts clients, connects them to tasks, and relays their data.

An `Apply` atomically replaces all state that affects new connections. Pending attempts to removed
tasks are canceled at the same time, and their clients are connected to other tasks. Once `Applied`
is sent, no new connection can reach a removed task.

Updates never close established connections, even to a removed service. Its tasks are told to stop
and can finish their responses, and the connections close when the tasks exit.
"""

from __future__ import annotations

import logging
import socket
from functools import partial

from skep.domain.address import Address, format_address
from skep.domain.base import TaskId
from skep.netproxy.ipc.adapters.loop import READABLE, Loop
from skep.netproxy.relay.adapters import sockets
from skep.netproxy.relay.adapters.accept import AcceptedClient, AcceptQueue
from skep.netproxy.relay.adapters.connect import PendingConnection
from skep.netproxy.relay.adapters.connection import Connection, SharedState
from skep.netproxy.relay.adapters.datagrams import DatagramRelay
from skep.netproxy.relay.core.balance import Balancer
from skep.netproxy.relay.core.counts import AllCounts, Counts
from skep.netproxy.relay.core.dial import Dial
from skep.netproxy.relay.core.pipe import CLIENT
from skep.netproxy.relay.core.protocol import UDP, Applied, Apply, Key, Report, Start
from skep.netproxy.relay.core.tables import Entry, Tables

log = logging.getLogger("skep.netproxy.relay")

# Limit per loop iteration, so that a burst of new clients cannot starve open connections.
ACCEPTS_PER_ITERATION = 64
# Pause after accept fails for lack of descriptors or memory. Clients wait in the kernel's backlog.
ACCEPT_PAUSE_S = 0.1
# Log at most one line per service and failure kind in this period, because a service with no tasks
# may have many clients. Metrics still count every failure.
LOG_PERIOD_S = 1.0
LOG_KEY_LIMIT = 1024
# Keepalive is enabled on task connections at about this age, before the first probe would be due.
# Most connections have closed by then.
KEEPALIVE_PERIOD_S = sockets.KEEPALIVE_IDLE_S / 4


class Worker:
    """Executes the commands in `skep.netproxy.relay.core.protocol` and relays connections."""

    def __init__(self, loop: Loop, config: Start) -> None:
        self.loop = loop
        self.config = config
        self.waiting: set[PendingConnection] = set()
        self._tables = Tables()
        self._counts = AllCounts()
        self._connections: set[Connection] = set()
        self._shared = SharedState(loop, self._on_closed)
        self._accept_queue = AcceptQueue(loop, self._serve)
        self._opened: dict[Key, socket.socket] = {}
        self._watched: set[Key] = set()
        self._datagrams = DatagramRelay(loop, config.task_source, self._tables, self._counts)
        self._logged_at: dict[tuple[str, str], float] = {}
        loop.call_later(KEEPALIVE_PERIOD_S, self._keep_alive)

    # ---------------------------------------------------------------------------- commands

    def add_listener(self, address: Key, listener: socket.socket) -> None:
        """Take ownership of a listening socket, which becomes active with the next `Apply`."""
        self._close_listener(address)
        self._opened[address] = listener

    def apply(self, change: Apply) -> Applied:
        """Apply a change atomically."""
        self._tables.update(change.changed, change.removed)
        for address in change.removed:
            self._close_listener(address)
        for pending in tuple(self.waiting):
            self._withdraw(pending)
        self._counts.forget(self._tables.service_names())
        for address, listener in self._opened.items():
            if address.protocol != UDP and address not in self._watched:
                self._watched.add(address)
                self._watch(address, listener)
        bound = {key: sock for key, sock in self._opened.items() if key.protocol == UDP}
        self._datagrams.configure(bound)  # This also closes removed listeners.
        if change.changed or change.removed:
            self._datagrams.tables_changed()
        return Applied()

    def drain(self) -> None:
        """Stop accepting connections."""
        for address in tuple(self._opened):
            self._close_listener(address)
        self._datagrams.close()

    def report(self) -> Report:
        """Return a report with the counters that changed since the last one."""
        buffered = self._shared.buffer.nbytes
        buffered += sum(connection.buffered_bytes() for connection in self._connections)
        buffered += self._datagrams.buffered_bytes()
        return Report(
            counts=self._counts.changed(),
            forgotten=self._counts.forgotten(),
            connections=self._connection_count(),
            buffered_bytes=buffered,
        )

    def abort(self) -> None:
        """Stop accepting and reset all connections."""
        self.drain()
        self._accept_queue.abort()
        for pending in tuple(self.waiting):
            pending.abort()
        for connection in tuple(self._connections):
            connection.reset()

    def _withdraw(self, pending: PendingConnection) -> None:
        # Handling an earlier task removal may have already closed this connection.
        if pending not in self.waiting or not pending.is_dialing():
            return
        candidate = pending.dial.candidate
        if candidate is not None and candidate not in pending.entry.balancer.candidates:
            pending.withdraw()

    # ------------------------------------------------------------------------------- accepting

    def _watch(self, address: Key, listener: socket.socket) -> None:
        accept = partial(self._accept, address, listener)
        # Accept after the iteration's other events, so that open connections take priority.
        self.loop.watch(listener.fileno(), lambda _: self.loop.call_soon(accept), READABLE)

    def _close_listener(self, address: Key) -> None:
        listener = self._opened.pop(address, None)
        if listener is not None and address.protocol != UDP:
            self._watched.discard(address)
            # The netproxy also holds this socket, so closing it here does not remove it from epoll.
            self.loop.unwatch(listener.fileno())
            listener.close()

    def _accept(self, address: Key, listener: socket.socket) -> None:
        if self._opened.get(address) is not listener:
            return  # The listener was closed in this iteration.
        accept = sockets.accept
        for _ in range(ACCEPTS_PER_ITERATION):
            try:
                client, peer = accept(listener)
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError as error:
                self._pause_accepting(address, listener, error)
                return
            self._on_accepted(address, client, peer)

    def _pause_accepting(self, address: Key, listener: socket.socket, error: OSError) -> None:
        log.error(
            "listener=%s accepting=paused why=%r", format_address(address.address), str(error)
        )
        self.loop.unwatch(listener.fileno())

        def resume() -> None:
            if self._opened.get(address) is listener:
                self._watch(address, listener)

        self.loop.call_later(ACCEPT_PAUSE_S, resume)

    def _on_accepted(self, address: Key, client: socket.SocketType, peer: Address) -> None:
        entry = self._tables.at(address)
        if entry is not None and entry.is_plain:
            self._accept_queue.add(address, client, peer)
        elif entry is not None and (counts := self._admit(entry)) is not None:
            PendingConnection(self, client, peer, counts).serve(entry)
        else:
            client.close()

    def _serve(self, accepted: AcceptedClient) -> None:
        client = accepted.client
        entry = self._tables.at(accepted.address)
        if entry is None or not entry.is_plain:
            # The listener has changed since the client was accepted.
            self.loop.unwatch(client.fileno())
            self._on_accepted(accepted.address, client, accepted.peer)
            return
        counts = self._admit(entry)
        if counts is None:
            self.loop.forget(client.fileno())
            client.close()
            return
        try:
            first = accepted.read()
        except OSError:
            counts.active -= 1
            counts.failed("client_reset")
            self.loop.forget(client.fileno())
            client.close()
            return
        counts.received[CLIENT] += len(first)
        self._connect(accepted, entry, counts, first)

    def _connect(
        self, accepted: AcceptedClient, entry: Entry, counts: Counts, first: bytes
    ) -> None:
        # The common case does not need to wait, so skip PendingConnection, which would add about
        # 10% to the time per connection.
        client, task = accepted.client, None
        dial = Dial(entry.balancer)
        step, candidate = dial.start(accepted.accepted_at), dial.candidate
        if candidate is not None:
            address = candidate.address, candidate.port or entry.listener.target
            try:
                task, sent = self._start_connect(address, first)
            except OSError as error:
                step = dial.refused(self.loop.now(), error.strerror or str(error))
            else:
                if sent is not None:
                    dial.connected()
                    counts.connected(self.loop.now() - accepted.accepted_at)
                    backend = entry.balancer, candidate.task_id
                    connection = self._relay(client, task, counts, backend)
                    connection.resume(accepted.events, first[sent:])
                    return
        self.loop.unwatch(client.fileno())
        pending = PendingConnection(self, client, accepted.peer, counts)
        if task is not None:
            pending.wait_for(entry, dial, task, first)
        else:
            pending.resume(entry, dial, step, first)

    def _start_connect(
        self, address: Address, first: bytes
    ) -> tuple[socket.SocketType, int | None]:
        if first:
            return sockets.connect_with(address, self.config.task_source, first)
        task, is_connected = sockets.start_connect(address, self.config.task_source)
        return task, 0 if is_connected else None

    def _admit(self, entry: Entry) -> Counts | None:
        counts = self._counts.get(entry.listener.service_name, "ingress")
        if self._connection_count() >= self.config.connection_limit:
            counts.failed("too_many")
            return None
        counts.connections += 1
        counts.active += 1
        return counts

    def _connection_count(self) -> int:
        return len(self._connections) + len(self.waiting) + len(self._accept_queue)

    # ------------------------------------------------------------ `DialContext` implementation

    def relay(self, pending: PendingConnection, first: bytes) -> None:
        candidate, task, counts = pending.dial.candidate, pending.task, pending.counts
        assert candidate is not None
        assert task is not None
        counts.connected(self.loop.now() - pending.accepted_at)
        backend = pending.entry.balancer, candidate.task_id
        connection = self._relay(pending.client, task, counts, backend)
        connection.start(first, is_watched=pending.is_task_watched)

    def _relay(
        self,
        client: socket.SocketType,
        task: socket.SocketType,
        counts: Counts,
        backend: tuple[Balancer, TaskId],
    ) -> Connection:
        connection = Connection(self._shared, client, task, counts, backend)
        self._connections.add(connection)
        return connection

    def failed(self, pending: PendingConnection, kind: str, reason: str) -> None:
        counts = pending.counts
        counts.active -= 1
        counts.failed(kind)
        key, now = (counts.service_name, kind), self.loop.now()
        if now - self._logged_at.get(key, -LOG_PERIOD_S) < LOG_PERIOD_S:
            return
        if len(self._logged_at) >= LOG_KEY_LIMIT:
            self._logged_at.clear()
        self._logged_at[key] = now
        log.warning(
            "connect=failed service=%s from=%s kind=%s why=%r",
            *(counts.service_name, format_address(pending.peer), kind, reason),
        )

    def _on_closed(self, connection: Connection) -> None:
        self._connections.discard(connection)
        connection.counts.active -= 1
        connection.balancer.release(connection.task_id)

    def _keep_alive(self) -> None:
        for connection in self._connections:
            connection.keep_alive()
        self.loop.call_later(KEEPALIVE_PERIOD_S, self._keep_alive)
