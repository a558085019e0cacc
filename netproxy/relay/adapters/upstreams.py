"""The UDP flows of one listener, each with a socket to its task.

A flow's socket is connected, so the kernel filters out datagrams from other senders and reports
ICMP errors. An error is reported by the next call on the socket, whichever call that is.

Nothing is queued: like a router, the relay drops any datagram that it cannot send immediately.
Every drop is counted by kind in `Counts.errors`.
"""

from __future__ import annotations

import errno
import functools
import socket
from collections.abc import Callable
from typing import NamedTuple

from skep.domain.base import TaskId
from skep.netproxy.ipc.adapters.loop import Loop
from skep.netproxy.relay.adapters import udp
from skep.netproxy.relay.adapters.udp import Client, ListenerSocket
from skep.netproxy.relay.core.counts import AllCounts, Counts
from skep.netproxy.relay.core.datagrams import Flow, Flows, RetryBuffer
from skep.netproxy.relay.core.pipe import CLIENT, TASK
from skep.netproxy.relay.core.protocol import Key
from skep.netproxy.relay.core.tables import Tables

WAY = "ingress_udp"
"""Value of the "way" metric label for UDP traffic."""
# Limit per socket and loop iteration, so that a flood on one port cannot starve the others.
READS_PER_ITERATION = 64
# Attempts to create a socket (which fails if there is no route) before dropping the datagram.
TRIES = 3


class DatagramContext(NamedTuple):
    """State shared by all UDP listeners. `task_source` is the source address toward tasks."""

    loop: Loop
    task_source: str
    flow_limit: int
    tables: Tables
    counts: AllCounts
    buffer: memoryview
    retry_buffer: RetryBuffer
    on_open: Callable[[], None]


class _Upstream(NamedTuple):
    """A flow's socket to its task."""

    counts: Counts
    socket: socket.socket


class Upstreams:
    """The flows of one UDP listener. It owns the `bound` socket and all flow sockets."""

    def __init__(self, context: DatagramContext, key: Key, bound: socket.socket) -> None:
        self.socket = bound
        self._context = context
        self._key = key
        self._listening = ListenerSocket(bound)
        self._flows: Flows[Client] = Flows(context.flow_limit)
        self._upstreams: dict[Flow[Client], _Upstream] = {}
        context.loop.watch(bound.fileno(), self._listener_readable)

    def __len__(self) -> int:
        return len(self._flows)

    def retire(self) -> None:
        entry = self._context.tables.at(self._key)
        current = frozenset(() if entry is None else entry.balancer.candidates)
        self._flows.retire(lambda flow: flow.candidate in current)

    def next_expiry(self) -> float | None:
        return self._flows.next_expiry()

    def expire_idle(self) -> None:
        """Close flows that have been idle for too long."""
        for flow in self._flows.expired(self._context.loop.now()):
            self._end(flow)

    def close(self) -> None:
        """Stop listening and close all flows."""
        self._context.loop.unwatch(self.socket.fileno())
        self._listening.close()
        for flow in self._flows.all():
            self._end(flow)

    def check_invariants(self) -> None:
        """Assert internal consistency. Used by tests."""
        self._flows.check_invariants()
        assert set(self._flows.all()) == set(self._upstreams)

    def _listener_readable(self, _: int) -> None:
        for _ in range(READS_PER_ITERATION):
            try:
                count, client = self._listening.receive_into(self._context.buffer)
            except OSError:
                return  # No more datagrams, or an error caused by an earlier response.
            self._deliver(client, self._context.buffer[:count])

    def _deliver(self, client: Client, payload: memoryview) -> None:
        flow = self._flows.find(self._context.loop.now(), client) or self._open(client, ())
        if flow is None:
            self._count_drop("no_task")
            return
        self._upstreams[flow].counts.received[CLIENT] += len(payload)
        self._send(flow, payload, is_retried=False)

    def _open(self, client: Client, tried: tuple[TaskId, ...]) -> Flow[Client] | None:
        entry = self._context.tables.at(self._key)
        if entry is None or not entry.balancer.candidates:
            return None
        if self._flows.is_full:
            self._evict()
        flow = self._flows.open(self._context.loop.now(), client, entry, tried)
        if flow is None:
            return None
        counts = self._context.counts.get(entry.listener.service_name, WAY)
        address = flow.candidate.address, entry.listener.target
        try:
            connected = udp.connect(address, self._context.task_source)
        except OSError as error:
            return self._on_connect_error(flow, tried, counts, error)
        self._upstreams[flow] = _Upstream(counts, connected)
        counts.connections += 1
        counts.active += 1
        self._context.loop.watch(connected.fileno(), functools.partial(self._task_readable, flow))
        self._context.on_open()
        return flow

    def _on_connect_error(
        self, flow: Flow[Client], tried: tuple[TaskId, ...], counts: Counts, error: OSError
    ) -> Flow[Client] | None:
        counts.failed("no_socket")
        if error.errno in udp.UNREACHABLE_ERRORS and len(tried) + 1 < TRIES:
            counts.ejections += self._flows.refuse(self._context.loop.now(), flow)
            return self._open(flow.key, (*tried, flow.candidate.task_id))
        self._flows.end(flow)
        if len(self._flows):
            # The usual cause is a lack of file descriptors, so free one for the next client.
            self._evict()
        return None

    def _send(self, flow: Flow[Client], payload: memoryview, is_retried: bool) -> None:
        upstream = self._upstreams[flow]
        try:
            upstream.socket.send(payload)
        except OSError as error:
            if error.errno in udp.UNREACHABLE_ERRORS:
                if error.errno != errno.ECONNREFUSED:
                    self._context.retry_buffer.take(flow)
                # The ICMP error is for the previous datagram; this one was not sent.
                self._on_refused(flow)
                self._send_elsewhere(flow, payload, is_retried)
            else:
                upstream.counts.failed(_drop_kind(error))
            return
        flow.is_retried = is_retried
        self._context.retry_buffer.put(flow, bytes(payload))

    def _on_refused(self, flow: Flow[Client]) -> None:
        """Handle a refused datagram by resending it to another task."""
        last_datagram = self._context.retry_buffer.take(flow)
        counts = self._upstreams[flow].counts
        counts.failed("task_refused")
        counts.ejections += self._flows.refuse(self._context.loop.now(), flow)
        self._close(flow)
        if last_datagram is not None:
            self._send_elsewhere(flow, memoryview(last_datagram), flow.is_retried)

    def _send_elsewhere(self, flow: Flow[Client], payload: memoryview, is_retried: bool) -> None:
        """Resend a closed flow's datagram to another task, unless it was already retried."""
        replacement = None
        if not is_retried:
            now, tried = self._context.loop.now(), (flow.candidate.task_id,)
            replacement = self._flows.find(now, flow.key) or self._open(flow.key, tried)
        if replacement is None:
            self._count_drop("undeliverable")
        else:
            self._send(replacement, payload, is_retried=True)

    def _count_drop(self, kind: str) -> None:
        entry = self._context.tables.at(self._key)
        if entry is not None:
            self._context.counts.get(entry.listener.service_name, WAY).failed(kind)

    def _task_readable(self, flow: Flow[Client], _: int) -> None:
        upstream = self._upstreams.get(flow)
        if upstream is None:
            return  # The flow was closed in this loop iteration.
        buffer = self._context.buffer
        for _ in range(READS_PER_ITERATION):
            try:
                count = upstream.socket.recv_into(buffer)
            except OSError as error:
                if error.errno in udp.UNREACHABLE_ERRORS:
                    self._on_refused(flow)
                return
            self._on_response(flow, upstream, buffer[:count])

    def _on_response(self, flow: Flow[Client], upstream: _Upstream, payload: memoryview) -> None:
        self._flows.record_response(self._context.loop.now(), flow)
        self._context.retry_buffer.take(flow)
        upstream.counts.received[TASK] += len(payload)
        try:
            self._listening.send(payload, flow.key)
        except OSError as error:
            upstream.counts.failed(_drop_kind(error))

    def _evict(self) -> None:
        flow = self._flows.oldest()
        self._upstreams[flow].counts.failed("evicted")
        self._end(flow)

    def _end(self, flow: Flow[Client]) -> None:
        self._context.retry_buffer.take(flow)
        self._flows.end(flow)
        self._close(flow)

    def _close(self, flow: Flow[Client]) -> None:
        upstream = self._upstreams.pop(flow)
        self._context.loop.unwatch(upstream.socket.fileno())
        upstream.socket.close()
        upstream.counts.active -= 1


def _drop_kind(error: OSError) -> str:
    if error.errno == errno.EMSGSIZE:
        return "too_large"
    return "too_fast" if error.errno in (errno.EAGAIN, errno.ENOBUFS) else "unreachable"
